"""What the commands tell the operator of a cluster below cluster version 5, on real daemons."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftkv import SyncRaftKV
from raftkv.cli.tools.local import state as local_state
from raftkv.daemons.replica.floor import OBSTACLE_RETRY_S
from raftkv.protocol.transport.channel import CONNECT_TIMEOUT_S
from tests.cli.clusters import LocalCluster, Ran, clean_environment, run
from tests.compatibility.old_release import old_command, old_environment
from tests.ports import free_base_port
from tests.waiting import HANG_S, wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.release]


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[LocalCluster]:
    made = LocalCluster(tmp_path / "cluster", ())
    yield made
    made.down("--wipe")


def run_old(release: str, cluster: LocalCluster, *arguments: str | bytes) -> str:
    environment = clean_environment(**old_environment(release), RAFTKV_CONTROLLERS=cluster.controllers)
    return subprocess.check_output(old_command(*arguments), env=environment, text=True, timeout=HANG_S)


def old_up(release: str, cluster: LocalCluster, *options: str) -> None:
    shown = run_old(release, cluster, "local", "up", "--data-dir", str(cluster.data_dir), *options)
    cluster.controllers = shown.split()[-1]


def restart_with_this_release(cluster: LocalCluster, name: str) -> tuple[str, Ran]:
    """Return the address of the daemon, and the result of the `local up` that has restarted it."""
    (process,) = (each for each in local_state.load(cluster.data_dir).processes if each.name == name)
    cluster.kill({"pid": process.pid})
    wait_until(lambda: not local_state.is_running(cluster.data_dir, process))
    return process.addr, run("raftkv", "local", "up", "--data-dir", str(cluster.data_dir))


def assert_unhealthy(cluster: LocalCluster, address: str, advice: str) -> str:
    """Both `health` and `status` must give the daemon's advice. Return the output of `status`."""
    wait_until(lambda: (ran := run("raftkv", "health", "--listen", address)).code == 5 and advice in ran.err)
    status = cluster.ctl("status")
    lines = status.out.decode().splitlines()
    assert status.code == 5 and any(f"the replica at {address}: " in line and advice in line for line in lines), status
    return status.out.decode()


def test_the_operator_is_guided_from_a_running_cluster_of_a_refused_release(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    old_up("0.5.0", cluster, "--groups=1", "--replicas=3", f"--base-port={free_base_port()}")
    first, _, _ = cluster.controllers.split(",")
    too_old = "runs release 0.5.0, which is too old; upgrade that cluster to 0.6.0"
    for ran in (cluster.ctl("status"), run("raftkv", "health", "--listen", first)):
        assert ran.code and too_old in ran.err, ran
    listed = run("raftkv", "local", "status", "--data-dir", str(cluster.data_dir))
    assert listed.code == 1 and "too old; stop the cluster with `raftkv local down" in listed.err, listed

    address, up = restart_with_this_release(cluster, "controller-0")
    assert up.code == 1 and "too old; stop the cluster with `raftkv local down" in up.err, up
    status = assert_unhealthy(cluster, address, "runs release 0.5.0, which can't run beside")
    assert too_old in status and "outdated" in status and "is down" not in status and "recovery" not in status

    cluster.down()
    old_up("0.6.0", cluster)
    assert cluster.kv("put", "k", "v").code == 0
    assert b"run `raftkv-ctl upgrade` with 0.6.0 first" in cluster.ctl("status").out
    refused = cluster.ctl("backup", str(tmp_path / "backup"))
    assert refused.code == 1 and "this client requires version 5" in refused.err, refused

    address, _ = restart_with_this_release(cluster, "group-1-0")
    assert_unhealthy(cluster, address, "or roll back and run it with 0.6.0 first")
    upgraded = cluster.ctl("upgrade", "-o", "json")
    assert upgraded.code == 0 and json.loads(upgraded.out)["level"] == 5, upgraded
    cluster.wait_healthy()
    assert cluster.ctl("backup", str(tmp_path / "backup")).code == 0


def test_coordinators_wait_for_groups_that_cannot_vote(cluster: LocalCluster) -> None:
    def assert_commits() -> None:
        script = "".join(["begin\n", *(f"put {key} v\n" for key in "abcdefgh"), "commit\n"])
        ran = cluster.kv("--timeout", str(HANG_S), stdin=script.encode())
        assert ran.code == 0, ran

    def processes(role: str) -> list[local_state.LocalProcess]:
        return [each for each in local_state.load(cluster.data_dir).processes if each.role == role]

    def assert_waits() -> None:
        assert_unhealthy(cluster, processes("coordinator")[0].addr, "below cluster version 2, where coordinators of")

    def restart_coordinator() -> None:
        restart_with_this_release(cluster, processes("coordinator")[0].name)
        assert_waits()

    def signal_controllers(number: signal.Signals) -> None:
        for each in processes("controller"):
            os.kill(each.pid, number)

    old_up("0.2.0", cluster, "--groups=2", "--replicas=1", "--coordinators=1", f"--base-port={free_base_port()}")
    cluster.down()
    old_up("0.6.0", cluster)
    assert_commits()
    restart_coordinator()
    signal_controllers(signal.SIGSTOP)
    time.sleep(2 * (CONNECT_TIMEOUT_S + OBSTACLE_RETRY_S))  # a whole round of dials gets no answer
    signal_controllers(signal.SIGCONT)
    assert_waits()
    cluster.down()
    old_up("0.6.0", cluster)
    assert_commits()
    restart_coordinator()
    assert cluster.ctl("upgrade").code == 0
    cluster.wait_healthy()
    assert_commits()


def test_keys_with_the_prefix_of_the_redis_databases_survive_the_raise(cluster: LocalCluster) -> None:
    keys = [b"\xffredis-db", b"\xffredis-db1:k", b"\xffredis-dbx"]
    old_up("0.1.0", cluster, "--groups=1", "--replicas=1", f"--base-port={free_base_port()}")
    for key in keys:
        run_old("0.1.0", cluster, "kv", "put", key, "v")
    cluster.down()
    cluster.up()
    with SyncRaftKV(cluster.controllers.split(","), timeout_s=HANG_S) as kv:
        assert [key for key, _ in kv.scan(b"")] == keys
        assert [kv.get(key).value for key in keys] == [b"v"] * 3
