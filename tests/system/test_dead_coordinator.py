"""The next leader of the coordinators commits what a dead one had all votes for, and clears thousands of locks."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from pathlib import Path

import pytest

from raftkv.client.kv import RaftKV
from raftkv.machines.shard_map import ShardMap
from raftkv.machines.slots import shard_of
from raftkv.protocol.errors import RaftKVError
from tests.system.cluster import Cluster, Process, running
from tests.waiting import HANG_S

LOCKED_TRANSACTIONS = 200
KEYS_EACH = 20


def keys_at(cluster: Cluster, gid: int, count: int, prefix: bytes = b"k") -> list[bytes]:
    with cluster.admin() as admin:
        latest: ShardMap = admin.query()
    numbers = (prefix + b"%d" % number for number in range(10_000))
    return [key for key in numbers if latest.owner(shard_of(key, latest.shards)) == gid][:count]


@pytest.mark.release
def test_thousands_of_locks_of_a_dead_coordinator_are_cleared(folder: Path) -> None:
    cluster = Cluster(folder, groups=2, replicas=1, controllers=1, coordinators=3, shards=2)
    with running(cluster, environment=STALLS_BEFORE_IT_ANSWERS):
        half = KEYS_EACH // 2
        ours, theirs = (keys_at(cluster, gid, LOCKED_TRANSACTIONS * half, b"t") for gid in (1, 2))
        sets = [
            [*ours[half * n : half * (n + 1)], *theirs[half * n : half * (n + 1)]] for n in range(LOCKED_TRANSACTIONS)
        ]
        told = asyncio.run(kill_the_one_that_holds_locks(cluster, sets))
        assert set(told) == {"committed"}
        with cluster.client() as kv:
            assert {key: found.value for key, found in kv.scan()} == dict.fromkeys([*ours, *theirs], b"v")
            kv.put(ours[0], b"free")


STALLS_BEFORE_IT_ANSWERS = {"RAFTKV_FAILPOINTS": "coordinator got all votes=stall:120"}


async def kill_the_one_that_holds_locks(cluster: Cluster, sets: Sequence[Sequence[bytes]]) -> list[str]:
    """Have each set of keys be written by a transaction of its own; when all of them are prepared, kill the
    coordinators' leader, and wait until nothing is. What their clients are told."""
    async with RaftKV(cluster.controller_addresses, timeout_s=HANG_S) as kv:
        commits = [asyncio.create_task(commit(kv, keys)) for keys in sets]
        await asyncio.to_thread(wait_prepared, cluster, at_least=len(sets))
        leader = await asyncio.to_thread(cluster.leader_of, cluster.coordinators, "the coordinators")
        for process in cluster.coordinators:
            process.kill()
        for process in cluster.coordinators:
            if process is not leader:
                process.start()  # without the failpoint, which a client's retry would reach at the next leader
        await asyncio.to_thread(wait_prepared, cluster, at_most=0)
        return list(await asyncio.gather(*commits))


async def commit(kv: RaftKV, keys: Sequence[bytes]) -> str:
    txn = await kv.transaction().begin()
    for key in keys:
        await txn.put(key, b"v")
    try:
        await txn.commit()
    except RaftKVError as error:
        return type(error).__name__
    return "committed"


def wait_prepared(cluster: Cluster, *, at_least: int = 0, at_most: int = 1_000_000) -> None:
    """Until so many transactions are prepared at the leader of every group, which has one shard."""
    deadline_s = time.monotonic() + HANG_S
    leaders = [cluster.leader(gid) for gid in cluster.groups]
    while True:
        counts = [prepared_at(leader) for leader in leaders]
        if all(at_least <= count <= at_most for count in counts):
            return
        assert time.monotonic() < deadline_s, f"{counts} transactions are prepared"
        time.sleep(0.02)


def prepared_at(process: Process) -> int:
    return int(process.status()["prepared"])
