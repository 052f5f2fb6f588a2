"""A group below the floor. The simulated releases are shifted by one, so that this source can play each of them."""

import os
import subprocess
import sys

import pytest

from raftkv.daemons.failpoints import FLOOR_NAMES
from raftkv.protocol.cluster_versions import PRESENT
from raftkv.sim.loop import ProcessEnded
from raftkv.sim.next_release import NEXT
from tests.acceptance.kv_rig import Rig

TOO_OLD = PRESENT._replace(name=PRESENT.first[-2], first=PRESENT.first[:-1])
EARLIER = PRESENT
NEW = NEXT._replace(lowest=PRESENT.highest)
BELOW = TOO_OLD.highest

pytestmark = pytest.mark.long


def install(rig, processes, release):
    for process in processes:
        process.kill()
        process.release = release
        process.start()
    rig.wait_until(lambda: all(process.started for process in processes), "the restart")


def cluster(release):
    """Return a cluster of this release with one key, one version below the floor of NEW."""
    rig = Rig(3, 1, controllers=3, cluster_version=BELOW)
    rig.user = rig.clerk()
    rig.user.do(rig.user.kv.put("k", "0"))
    install(rig, rig.cluster.daemons, release)
    return rig


def serves(rig):
    before = int(rig.user.do(rig.user.kv.get("k")).text)
    return rig.user.do(rig.user.kv.incr("k")) == before + 1


def cluster_versions(processes):
    return {process.daemon.store.identity.cluster_version.number for process in processes if process.running}


def problem(process):
    return process.daemon.status()["not_ready"][0]


def replicas(rig, replica_ids):
    return [process for group in rig.cluster.groups for process in group.processes[replica_ids]]


def test_new_cluster_passes_the_floor_on_its_way_to_the_highest_version():
    with Rig(3, 1, controllers=3) as rig:
        rig.wait_until(lambda: cluster_versions(rig.cluster.daemons) == {PRESENT.highest}, "the version")


def test_crashed_replica_without_a_quorum_does_not_blame_the_version():
    with Rig(3, 1) as rig:
        for process in rig.servers:
            process.lose_power()
        alone = rig.servers[0]
        install(rig, [alone], PRESENT)
        rig.sleep(3)
        problems = dict(alone.daemon.status()["not_ready"])
        assert alone.daemon.store.cluster_version.number == 0 and "version" not in str(problems)
        assert problems["leader"] and problems["applied"].startswith("it is starting")


def test_majority_raises_its_group_without_a_dead_member_and_stops_at_the_floor():
    with cluster(TOO_OLD) as rig:
        dead = replicas(rig, slice(2, 3))
        for process in rig.cluster.daemons:
            process.kill()
        install(rig, replicas(rig, slice(2)), NEW)
        rig.sleep(5)
        assert serves(rig) and cluster_versions(rig.cluster.daemons) == {NEW.lowest}
        install(rig, dead, NEW)
        rig.wait_until(lambda: not any(each.daemon.status()["not_ready"] for each in dead), "readiness")
        assert cluster_versions(dead) == {NEW.lowest}


@pytest.mark.parametrize("name", FLOOR_NAMES)
def test_power_failure_at_each_step_loses_nothing(name):
    def fail():
        for process in rig.servers:
            process.failpoints.disarm(name)
            process.lose_power()
        raise ProcessEnded

    with cluster(TOO_OLD) as rig:
        assert serves(rig)
        for process in rig.servers:
            process.failpoints.arm(name, fail)
        install(rig, rig.cluster.daemons, NEW)
        rig.wait_until(lambda: not any(process.running for process in rig.servers), "the failure")
        install(rig, rig.servers, NEW)
        assert rig.user.do(rig.user.kv.incr("k")) == 2


def test_minority_refuses_too_old_peers_and_can_be_rolled_back():
    with cluster(TOO_OLD) as rig:
        mistaken = replicas(rig, slice(1))
        install(rig, mistaken, NEW)
        rig.sleep(5)
        assert serves(rig) and cluster_versions(rig.cluster.daemons) == {BELOW}
        for process in mistaken:
            check, text = problem(process)
            assert check == "version" and f"runs release {TOO_OLD.name}" in text
            assert f"upgrade all daemons to {EARLIER.name} and run its `raftkv-ctl upgrade` first" in text
        install(rig, mistaken, TOO_OLD)
        assert serves(rig)
        rig.wait_equal()


@pytest.mark.parametrize("count", [1, 2])
def test_voter_of_the_earlier_release_gets_the_leadership_until_the_operator_upgrades(count):
    with cluster(EARLIER) as rig:
        new = replicas(rig, slice(count))
        install(rig, new, NEW)
        for group in rig.cluster.groups:
            leader = rig.leader(group)
            rig.sleep(1)
            term = leader.replica.raft.term
            rig.user.do(rig.user.controllers.transfer(rig.leader(group).options.address, 0))
            rig.sleep(1)
            assert rig.leader(group) not in new and leader.replica.raft.term >= term + 2
        assert serves(rig) and cluster_versions(rig.cluster.daemons) == {BELOW}
        for process in new:
            assert f"with {NEW.name}, or roll back and run it with {EARLIER.name} first" in problem(process)[1]
        rig.user.do(rig.user.controllers.raise_level(NEW.lowest))
        rig.wait_until(lambda: not any(each.daemon.status()["not_ready"] for each in new), "readiness")
        assert serves(rig) and cluster_versions(rig.cluster.daemons) == {NEW.lowest}


def test_majority_raises_its_group_once_the_earlier_voter_is_silent():
    with cluster(EARLIER) as rig:
        install(rig, rig.servers[:2], NEW)
        rig.sleep(3)
        assert cluster_versions(rig.servers) == {BELOW}
        rig.isolate(rig.servers[2])
        assert serves(rig)
        rig.heal()
        rig.wait_until(lambda: cluster_versions(rig.servers) == {NEW.lowest}, "the earlier voter")


def test_child_of_a_node_that_is_too_old_says_what_to_do():
    """Such a node gives its children a pipe instead of a socket."""
    program = "from raftkv.daemons.process.supervised import NodePipes; NodePipes()"
    ended = subprocess.run([sys.executable, "-c", program], input="", capture_output=True, text=True, check=False)
    assert ended.returncode == os.EX_CONFIG and "too old; stop the node" in ended.stderr
