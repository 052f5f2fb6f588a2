"""The checks behind /readyz and `raftkv health`, on a replica in all the states in which it can't do its part."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from raftkv.daemons.replica.lag_probe import PERIOD_S, LagProbe
from raftkv.daemons.replica.readiness import Check, readiness
from raftkv.raft.entry import Entry, EntryKind
from raftkv.raft.messages import AppendEntries, LogEndRequest, ReadIndexReply, ReadIndexRequest
from raftkv.storage.errors import WriteStall
from tests.daemons.rig import Rig
from tests.virtual import now, run_virtual


def problems(rig: Rig, later_s: float = 0.0, config_num: int | None = None) -> dict[str, str]:
    now_s = asyncio.get_running_loop().time() + later_s
    checks = readiness(rig.replica, "", now_s, config_num)
    return {name: problem for name, problem in checks if problem is not None}


def test_before_the_group_is_formed() -> None:
    assert readiness(None, "1 at h:1, 2 at h:2", 0, 0) == [
        Check("formed", "the group is not formed yet; waits for 1 at h:1, 2 at h:2")
    ]


def test_a_replica_knows_a_leader_or_is_not_ready() -> None:
    async def run() -> None:
        rig = await Rig(voters=3).start()
        assert problems(rig) == {"leader": "no leader of the group is known"}
        await rig.lead()
        assert problems(rig) == {}
        assert problems(rig, config_num=0) == {"configuration": "no configuration is known yet"}
        assert problems(rig, config_num=7) == {}
        assert (rig.replica.elections.leader_changes, rig.replica.writes.failed) == (1, 0)

    asyncio.run(run())


def test_a_stalled_engine_makes_a_replica_fall_behind(monkeypatch: pytest.MonkeyPatch) -> None:
    async def run() -> None:
        rig = await (await Rig().start()).lead()
        engine = rig.store.engine

        def stalled(*args: Any) -> None:
            raise WriteStall("data")

        with monkeypatch.context() as patch:
            patch.setattr(engine, "write", stalled)
            rig.put(1)
            await rig.until(lambda: rig.replica.applier.behind_since_s is not None)
            assert rig.replica.writes.pending == 1
            assert problems(rig) == {}  # for a moment it may be
            text = problems(rig, later_s=3)["applied"]
            assert f"up to {rig.replica.raft.commit_index} are committed" in text
            rig.put(2)
            assert rig.replica.writes.failed == 1
        await rig.until(lambda: rig.replica.applier.behind_since_s is None)
        assert problems(rig, later_s=3) == {}
        assert rig.replica.writes.pending == 0
        assert [token for token, _ in rig.answers] == [2, 1]

    asyncio.run(run())


def test_doubtful_follower_asks_its_leader_for_the_end_of_the_log() -> None:
    async def run() -> None:
        rig = Rig(voters=3)
        await rig.start()
        rig.replica.step(AppendEntries(1, 1, 0, 0, (), 0, 1))
        await rig.until(lambda: rig.sent and rig.replica.raft.state.after() == 0)
        rig.replica.stop()
        rig.store.close()
        await rig.start(is_doubtful=True)
        rig.sent.clear()
        rig.replica.step(AppendEntries(1, 1, 0, 0, (), 0, 2))
        await rig.until(lambda: rig.sent)
        assert any(isinstance(message, LogEndRequest) for _, message in rig.sent)
        assert "the leader is restoring" in problems(rig)["disk"]

    asyncio.run(run())


def test_a_snapshot_that_is_being_installed() -> None:
    async def run() -> None:
        rig = await (await Rig().start()).lead()
        rig.replica.snapshots.installing = True
        assert problems(rig) == {"applied": "a snapshot is being installed"}

    asyncio.run(run())


def test_commands_that_are_lost_with_the_leadership_are_counted() -> None:
    async def run() -> None:
        rig = await (await Rig(voters=3).start()).lead()
        rig.put(1)
        await rig.until(lambda: rig.replica.writes.pending == 1)
        rig.replica.stop()
        assert (rig.replica.writes.failed, rig.replica.writes.pending) == (1, 0)

    asyncio.run(run())


def test_a_follower_is_caught_up_only_while_it_applies_what_the_leader_has_committed() -> None:
    async def run() -> None:
        rig = await Rig(voters=3).start()
        probe = LagProbe(rig.replica, election_timeout_ms=500)
        probing = asyncio.create_task(probe.run())

        def problem(later_s: float = 0) -> str | None:
            return probe.problem(asyncio.get_running_loop().time() + later_s)

        async def answer_next_read(index: int) -> None:
            await rig.until(lambda: any(isinstance(message, ReadIndexRequest) for _, message in rig.sent), 60)
            [context] = [message.context for _, message in rig.sent if isinstance(message, ReadIndexRequest)]
            rig.sent.clear()
            rig.replica.step(ReadIndexReply(1, 1, context, index))
            await asyncio.sleep(0.01)

        rig.replica.step(AppendEntries(1, 1, 0, 0, (), 0, 1))  # a heartbeat that doesn't tell the true commit index
        await answer_next_read(1)
        assert problems(rig) == {}, "no other check notices it"
        assert problem() == "it has not caught up with the leader since it started; it is at entry 0"
        rig.replica.step(AppendEntries(1, 1, 0, 0, (Entry.make(1, 1, EntryKind.NOOP, 0, b"", None),), 1, 2))
        await rig.until(lambda: problem(later_s=60) is None, 60)
        await answer_next_read(-1)
        await rig.until(lambda: problem(later_s=60) is not None, 60)
        assert problem(later_s=-60) is None, "an election doesn't make it unready"
        await answer_next_read(1)
        await rig.until(lambda: problem(later_s=60) is None, 60)
        probing.cancel()

    asyncio.run(run())


@pytest.mark.parametrize(("election_timeout_ms", "tolerance_s"), [(100, 3), (500, 3), (5000, 30)])
def test_reads_may_fail_for_six_election_timeouts_and_at_least_three_seconds(election_timeout_ms, tolerance_s):
    errors = iter([None])
    replica = SimpleNamespace(
        read=lambda deliver, token, **_: deliver(token, next(errors, TimeoutError())),
        applied_index=9,
        raft=SimpleNamespace(role="follower"),
    )

    async def run():
        probe = LagProbe(replica, election_timeout_ms)
        probing = asyncio.create_task(probe.run())
        await asyncio.sleep(PERIOD_S + tolerance_s - 0.1)
        assert probe.problem(now()) is None
        await asyncio.sleep(0.2)
        assert probe.problem(now()) == f"it has been behind the leader for {tolerance_s} s; it is at entry 9"
        probing.cancel()

    run_virtual(run())
