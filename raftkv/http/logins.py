"""Decides who is served, and caches one SDK client for each user and secret.

The cluster checks every request, so revocations apply. It refuses a wrong secret in every authentication mode.
"""

from __future__ import annotations

import base64
from collections import OrderedDict
from typing import NamedTuple

import raftkv
from raftkv.http.cluster import Cluster, Follower
from raftkv.http.limits import LOGINS_MAX
from raftkv.http.problems import NO_LOGIN, OF_PROXY, Problem


class Credentials(NamedTuple):
    user: str | None
    secret: str | None


ANONYMOUS = Credentials(None, None)
NOT_LENT = "the gateway has a client certificate, which it doesn't lend to callers without a login"


class Login:
    """The client for one caller's credentials. `async with` keeps it open for a request."""

    def __init__(self, follower: Follower, credentials: Credentials) -> None:
        try:
            self.kv = follower.client(*credentials)
        except raftkv.BadRequest:
            raise raftkv.NotAuthenticated(NO_LOGIN) from None
        self.requests = 0
        self.is_retired = False
        self._is_accepted = False
        self._follower = follower

    async def check(self) -> None:
        """Raise an error unless the caller may use `kv`. Call it for each request, and each part of a stream.

        The mode is read after the login, because without authentication a starting 0.6.0 accepts any secret briefly.
        """
        follower, is_new = self._follower, not self._is_accepted
        if is_new:
            await self.kv.ping()
        if follower.needs_auth and (is_new or follower.refusal):
            await follower.refresh()
            if follower.refusal:
                raise Problem("unavailable", follower.refusal)
        self._is_accepted = True

    async def close(self) -> None:
        await self.kv.close()

    async def __aenter__(self) -> Login:
        self.requests += 1
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, where: object) -> None:
        self.requests -= 1
        if not self._is_accepted or isinstance(error, raftkv.HandshakeRefused):
            self.is_retired = True
        if self.is_retired and not self.requests:
            await self.close()


class Logins:
    """At most LOGINS_MAX logins, the least recently used first."""

    def __init__(self, cluster: Cluster, *, needs_auth: bool) -> None:
        self.follower = Follower(cluster, needs_auth=needs_auth)
        self._anonymous_refusal = NOT_LENT if cluster.has_certificate else "a login is required" * needs_auth
        self._cached: OrderedDict[Credentials, Login] = OrderedDict()

    async def get(self, credentials: Credentials) -> Login:
        """Return the caller's login, which it must enter at once. Raise Problem, NotAuthenticated or Busy."""
        if self._anonymous_refusal and credentials == ANONYMOUS:
            advice = "send a user name and its secret with Basic authentication (curl --user)"
            raise Problem("not_authenticated", self.follower.refusal or f"{self._anonymous_refusal}; {advice}")
        cached = self._cached
        while (login := cached.get(credentials)) is None or login.is_retired:
            if login is not None or len(cached) < LOGINS_MAX:
                cached[credentials] = Login(self.follower, credentials)
                continue
            idle = [each for each in cached if not cached[each].requests]
            if not idle:
                raise raftkv.Busy(f"{LOGINS_MAX} different logins have requests in progress at this gateway")
            await cached.pop(next((each for each in idle if cached[each].is_retired), idle[0])).close()
        cached.move_to_end(credentials)
        return login

    async def close(self) -> None:
        while self._cached:
            await self._cached.popitem()[1].close()
        await self.follower.close()


def credentials_in(authorization: bytes | None) -> Credentials:
    """Decode a header (RFC 7617). Refuse an empty secret, which would log in with the gateway's certificate."""
    if authorization is None:
        return ANONYMOUS
    scheme, _, encoded = authorization.partition(b" ")
    if scheme.lower() != b"basic":  # it isn't quoted, because it may be a bare token
        raise Problem("not_authenticated", f"the gateway accepts only Basic authentication (curl --user); {OF_PROXY}")
    try:
        user, _, secret = base64.b64decode(encoded.strip(), validate=True).decode().partition(":")
    except ValueError:
        raise raftkv.NotAuthenticated(NO_LOGIN) from None
    if not secret.strip():
        raise raftkv.NotAuthenticated(NO_LOGIN)
    return Credentials(user or "default", secret.strip())
