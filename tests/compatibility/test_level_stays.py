"""The level of a cluster rises when its operator says so, whatever happens to its daemons."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from tests.cli.clusters import run
from tests.compatibility.old_release import old_environment
from tests.system.cluster import Cluster, running
from tests.system.resp import Resp


def test_a_young_cluster_of_0_1_0_stays_at_its_level_after_a_crash(tmp_path: Path) -> None:
    """All of its first entries are still to be applied when today's controllers elect a leader."""
    with running(Cluster(tmp_path / "cluster", groups=0), join=False, environment=old_environment()) as cluster:
        with cluster.admin() as admin:
            shards = len(admin.query().owners)
        for process in cluster.controllers:
            process.kill()
        for process in cluster.controllers:
            process.start()
        with cluster.admin() as admin:
            assert len(admin.query().owners) == shards
        time.sleep(1)
        assert {process.status()["level"] for process in cluster.controllers} == {0}


@pytest.mark.release
def test_databases_and_messages_wait_for_the_upgrade_which_waits_for_their_prefix(tmp_path: Path) -> None:
    shape = Cluster(tmp_path / "cluster", groups=1, replicas=1, controllers=1, redis="plain")
    by_chance = b"\xffredis-db1:k"
    with running(shape, environment=old_environment()) as cluster:
        for process in cluster.processes:
            process.terminate()
            process.start()
            process.wait_ready()
        with cluster.client() as native:
            native.put(by_chance, b"v")
        upgrade = ("raftkv-ctl", "--controllers", cluster.controller_addresses[0], "upgrade")
        with Resp(cluster.leader(1).redis_port) as resp:
            for line in ("publish a b", "subscribe a", "flushdb", "move k 1", "select 1"):
                assert "below cluster version 1" in str(resp.ask(*line.split()))
            resp.ask("select", 0)
            assert resp.ask("keys", "*") == [by_chance]
            assert "give them other names" in run(*upgrade).err
            assert resp.ask("eval", "return redis.call('getdel', KEYS[1])", 1, by_chance) == b"v"
            assert run(*upgrade).code == 0
            assert resp.ask("select", 1) == b"OK"


@pytest.mark.release
def test_shards_of_a_lost_group_do_not_prevent_the_upgrade_that_giving_them_up_needs(tmp_path: Path) -> None:
    shape = Cluster(tmp_path / "cluster", groups=2, replicas=1, controllers=1)
    with running(shape, environment=old_environment()) as cluster:
        cluster.groups[2][0].kill()
        for process in (*cluster.controllers, *cluster.groups[1]):
            process.terminate()
            process.start()
            process.wait_ready()
        with cluster.admin() as admin:
            admin.leave([2])
        ran = run("raftkv-ctl", "--controllers", cluster.controller_addresses[0], "upgrade")
        assert ran.code == 0, ran.err
        assert "could not check for such keys" in ran.err
