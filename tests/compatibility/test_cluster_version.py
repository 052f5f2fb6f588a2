"""Above the floor, the cluster version rises only when the operator says so, whatever happens to the daemons."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from tests.cli.clusters import run
from tests.compatibility.old_release import CLUSTER_VERSIONS, VERSION, old_environment
from tests.system.cluster import Cluster, running


def test_a_young_cluster_of_the_baseline_stays_at_its_version_after_a_crash(tmp_path: Path) -> None:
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
        assert {process.status()["level"] for process in cluster.controllers} == {CLUSTER_VERSIONS[VERSION]}


@pytest.mark.release
def test_shards_of_a_lost_group_do_not_prevent_the_upgrade(tmp_path: Path) -> None:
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
