"""Frees the pages of deleted collections: the leader looks for orphans, and logs `Reap` for each.

A delete doesn't tell which pages it has orphaned, because a plain write must not have to read the key first. So the
leader examines all collections that have pages, a few at a time. A group without any does nothing here.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any

from raftkv.daemons.replica.replica import Replica
from raftkv.machines.commands.maintenance import Reap
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.protocol.errors import RaftKVError

ROUND_GAP_S = 2.0
STEP_GAP_S = 0.1
EXAMINED_MAX = 256
"""A step examines so many collections, in about 2 ms."""
REAPS_AT_ONCE = 16


async def reap_orphans(machine: KvMachine, replica: Replica) -> None:
    """Run until cancelled."""
    while True:
        await asyncio.sleep(ROUND_GAP_S)
        for number in sorted(machine.shards.paged):
            with suppress(RaftKVError):  # the shard has left, or the replica can't serve at present
                await _reap_shard(machine, replica, number)
            await asyncio.sleep(0)


async def _reap_shard(machine: KvMachine, replica: Replica, number: int) -> None:
    after = b""
    while True:
        if replica.store.waits.is_cold:
            plan = machine.planner.for_orphans(machine.placement.served(number), after, EXAMINED_MAX)
            await replica.prefetcher.wait(plan, machine)
        replica.check_readable()
        shard = machine.placement.served(number)
        orphans, after = machine.collections.orphans(replica.store.engine, shard, after, EXAMINED_MAX)
        gap_s = STEP_GAP_S * (1 - len(orphans) / EXAMINED_MAX)  # or clients could make orphans faster than they go
        while orphans:
            some, orphans = orphans[:REAPS_AT_ONCE], orphans[REAPS_AT_ONCE:]
            results = [_reap(replica, number, owner) for owner in some]
            orphans += [owner for owner, has_more in zip(some, results, strict=True) if await has_more]
        if not after:
            return
        await asyncio.sleep(gap_s)


def _reap(replica: Replica, number: int, owner: bytes) -> asyncio.Future[bool]:
    """Log a `Reap`. The future says whether the collection has more pages."""
    has_more: asyncio.Future[bool] = asyncio.get_running_loop().create_future()

    def done(_: None, result: Any) -> None:
        if not has_more.done():
            has_more.set_result(result == [0, True])

    replica.submit(Reap(number, owner).encode(), done, None)
    return has_more
