"""`events`, `top`, `ls` and `where` in a cluster that has daemons of an earlier release."""

import json

import pytest

from tests.cli.screen import Screen
from tests.compatibility.old_release import old_environment
from tests.system.cluster import Cluster, running
from tests.waiting import wait_until


@pytest.mark.release
@pytest.mark.parametrize("version", ["0.4.0", "0.1.0"])
def test_during_a_rolling_upgrade(tmp_path, version):
    shape = Cluster(tmp_path, groups=2, replicas=1, controllers=1)
    with running(shape, environment=old_environment(version)) as cluster:
        with cluster.client() as kv:
            kv.put_many({f"{name}/{number}": "v" for name in "abc" for number in range(400)})
        (upgraded,) = cluster.groups[2]
        upgraded.terminate()
        upgraded.start()
        cluster.wait_serving()
        assert cluster.kv("ls").out == b"a/\nb/\nc/\n"
        assert wait_until(lambda: json.loads(cluster.kv("where", "alice", "-o", "json").out)["leader"])
        old = "runs a release before 0.5.0, which keeps no events"
        partial = f"PARTIAL: group 1 {old}\nPARTIAL: the controller group {old}\n".encode()
        ran = wait_until(lambda: (ran := cluster.ctl("events")).out.endswith(partial) and ran)
        assert ran.code == 5 and b"2/0 became the leader of group 2" in ran.out
        top = Screen("raftkv", "top", RAFTKV_CONTROLLERS=cluster.addresses)
        top.wait_for(lambda lines: any("2/0 has restarted" in line for line in lines))
        top.child.send("q")
        assert top.wait_for_end() == 0
