"""Follows the controllers' addresses and the authentication mode, also while no caller is logged in.

The SDK's router does the following. This is the only module of the gateway that uses more than the public SDK.
"""

from __future__ import annotations

import asyncio
import ssl
from contextlib import suppress
from typing import NamedTuple

import raftkv
from raftkv.http.problems import log

FOLLOW_S = 1.0


class Cluster(NamedTuple):
    """How to reach the cluster. `has_certificate` says that `ssl` presents a client certificate."""

    controllers: tuple[str, ...]
    timeout_s: float
    ssl: ssl.SSLContext | None
    has_certificate: bool
    insecure: bool


class Follower:
    """With `needs_auth`, `refusal` says why no caller may be served. While no controller answers, it doesn't change."""

    def __init__(self, cluster: Cluster, *, needs_auth: bool) -> None:
        self.needs_auth = needs_auth
        self.refusal = ""
        self._cluster = cluster
        self._logged = set(cluster.controllers)
        self._own = self._connect(cluster.controllers)

    def client(self, user: str | None, secret: str | None) -> raftkv.RaftKV:
        """Return a new client, which finds the controllers however long it stays idle. Raise BadRequest."""
        kv = self._connect(self._own._cluster.router.controllers, user, secret)
        kv._cluster.router.more_controllers = lambda: self._own._cluster.router.current_controllers
        kv._cluster.pool.cluster_id = self._own._cluster.pool.cluster_id  # another may have a former address by now
        return kv

    async def refresh(self) -> None:
        """Ask the controllers now. Raise RaftKVError."""
        own = self._own
        router = own._cluster.router
        try:
            mode = await router.follow_controllers(own._cluster.call("the controllers' addresses"))
        except raftkv.WrongCluster:  # a new cluster has replaced the one at these addresses
            if own is self._own:
                self._own = self._connect(self._cluster.controllers)
                await own.close()
            return await self.refresh()
        if (current := set(router.current_controllers)) and current != self._logged:
            self._logged = current
            log.info("the controllers are at %s", ",".join(router.current_controllers))
        refusal = (
            f"the gateway listens beyond loopback, and the cluster's authentication is {mode!r}, so it serves no "
            "caller; turn authentication on (see `raftkv manual security`), or start the gateway with --insecure"
            if self.needs_auth and mode != "on"
            else ""
        )
        if refusal != self.refusal:
            log.warning("%s", refusal or "the cluster's authentication is on; callers are served")
        self.refusal = refusal

    async def run(self) -> None:
        while True:
            with suppress(raftkv.RaftKVError):
                await self.refresh()
            await asyncio.sleep(FOLLOW_S)

    async def close(self) -> None:
        await self._own.close()

    def _connect(self, addresses: tuple[str, ...], user: str | None = None, secret: str | None = None) -> raftkv.RaftKV:
        """The client is created directly, because `connect_async` would add the environment's credentials."""
        _, timeout_s, tls, _, insecure = self._cluster
        return raftkv.RaftKV(addresses, timeout_s=timeout_s, ssl=tls, user=user, password=secret, insecure=insecure)
