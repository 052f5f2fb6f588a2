"""A request that deletes or checks many large values doesn't read them in one event-loop iteration.

The simulated engine has no cache, so these tests add one whose misses take CPU time.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

import msgpack
import pytest

from raftkv.client.kv import RaftKV
from raftkv.daemons.replica import applying, prefetch
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.sim.process import SimEngine
from tests.daemons.coordinator.rig import TxnRig
from tests.wire import TXN_COMMIT, TXN_LOCK

KEYS = [b"large:%d" % number for number in range(600)]
MISS_S = 0.002


class Misses:
    """Makes the first read of each of KEYS slow at every replica. `longest` is the most misses of one iteration."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.longest = 0
        cached: set[tuple[SimEngine, bytes]] = set()
        counts: dict[tuple[SimEngine, int], int] = {}
        get, is_head = SimEngine.get, False

        def slow_get(engine: SimEngine, key: bytes) -> bytes | None:
            loop = engine._process.loop
            if b"large:" in key and loop is not None and not (is_head and (engine, key) in cached):
                cached.add((engine, key))
                loop.block(MISS_S)
                counts[engine, loop.turns] = count = counts.get((engine, loop.turns), 0) + 1
                self.longest = max(self.longest, count)
            return get(engine, key)

        def head(engine: SimEngine, key: bytes) -> bytes | None:
            nonlocal is_head
            is_head = True
            row = slow_get(engine, key)
            is_head = False
            return row

        monkeypatch.setattr(SimEngine, "get", slow_get)
        monkeypatch.setattr(SimEngine, "head", head)


async def check_existence(kv: RaftKV) -> None:
    assert await kv.existing([*KEYS, b"absent"]) == set(KEYS)


async def delete(kv: RaftKV) -> None:
    await kv.commit_if({}, dict.fromkeys(KEYS))


async def replace_with_ttls(kv: RaftKV) -> None:
    async with kv.transaction() as txn:
        for key in KEYS:
            await txn.put(key, b"new", ttl_s=1000)


def run(request: Callable[[RaftKV], Coroutine[Any, Any, None]], groups: int, patch: pytest.MonkeyPatch) -> None:
    with TxnRig(groups=groups, shards=2) as rig:
        clerk, bystander = rig.clerk(), rig.clerk()
        clerk.do(clerk.kv.put_many(dict.fromkeys(KEYS, b"value")))
        bystander.do(bystander.kv.put(b"other", b""))
        rig.wait_equal()
        misses = Misses(patch)
        task = clerk.spawn(request(clerk.kv))

        async def longest_put_s() -> float:
            longest_s = 0.0
            while not task.done:
                began_s = rig.now
                await bystander.kv.put(b"other", b"")
                longest_s = max(longest_s, rig.now - began_s)
                await asyncio.sleep(0.01)
            return longest_s

        assert bystander.do(longest_put_s()) < 0.1, "other clients wait"
        rig.finish(task, 10)
        rig.sleep(2)
        assert 0 < misses.longest < 10, "an iteration is too long"


@pytest.mark.long
@pytest.mark.parametrize(("work", "groups"), [(check_existence, 1), (delete, 1), (delete, 2), (replace_with_ttls, 1)])
def test_other_clients_overtake_a_request_for_many_large_rows(
    work: Callable[[RaftKV], Coroutine[Any, Any, None]], groups: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    run(work, groups, monkeypatch)


@pytest.mark.long
@pytest.mark.parametrize(("module", "finding"), [(prefetch, "other clients wait"), (applying, "wait|too long")])
def test_ablation(module: object, finding: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "ROWS_MIN", 10**9)
    with pytest.raises(AssertionError, match=finding):
        run(delete, 1, monkeypatch)


@pytest.mark.parametrize("command", [[], None, [TXN_COMMIT], [TXN_COMMIT, b"", [[[], 1]]], [TXN_LOCK, 1], [[]]])
def test_malformed_commands_have_no_rows(command: Any) -> None:
    machine = KvMachine(1)
    commands = machine.codec.decode_entry(msgpack.packb([command]))
    assert machine.header_reads(commands) == list(machine.plan_reads(commands, 0).rows) == []
