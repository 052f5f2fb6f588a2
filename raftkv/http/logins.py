"""Caches one SDK client for each user and secret. The cluster checks every request, so revocations apply."""

from __future__ import annotations

import base64
import ssl
from collections import OrderedDict
from typing import NamedTuple

import raftkv
from raftkv.http.limits import LOGINS_MAX
from raftkv.http.problems import NO_LOGIN


class Credentials(NamedTuple):
    user: str | None
    secret: str | None


ANONYMOUS = Credentials(None, None)


class Cluster(NamedTuple):
    """How to reach the cluster. `has_certificate` says that `ssl` presents a client certificate."""

    controllers: tuple[str, ...]
    timeout_s: float
    ssl: ssl.SSLContext | None = None
    has_certificate: bool = False


class Login:
    """The client for one caller's credentials. `async with` keeps it open for a request.

    The client is created directly, because `connect_async` would add credentials from the gateway's environment.
    """

    def __init__(self, cluster: Cluster, credentials: Credentials) -> None:
        user, secret = credentials
        addresses, timeout_s, tls, has_certificate = cluster
        try:
            self.kv = raftkv.RaftKV(addresses, timeout_s=timeout_s, ssl=tls, user=user, password=secret)
        except raftkv.BadRequest:
            raise raftkv.NotAuthenticated(NO_LOGIN) from None
        self.requests = 0
        self.is_retired = False
        self._is_accepted = False
        self._controllers = None
        if user is None and has_certificate:
            self._controllers = raftkv.Controllers(addresses, timeout_s=timeout_s, ssl=tls)

    async def check(self) -> None:
        """Raise NotAuthenticated unless the caller may use `kv`. Call it for each request, and each part of a stream.

        The cluster takes a connection without a secret for the user that its certificate names. So an anonymous caller
        may use the gateway's certificate only while authentication is not on.
        """
        if self._controllers is not None:
            try:
                is_on = (await self._controllers.users()).mode == "on"
            except raftkv.Denied:
                is_on = True
            if is_on:
                raise raftkv.NotAuthenticated(NO_LOGIN)
        elif not self._is_accepted:
            await self.kv.ping()
        self._is_accepted = True

    async def close(self) -> None:
        await self.kv.close()
        if self._controllers is not None:
            await self._controllers.close()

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
    """At most LOGINS_MAX logins, the least recently used first. There is always room for the anonymous one too."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._cached: OrderedDict[Credentials, Login] = OrderedDict()

    async def get(self, credentials: Credentials) -> Login:
        """Return the caller's login, which it must enter at once. Raise NotAuthenticated or Busy."""
        cached = self._cached
        while (login := cached.get(credentials)) is None or login.is_retired:
            if login is not None or len(cached) < LOGINS_MAX or credentials == ANONYMOUS:
                cached[credentials] = Login(self._cluster, credentials)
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


def credentials_in(authorization: bytes | None) -> Credentials:
    """Decode a header (RFC 7617). Refuse an empty secret, which would log in with the gateway's certificate."""
    if authorization is None:
        return ANONYMOUS
    scheme, _, encoded = authorization.partition(b" ")
    try:
        user, _, secret = base64.b64decode(encoded.strip(), validate=True).decode().partition(":")
    except ValueError:
        raise raftkv.NotAuthenticated(NO_LOGIN) from None
    if scheme.lower() != b"basic" or not secret.strip():
        raise raftkv.NotAuthenticated(NO_LOGIN)
    return Credentials(user or "default", secret.strip())
