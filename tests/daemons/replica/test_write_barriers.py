"""A write barrier holds commands back, expires automatically, and is never set or released by a late message."""

from __future__ import annotations

import pytest

from raftkv.protocol import timeouts
from raftkv.raft.write_barrier import WriteBarrier
from tests.daemons.rig import Rig
from tests.virtual import run_virtual


@pytest.mark.parametrize(
    ("state", "wanted", "after"),
    [
        (WriteBarrier(1), WriteBarrier(2, True), WriteBarrier(2, True)),
        (WriteBarrier(2, True), WriteBarrier(2), WriteBarrier(2)),
        (WriteBarrier(2, True), WriteBarrier(1), WriteBarrier(2, True)),
        (WriteBarrier(2, True), WriteBarrier(3, True), WriteBarrier(2, True)),
        (WriteBarrier(2), WriteBarrier(2, True), WriteBarrier(2)),
        (WriteBarrier(1), WriteBarrier(2), WriteBarrier(2)),
    ],
)
def test_each_number_sets_the_write_barrier_once(
    state: WriteBarrier, wanted: WriteBarrier, after: WriteBarrier
) -> None:
    assert state.then(wanted) == after


def test_commands_wait_until_the_write_barrier_lapses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(timeouts, "pause_s", lambda _: 0.05)

    async def story() -> None:
        rig = await (await Rig().start()).lead()
        rig.replica.writes._proposed_ms -= 60_000
        rig.replica.write_barriers.propose(WriteBarrier(5, True), rig.answer, "set")
        rig.put(1)
        assert rig.replica.writes.stuck_ms < 60_000, "the gateway would refuse the first write of a quiet group"
        await rig.until(lambda: len(rig.answers) == 2)
        assert rig.store.write_barrier == WriteBarrier(5)
        rig.replica.write_barriers.propose(WriteBarrier(5), rig.answer, "release")
        await rig.until(lambda: len(rig.answers) == 3)
        assert rig.answers == [("set", [0, True]), (1, [0, 1]), ("release", [0, False])]

    run_virtual(story())


def test_a_replica_that_copies_logs_on_and_applies_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(timeouts, "pause_s", lambda _: 60)

    async def story() -> None:
        rig = await (await Rig().start()).lead()
        replica = rig.replica
        replica.write_barriers.propose(WriteBarrier(5, True), rig.answer, "set")
        replica.write_barriers.propose(WriteBarrier(5), rig.answer, "release")
        async with replica.write_barriers.stay_at(5, 10):
            await rig.until(lambda: replica.raft.commit_index == replica.raft.last_index)
            assert (await rig.store.copy_engine()).write_barrier == WriteBarrier(5, True)
        await rig.until(lambda: rig.store.write_barrier == WriteBarrier(5))

    run_virtual(story())
