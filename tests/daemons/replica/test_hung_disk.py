"""A leader whose disk hangs gives up its office, in the simulator: another one leads, and status says why."""

from __future__ import annotations

import pytest

from tests.acceptance.kv_rig import Rig


@pytest.mark.long
@pytest.mark.parametrize("seed", range(3))
def test_after_10_seconds_another_one_leads(seed: int) -> None:
    with Rig(3, seed) as rig:
        clerk = rig.clerk()
        clerk.do(clerk.put(b"k", b"before"))
        leader = rig.leader()
        assert leader.daemon is not None and leader.daemon.replica is not None
        term = leader.daemon.replica.raft.term
        leader.media.stalled = True
        clerk.do(clerk.put(b"k", b"meanwhile"))  # the others have it on disk
        rig.sleep(8)
        assert rig.leader() is leader and leader.daemon.replica.raft.term == term
        rig.wait_until(lambda: rig.leader() is not leader, "another one leads", 10)
        checks = {check.name: check.problem for check in leader.daemon.readiness()}
        assert "the disk has been at one write" in str(checks["disk"])
        clerk.do(clerk.put(b"k", b"after"))
        successor = rig.leader()
        rig.sleep(20)
        assert rig.leader() is successor
        leader.media.heal()
        rig.sleep(5)
        assert rig.leader() is successor, "the old leader disturbs nobody when it is well again"
        assert all(check.problem is None for check in leader.daemon.readiness())
        found = clerk.do(clerk.get(b"k"))
        assert found is not None and found.value == b"after"


@pytest.mark.long
def test_a_leader_that_nobody_could_follow_stays() -> None:
    """Without it there would be no reads either."""
    with Rig(3, 1) as rig:
        clerk = rig.clerk()
        clerk.do(clerk.put(b"k", b"v"))
        leader = rig.leader()
        other = next(server for server in rig.servers if server is not leader)
        rig.crash(other)
        leader.media.stalled = True
        rig.sleep(20)
        assert rig.leader() is leader
        assert clerk.do(clerk.get(b"k")) is not None
        leader.media.heal()
        rig.start(other)
