"""A halted group holds commands back, goes on by itself, and is never halted or released by a late message."""

from __future__ import annotations

import pytest

from raftkv.protocol import timeouts
from raftkv.raft.halt import Halt
from tests.daemons.rig import Rig
from tests.virtual import run_virtual


@pytest.mark.parametrize(
    ("state", "wanted", "after"),
    [
        (Halt(1), Halt(2, True), Halt(2, True)),
        (Halt(2, True), Halt(2), Halt(2)),
        (Halt(2, True), Halt(1), Halt(2, True)),
        (Halt(2, True), Halt(3, True), Halt(2, True)),
        (Halt(2), Halt(2, True), Halt(2)),
        (Halt(1), Halt(2), Halt(2)),
    ],
)
def test_a_number_halts_once(state: Halt, wanted: Halt, after: Halt) -> None:
    assert state.then(wanted) == after


def test_commands_wait_until_the_halt_lapses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(timeouts, "pause_s", lambda _: 0.05)

    async def story() -> None:
        rig = await (await Rig().start()).lead()
        rig.replica.writes._proposed_ms -= 60_000
        rig.replica.halts.propose(Halt(5, True), rig.answer, "halt")
        rig.put(1)
        assert rig.replica.writes.stuck_ms < 60_000, "the gateway would refuse the first write of a quiet group"
        await rig.until(lambda: len(rig.answers) == 2)
        assert rig.store.halt == Halt(5)
        rig.replica.halts.propose(Halt(5), rig.answer, "go on")
        await rig.until(lambda: len(rig.answers) == 3)
        assert rig.answers == [("halt", [0, True]), (1, [0, 1]), ("go on", [0, False])]

    run_virtual(story())


def test_a_replica_that_copies_logs_on_and_applies_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(timeouts, "pause_s", lambda _: 60)

    async def story() -> None:
        rig = await (await Rig().start()).lead()
        replica = rig.replica
        replica.halts.propose(Halt(5, True), rig.answer, "halt")
        replica.halts.propose(Halt(5), rig.answer, "go on")
        async with replica.halts.stay_at(5, 10):
            await rig.until(lambda: replica.raft.commit_index == replica.raft.last_index)
            assert (await rig.store.copy_engine()).halt == Halt(5, True)
        await rig.until(lambda: rig.store.halt == Halt(5))

    run_virtual(story())
