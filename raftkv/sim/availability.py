"""Checks that the cluster serves every request that it can.

A request must succeed within a bound if the controllers, the groups that serve its keys, and any one coordinator group
work, unless a transaction with a failed group locks those keys. That holds for every kind of client in `CLIENTS`.
The spacing between snapshots doesn't count towards the bound.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import suppress
from functools import partial
from itertools import count
from typing import NamedTuple

from raftkv.client.kv import RaftKV
from raftkv.client.txn.coordinators import coordinators_of
from raftkv.daemons.replica.replica import Replica
from raftkv.machines.controller.machine import ShardMapMachine
from raftkv.machines.shard_states import ShardState
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.machines.slots import shard_of
from raftkv.protocol.errors import RaftKVError, WrongType
from raftkv.protocol.node_records import CONTROLLER, COORDINATOR, GroupId
from raftkv.sim.cluster import Cluster
from raftkv.sim.scenario import Range, draw

LOOK_S = 0.25
RETRY_S = 0.05
TIMEOUT_S = 6.0
CONTROLLERS = GroupId(CONTROLLER, 0)

Working = Mapping[GroupId, Replica]
"""The groups that can serve requests, each with its most advanced replica."""


class Client(NamedTuple):
    """`limit_s` bounds each call: by its timeout, or by a cancellation if it `cancels`."""

    name: str
    pause_s: Range
    limit_s: Range = (TIMEOUT_S, TIMEOUT_S)
    cancels: bool = False
    is_new: bool = False

    @property
    def is_hasty(self) -> bool:
        return self.limit_s[0] < TIMEOUT_S


CLIENTS = (
    Client("a new client", (0.5, 1.5), is_new=True),
    Client("an old client", (0.3, 1.0)),
    Client("an idle client", (4.0, 40.0)),
    Client("a cancelling client", (0.3, 1.0), (0.05, 1.0), cancels=True),
    Client("an idle, cancelling client", (2.0, 8.0), (0.05, 1.0), cancels=True),
    Client("a client with a short timeout", (0.3, 1.0), (0.1, 1.0)),
)


class Request(NamedTuple):
    name: str
    send: Callable[[RaftKV], Awaitable[object]]
    keys: Collection[bytes]
    is_snapshot: bool = False


class Availability:
    """`working(is_hasty)` returns the working groups; for a hasty client, only those whose leader is not slow."""

    def __init__(self, cluster: Cluster, working: Callable[[bool], Working], within_s: float) -> None:
        self._cluster = cluster
        self._scheduler = cluster.world.scheduler
        self._working = working
        self._within_s = within_s
        self._shards = cluster.scenario.cluster.shards
        self.is_stopped = False

    def start(self) -> None:
        """Start the clients once the cluster exists. A bound of 0 disables the check."""
        if not self._within_s:
            return
        if not self._cluster.joined or self._cluster.workload.is_held_back:
            self._scheduler.after(LOOK_S, self.start)
            return
        for number, client in enumerate(CLIENTS):
            self._cluster.stranger(partial(self._run, number, client))

    async def _run(self, number: int, client: Client) -> None:
        cluster, rng = self._cluster, self._cluster.world.rng(client.name)
        names = (b"probe/%d/%d" % (number, each) for each in count())
        keys = [next(name for name in names if shard_of(name, self._shards) == each) for each in range(self._shards)]
        limit_s, kv = draw(rng, client.limit_s), None
        while not self.is_stopped:
            if kv is None:
                timeout_s = TIMEOUT_S if client.cancels else limit_s
                kv = RaftKV(cluster.present_controllers(), timeout_s=timeout_s, rng=rng, cluster_key=cluster.key)
            await self._serve(client, kv, self._choose(client, keys, rng), limit_s)
            if client.is_new:
                await kv.close()
                kv = None
            await asyncio.sleep(draw(rng, client.pause_s))

    def _choose(self, client: Client, keys: list[bytes], rng: random.Random) -> Request:
        key, pair, kind = rng.choice(keys), rng.sample(keys, min(2, len(keys))), rng.random()
        if kind < 0.1 and not client.is_hasty:
            return Request("a snapshot", _snapshot, keys, is_snapshot=True)
        if kind < 0.4:
            return Request(f"a commit of {pair}", partial(_commit, pair, rng.randbytes(1)), pair)
        if kind < 0.7:
            key = rng.choice(sorted(_locked(self._working(False))) or keys)
            return Request(f"a get of {key!r}", partial(_get, key), [key])
        return Request(f"a put of {key!r}", lambda kv: kv.put(key, b""), [key])

    async def _serve(self, client: Client, kv: RaftKV, request: Request, limit_s: float) -> None:
        """Repeat a request until it succeeds, or the cluster can't serve it."""
        began_s, is_owed, is_over, error = self._scheduler.now, True, False, "no attempt has ended"

        def look() -> None:
            nonlocal is_owed, began_s
            is_owed = not self.is_stopped and self._can_serve(request, self._working(client.is_hasty))
            if is_over or not is_owed:
                return
            if request.is_snapshot and self._cluster.spaces_snapshots:
                began_s += LOOK_S
            if self._scheduler.now - began_s > self._within_s:
                waited = f"{client.name} (limit {limit_s:.2f} s) waited {self._within_s:g} s for {request.name}"
                self._cluster.violate(f"RequestsAreServed: {waited}: {error}")
            self._scheduler.after(LOOK_S, look)

        look()
        while not is_over:
            try:
                async with asyncio.timeout(limit_s if client.cancels else None):
                    await request.send(kv)
                is_over = True
                if is_owed:
                    self._cluster.probes.hit(f"served {client.name}")
            except (RaftKVError, TimeoutError) as failure:
                error, is_over = str(failure) or "cancelled", not is_owed
                await asyncio.sleep(RETRY_S)

    def _can_serve(self, request: Request, working: Working) -> bool:
        if CONTROLLERS not in working:
            return False
        controllers = working[CONTROLLERS].machine
        assert isinstance(controllers, ShardMapMachine)
        holders = _holders(working)
        needed = {shard_of(key, self._shards) for key in request.keys}
        for key, shards in _locked(working).items():
            if request.is_snapshot or key in request.keys:
                needed.update(shards)
        if not needed <= holders.keys():
            return False
        alive = [GroupId(COORDINATOR, gid) in working for gid in controllers.coordinators]
        if not alive:
            return len({holders[shard] for shard in needed}) == 1
        return any(alive)


def _machines(working: Working) -> list[KvMachine]:
    return [replica.machine for replica in working.values() if isinstance(replica.machine, KvMachine)]


def _holders(working: Working) -> dict[int, int]:
    """Return the gid of the working group that serves each shard, if any does."""
    states = ((machine.gid, *each) for machine in _machines(working) for each in machine.shards.states())
    return {shard: gid for gid, shard, state in states if state is ShardState.SERVING}


def _locked(working: Working) -> dict[bytes, list[int]]:
    """Return the keys of prepared transactions, with the shards on which their outcomes depend."""
    locked: dict[bytes, list[int]] = {}
    for machine in _machines(working):
        for shard in machine.shards.serving.values():
            for prepared in shard.locks.prepared.values():
                for key in (*prepared.reads, *(key for key, _ in prepared.writes)):
                    locked.setdefault(key, []).extend(prepared.shards)
    return locked


async def _get(key: bytes, kv: RaftKV) -> None:
    with suppress(WrongType):  # a workload's key may hold a collection
        await kv.get(key)


async def _snapshot(kv: RaftKV) -> None:
    async with kv.snapshot():
        pass


async def _commit(keys: list[bytes], model: bytes, kv: RaftKV) -> None:
    """Commit with an ID that selects the same coordinator group as `model`, so that a retry can't succeed by luck."""
    while True:
        async with kv.transaction() as txn:
            gids = kv._cluster.router.coordinator_gids or [0]
            if coordinators_of(txn.txid, gids) == coordinators_of(model, gids):
                for key in keys:
                    await txn.put(key, b"")
                return
