"""The leader frees the pages of deleted collections: a real replica in virtual time."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from itertools import count
from typing import Any

import pytest

from raftkv.daemons.shardkv import reaper
from raftkv.machines.collections import operations as op
from raftkv.machines.rows import KIND_OWNER, KIND_PAGE, prefix_end
from tests.daemons.rig import CLIENT, Rig
from tests.virtual import now, run_virtual
from tests.wire import DELETE, OPERATE


class Leader:
    def __init__(self, rig: Rig) -> None:
        self.rig = rig
        self.machine: Any = rig.replica.machine
        self.machine.set_cluster_version(2)
        rig.replica.applier.too_early = frozenset()
        self._seqs = count(1)

    async def run(self, number: int, keys: list[bytes], *fields: Any) -> None:
        self.rig.answers.clear()
        for key, seq in zip(keys, self._seqs, strict=False):
            self.rig.submit_raw([number, 0, CLIENT, seq, seq, 1 << 50, key, *fields], seq)
        await self.rig.until(lambda: len(self.rig.answers) == len(keys))
        assert [result for _, result in self.rig.answers if result[0]] == []

    async def fill(self, keys: list[bytes], pages: int) -> None:
        await self.run(OPERATE, keys, op.encode_operations([[op.LIST_PUSH, 0, *[bytes(5_000)] * pages]]))

    def rows(self, kind: bytes) -> int:
        prefix = self.machine.shards.serving[0].prefix + kind
        return sum(1 for _ in self.rig.store.engine.scan(prefix, prefix_end(prefix)))


def with_reaper(script: Callable[[Leader], Awaitable[None]]) -> None:
    async def run() -> None:
        leader = Leader(await (await Rig(snapshot_bytes=1 << 30).start()).lead())
        reaping = asyncio.ensure_future(reaper.reap_orphans(leader.machine, leader.rig.replica))
        await script(leader)
        assert not reaping.done()
        reaping.cancel()

    run_virtual(run())


def test_orphans_are_freed_and_live_collections_cost_no_log_entries(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reaper, "EXAMINED_MAX", 4)

    async def script(leader: Leader) -> None:
        keys = [b"%d" % number for number in range(40)]
        await leader.fill(keys, 2)
        await leader.run(DELETE, keys[::2])
        await leader.fill([b"large"], 600)
        await leader.run(DELETE, [b"large"])
        await asyncio.sleep(3 * reaper.ROUND_GAP_S)
        assert (leader.rows(KIND_OWNER), leader.rows(KIND_PAGE)) == (20, 40)
        last = leader.rig.replica.raft.last_index
        await asyncio.sleep(2 * reaper.ROUND_GAP_S)
        assert leader.rig.replica.raft.last_index == last

    with_reaper(script)


@pytest.mark.long
def test_a_backlog_of_orphans_is_reaped_without_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reaper, "EXAMINED_MAX", 4)

    async def script(leader: Leader) -> None:
        keys = [b"%d" % number for number in range(100)]
        await leader.fill(keys, 1)
        await leader.run(DELETE, keys)
        await leader.rig.until(lambda: leader.rows(KIND_OWNER) < len(keys))
        began_s = now()
        await leader.rig.until(lambda: not leader.rows(KIND_OWNER))
        assert now() - began_s < 5 * reaper.STEP_GAP_S

    with_reaper(script)
