"""The admin: creates the users, turns authentication on, and keeps changing what the probers may do.

One client sends all changes. Its session keeps a change that timed out from being applied after a later one.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

from raftkv.client.admin.users import UserChange
from raftkv.machines.commands.base import NO_SESSION
from raftkv.machines.commands.controller import Allow
from raftkv.protocol.credentials import Password
from raftkv.protocol.errors import RaftKVError, Unconfirmed
from raftkv.protocol.users import bits_of
from raftkv.sim.auth.credentials import SeededControllers
from raftkv.sim.auth.lock_holders import KEPT_PREFIX
from raftkv.sim.auth.probers import Prober
from raftkv.sim.auth.revocations import ANONYMOUS, Access, Revocations
from raftkv.sim.auth.tables import table_of
from raftkv.sim.scenario import draw

if TYPE_CHECKING:
    from raftkv.sim.cluster import Cluster

T = TypeVar("T")

HOST = "useradmin"
WORKER = "worker"
"""The user of the checked workloads. It never loses a permission on WORKER_PREFIXES."""
WORKER_PREFIXES = ("a", "k", "l", "b", "r")
MORE_PREFIXES = ("capped", "e", "h", "m", "n", "s", "w/", "z", "{job")
"""Those of expiring keys, counters, watched keys and collections."""
RANGE_PREFIXES = ("p/", "t", "v/")
"""Those of `prefix_workload.py` and `range_workload.py`, beside the rooms."""
UNDO_PREFIXES = ("u/", "outside/")
PERMISSIONS = ("read", "write", "monitor")
DENIED = (("write",), ("read", "write"), ("monitor",), PERMISSIONS)
RETRY_S = 0.1


class Admin:
    def __init__(self, cluster: Cluster, revocations: Revocations, probers: Sequence[Prober]) -> None:
        self.is_done = False
        self._cluster = cluster
        self._plan = cluster.scenario.auth
        self._revocations = revocations
        self._probers = probers
        self._rng = cluster.world.rng("user admin")
        self._timeout_s = draw(self._rng, self._plan.timeout_s)
        self._client = self._connect(cluster_key=cluster.key)

    def _connect(self, **credentials: Any) -> SeededControllers:
        addresses = self._cluster.present_controllers()
        return SeededControllers(addresses, timeout_s=self._timeout_s, rng=self._rng, **credentials)

    async def main(self, start_clients: Callable[[], None]) -> None:
        cluster, rng = self._cluster, self._rng
        await self._create_users()
        start_clients()
        if not cluster.is_born_closed:
            await self._change_for(draw(rng, self._plan.open_s) / 2)
            await _until_done(lambda: self._client.set_auth("trial"))
            await self._change_for(draw(rng, self._plan.open_s) / 2)
        await _until_done(lambda: self._revoke("auth on", [ANONYMOUS], self._client.set_auth("on")))
        await self._change_for(float("inf"))
        for prober in self._probers:
            await _until_done(partial(self._new_secret, prober, keep_old=False))
            await _until_done(partial(self._deny, prober, PERMISSIONS))
            await prober.probe_all()
        self.is_done = True

    async def _create_users(self) -> None:
        cluster, client = self._cluster, self._client
        while not cluster.joined:  # noqa: ASYNC110 - another process sets it
            await asyncio.sleep(RETRY_S)
        admin = await _until_done(partial(client.new_secret, "admin"))
        await _until_done(partial(client.allow, "admin", "admin"))
        worker = await _until_done(partial(client.new_secret, WORKER))
        permissions = [("write", prefix) for prefix in WORKER_PREFIXES]
        if cluster.watch or cluster.queues:
            permissions += [("read", ""), ("script", ""), *(("write", prefix) for prefix in MORE_PREFIXES)]
        if cluster.scenario.prefixes.users or cluster.scenario.transactions.range_users:
            permissions += [("write", prefix) for prefix in RANGE_PREFIXES]
        if cluster.undo:
            permissions += [("write", prefix) for prefix in UNDO_PREFIXES]
        grants = [
            _until_done(partial(client.allow, WORKER, name, prefix, all=not prefix)) for name, prefix in permissions
        ]
        num = max(change.table for change in await asyncio.gather(*grants))
        cluster.workload.login = Password(WORKER, worker.secret)
        for prober in self._probers:
            await _until_done(partial(self._allow, prober))
        while any((table := table_of(each)) is None or table.num < num for each in cluster.daemons):  # noqa: ASYNC110
            await asyncio.sleep(RETRY_S)
        if self._rng.random() < 0.5:
            await client.close()
            self._client = self._connect(user="admin", password=admin.secret)

    async def _change_for(self, duration_s: float) -> None:
        scheduler, rng = self._cluster.world.scheduler, self._rng
        end_s = scheduler.now + duration_s
        while scheduler.now < end_s and not self._cluster.workload.stopping:
            with suppress(RaftKVError):
                await self._change(rng.choice(self._probers))
            await asyncio.sleep(draw(rng, self._plan.think_s))

    async def _change(self, prober: Prober) -> None:
        rng, client = self._rng, self._client
        is_restricted = bool(self._revocations.forbidding(prober.accesses(PERMISSIONS)))
        if rng.random() < (0.7 if is_restricted else 0.15):
            return await self._allow(prober)
        kind = rng.choices(("deny", "remove", "replace", "rotate", "worker"), (8, 2, 2, 2, 1))[0]
        if kind == "deny":
            await self._deny(prober, rng.choice(DENIED))
        elif kind == "remove":
            lost = prober.accesses([*PERMISSIONS, *prober.secrets])
            prober.may_be_missing = True
            await self._revoke(f"remove {prober.name}", lost, client.remove_user(prober.name))
        elif kind == "replace":
            await self._new_secret(prober, keep_old=False)
        elif kind == "rotate":
            with suppress(RaftKVError):
                await self._new_secret(prober, keep_old=True)
            lost = prober.accesses(prober.secrets[:-1])
            await self._revoke(f"drop the old secret of {prober.name}", lost, client.drop_old_secret(prober.name))
        else:  # this closes the workloads' connections, whatever they have in flight
            await client.allow(WORKER, "write", "unused")
            await client.deny(WORKER, "write", "unused")
            self._cluster.probes.hit("workload's connections closed")
        return None

    async def _allow(self, prober: Prober) -> None:
        if prober.may_be_missing:
            await self._new_secret(prober, keep_old=False)
        if self._plan.holds_locks:
            await self._client.allow(prober.name, "write", KEPT_PREFIX)
        self._say(f"allow {prober.name}")
        self._revocations.granting(prober.accesses(PERMISSIONS))
        grant = Allow(*NO_SESSION, prober.name, bits_of(PERMISSIONS), prober.prefix)
        await self._client._change_users("allow", grant)  # `allow` refuses `monitor` with a prefix; older clients don't
        prober.wake()

    async def _deny(self, prober: Prober, permissions: Sequence[str]) -> None:
        prefix = b"" if permissions == ("monitor",) else prober.prefix
        change = self._client.deny(prober.name, permissions, prefix, all=not prefix)
        await self._revoke(f"deny {prober.name} {','.join(permissions)}", prober.accesses(permissions), change)

    async def _new_secret(self, prober: Prober, *, keep_old: bool) -> None:
        """Creating a user revokes nothing, so it returns although an earlier removal may still be unconfirmed."""
        lost = [] if keep_old or prober.may_be_missing else prober.accesses(prober.secrets)

        async def change() -> UserChange:
            try:
                result = await self._client.new_secret(prober.name, keep_old=keep_old)
            except Unconfirmed as error:
                prober.add_secret(error.secret)
                raise
            prober.add_secret(result.secret)
            return result

        await self._revoke(f"new secret for {prober.name}", lost, change())

    async def _revoke(self, text: str, lost: list[Access], change: Awaitable[UserChange]) -> None:
        """Wait for a change that takes `lost` away. If it is unconfirmed, wait once more, as an operator would."""
        probes = self._cluster.probes
        self._say(text)
        try:
            await change
        except Unconfirmed as error:
            self._say(f"not confirmed by {', '.join(error.lagging)}")
            probes.hit("revocation unconfirmed")
            self._revocations.unconfirmed(lost)
            await self._client.confirm_users()
            probes.hit("revocation confirmed later")
            self._revocations.confirmed()
        if lost:
            self._say("confirmed")
            probes.hit("revocation confirmed")
            self._revocations.revoked(lost)

    def _say(self, text: str) -> None:
        self._cluster.events.append((self._cluster.world.scheduler.now, f"admin: {text}"))


async def _until_done(attempt: Callable[[], Awaitable[T]]) -> T:
    while True:
        with suppress(RaftKVError):
            return await attempt()
        await asyncio.sleep(RETRY_S)
