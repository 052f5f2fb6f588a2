"""`--election-timeout` on whole daemons, in virtual time."""

from dataclasses import replace

import pytest

from raftkv.sim.probes import Probes, listening
from tests.acceptance.kv_rig import Rig


def restart(rig, processes, **options):
    for process in processes:
        process.kill()
        process.options = replace(process.options, **options)
        process.start()


@pytest.mark.long
@pytest.mark.parametrize("timeout_ms", [100, 500, 3000])
def test_a_dead_leader_is_replaced_after_one_to_two_timeouts(timeout_ms):
    with Rig(3, seed=1) as rig:
        restart(rig, rig.servers, election_timeout_ms=timeout_ms)
        rig.leader()
        rig.sleep(1)
        rig.leader().kill()
        took_s = rig.wait_until(lambda: rig.leader_now() is not None, "new leader")
        assert 0.8 * timeout_ms <= 1000 * took_s <= 2 * timeout_ms + 20


@pytest.mark.long
@pytest.mark.parametrize(("timeout_ms", "keeps_its_term"), [(500, False), (3000, True)])
def test_a_long_timeout_rides_out_a_link_that_stalls(timeout_ms, keeps_its_term):
    with Rig(3, seed=1) as rig:
        restart(rig, rig.servers, election_timeout_ms=timeout_ms)
        leader = rig.leader()
        rig.sleep(1)
        term = leader.daemon.replica.raft.term
        rig.isolate(leader)
        rig.sleep(1.5)
        rig.heal()
        rig.sleep(5)
        assert (rig.leader().daemon.replica.raft.term == term) == keeps_its_term


@pytest.mark.long
def test_replicas_with_leases_refuse_a_peer_whose_timeout_is_too_short():
    logged = []
    with Rig(3, seed=1) as rig, listening(Probes(), lambda record: logged.append(record.getMessage())):
        *careful, hasty = rig.servers
        restart(rig, careful, reads="lease")
        restart(rig, [hasty], election_timeout_ms=200)
        rig.sleep(5)
        assert rig.leader() in careful
        assert hasty.daemon.replica.raft.leader is None
        assert any("--reads lease, so 1/2 needs an --election-timeout of at least 500ms" in line for line in logged)
        restart(rig, [hasty], election_timeout_ms=500)
        rig.wait_equal()


def test_a_replica_that_restarts_with_a_short_timeout_waits_until_any_lease_has_expired():
    with Rig(3, seed=1) as rig:
        process = rig.servers[0]
        restart(rig, [process], election_timeout_ms=100)
        assert rig.wait_until(lambda: rig.is_up(process), "start") >= 0.5


def answers_a_read(rig, process):
    errors = []
    process.loop.post(lambda: process.daemon.replica.read(lambda _, error: errors.append(error), None))
    rig.sleep(0.01)
    return errors == [None]


@pytest.mark.long
@pytest.mark.parametrize("ablated", [False, True])
def test_a_leader_with_a_long_timeout_serves_no_read_once_it_has_a_successor(ablated, monkeypatch):
    if ablated:
        monkeypatch.setattr("raftkv.raft.config.LEASE_MS_MAX", 10**9)
    with Rig(3, seed=1) as rig:
        old, *others = rig.servers
        restart(rig, others, reads="lease")
        restart(rig, [old], reads="lease", election_timeout_ms=5000)
        rig.wait_equal()
        first = rig.leader()
        first.loop.post(lambda: first.daemon.replica.transfer(old.options.replica))
        rig.wait_until(lambda: rig.leader_now() is old, "transfer")
        rig.sleep(1)
        rig.isolate(old)
        assert answers_a_read(rig, old), "by its lease"
        rig.wait_until(lambda: any(other.daemon.replica.is_leader for other in others), "successor")
        assert answers_a_read(rig, old) == ablated
