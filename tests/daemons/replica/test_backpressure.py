"""An engine that is behind slows its leader's writes, and bounds its follower's memory. In the simulator."""

from __future__ import annotations

from collections import Counter

import pytest

from raftkv.daemons.replica import replica as replica_module
from raftkv.daemons.replica.writes import PAUSE_MS_MAX
from raftkv.sim.process import DaemonProcess, SimEngine
from raftkv.sim.run import run_seed
from raftkv.sim.scenario import load
from tests.acceptance.kv_rig import Clerk, Rig

BACKLOG_BYTES = 10_000
VALUE = bytes(1_000)


def replica_of(process: DaemonProcess):
    return process.daemon.replica


async def put_keys(clerk: Clerk, count: int) -> None:
    for number in range(count):
        await clerk.put(b"k%d" % number, VALUE)


@pytest.mark.long
@pytest.mark.parametrize(("pause_s", "expected_s"), [(0.3, 0.3), (60.0, PAUSE_MS_MAX / 1000)])
def test_pause_delays_writes_but_not_reads(pause_s: float, expected_s: float) -> None:
    with Rig(3, 1) as rig:
        clerk = rig.clerk()
        clerk.do(clerk.put(b"k", b"first"))
        pauses = [pause_s]
        replica_of(rig.leader()).store.engine.take_pause_s = lambda: pauses.pop() if pauses else 0.0
        clerk.do(clerk.put(b"k", b"second"))
        began_s = rig.now
        assert clerk.do(clerk.get(b"k")).value == b"second"
        assert rig.now - began_s < 0.05
        clerk.do(clerk.put(b"k", b"third"))
        assert rig.now - began_s == pytest.approx(expected_s, abs=0.05)


@pytest.fixture
def small_backlog(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replica_module, "BACKLOG_BYTES_MAX", BACKLOG_BYTES)


@pytest.mark.long
@pytest.mark.usefixtures("small_backlog")
def test_followers_with_a_backlog_hold_writes_until_they_catch_up() -> None:
    with Rig(3, 1) as rig:
        clerk, leader = rig.clerk(), rig.leader()
        followers = [server for server in rig.servers if server is not leader]
        for follower in followers:
            follower.engine_stalls = True
        writing = clerk.spawn(put_keys(clerk, 50))
        rig.sleep(5)
        assert not writing.done and rig.leader() is leader
        assert all(BACKLOG_BYTES < replica_of(each).applier.queued_bytes < 2 * BACKLOG_BYTES for each in followers)
        reader = rig.clerk()
        assert reader.do(reader.get(b"k0")).value == VALUE
        for follower in followers:
            follower.engine_stalls = False
        rig.finish_all([writing], 5)
        rig.wait_equal()
        assert [replica_of(each).applier.queued_bytes for each in followers] == [0, 0]


@pytest.mark.long
@pytest.mark.usefixtures("small_backlog")
def test_follower_with_a_backlog_delays_neither_writes_nor_an_election() -> None:
    with Rig(3, 1) as rig:
        clerk, leader = rig.clerk(), rig.leader()
        slow, healthy = (server for server in rig.servers if server is not leader)
        slow.engine_stalls = True
        clerk.do(put_keys(clerk, 300))
        assert replica_of(slow).applier.queued_bytes < 100 * len(VALUE)
        rig.sleep(15)
        problems = {check.name: check.problem for check in slow.daemon.readiness()}
        assert replica_of(slow).raft.disk_hangs and problems["applied"] and not problems["disk"]
        rig.crash(leader)
        rig.wait_until(lambda: replica_of(healthy).is_leader, "an election", 10)
        slow.engine_stalls = False
        rig.start(leader)
        clerk.do(clerk.put(b"k", b"after"))
        rig.wait_equal()


@pytest.mark.release
@pytest.mark.parametrize("scenario", ["snapshots", "disks"])
def test_pauses_and_backlogs_are_safe_under_faults(scenario: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Any change to a message shifts the histories, so seeds run until one has had a backlog."""
    seen, report_durable = Counter(), replica_module.Replica._report_durable

    def take_pause_s(engine: SimEngine) -> float:
        seen["applied"] += 1
        return 0.0 if seen["applied"] % 50 else 0.2

    def noting(replica: replica_module.Replica, seq: int) -> None:
        seen["released"] += replica._withheld_seq > 0
        report_durable(replica, seq)

    monkeypatch.setattr(replica_module, "BACKLOG_BYTES_MAX", 0)
    monkeypatch.setattr(replica_module.Replica, "_report_durable", noting)
    monkeypatch.setattr(SimEngine, "take_pause_s", take_pause_s)
    for seed in range(1, 11):
        seen.clear()
        report = run_seed(seed, load(scenario))
        assert report.passed, (seed, report.violations)
        if seen["released"] and seen["applied"] > 50 and report.faults_by_kind.get("stalled_engine"):
            return
    pytest.fail("no seed had a stalled engine and a backlog")


@pytest.mark.long
@pytest.mark.usefixtures("small_backlog")
def test_new_leader_serves_reads_with_a_backlogged_follower() -> None:
    with Rig(3, 3) as rig:  # with this seed, the healthy follower wins the election
        clerk, leader = rig.clerk(), rig.leader()
        slow, healthy = (server for server in rig.servers if server is not leader)
        slow.engine_stalls = True
        clerk.do(put_keys(clerk, 15))
        assert replica_of(slow).has_backlog()
        rig.crash(leader)
        rig.wait_until(lambda: replica_of(healthy).is_leader, "an election", 10)
        assert clerk.do(clerk.get(b"k0")).value == VALUE and replica_of(slow).has_backlog()


@pytest.mark.long
def test_small_write_does_not_queue_behind_a_paced_load() -> None:
    with Rig(3, 1) as rig:
        loader, clerk = rig.clerk(), rig.clerk()
        clerk.do(clerk.put(b"k", b"first"))
        replica_of(rig.leader()).store.engine.take_pause_s = lambda: 0.5
        clerk.do(clerk.put(b"k", b"second"))
        for number in range(64):
            loader.spawn(loader.put(b"k%d" % number, bytes(500_000)))
        rig.sleep(0.3)
        began_s = rig.now
        clerk.do(clerk.put(b"k", b"third"))
        assert rig.now - began_s < 1.5
