"""A disk dies while all daemons run release 0.1.0: the way out is to remove the replica, upgrade, and add it again."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from raftkv.protocol.errors import BadRequest
from raftkv.protocol.member_messages import MemberOp
from tests.compatibility.new_calls import check_new_calls
from tests.compatibility.old_release import old_environment
from tests.system.cluster import Cluster, running

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(300)]


def ctl(cluster: Cluster, *words: str) -> None:
    """Type a command, as the manual says."""
    command = [sys.executable, "-m", "raftkv", "ctl", "--controllers", ",".join(cluster.controller_addresses)]
    done = subprocess.run([*command, "--timeout", "120", *words], capture_output=True, text=True)
    assert (done.returncode, done.stdout) == (0, "OK\n"), done.stderr


@pytest.mark.release
def test_a_disk_that_died_before_the_upgrade(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, controllers=1, coordinators=1)
    with running(cluster, environment=old_environment()):
        check_new_calls(cluster, level=0)
        with cluster.client() as client:
            for number in range(50):
                client.put(b"%d" % number, b"old")
        victim = cluster.follower(1)
        place = cluster.groups[1].index(victim)
        victim.kill()
        shutil.rmtree(victim.data_dir)
        for process in cluster.processes:
            if process is not victim:
                process.kill()
                process.start()  # on the same data, with the present release
                process.wait_ready()
        victim.start()
        with cluster.admin() as admin:
            refused = "is at cluster version 0, but adding members requires cluster version 1; remove dead members"
            with pytest.raises(BadRequest, match=refused):
                admin.change_members("shardkv", 1, MemberOp.REPLACE, place)
        ctl(cluster, "remove", f"1/{place}")
        ctl(cluster, "upgrade")
        ctl(cluster, "add", f"1/{place}={victim.address}")
        status = victim.status()
        assert status["state"] in ("follower", "leader") and status["voters"] == [0, 1, 2]
        next(process for process in cluster.groups[1] if process is not victim).kill()
        with cluster.client() as client:
            found = [client.get(b"%d" % number) for number in range(50)]
            assert [value.value for value in found if value is not None] == [b"old"] * 50
