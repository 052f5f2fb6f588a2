"""`raftkv local` on a real cluster: three controllers, two groups, a coordinator."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from raftkv import __version__
from raftkv.cli.tools.local import notes as local_notes
from raftkv.cli.tools.local.state import command_line, new_state, save
from tests.cli.clusters import LocalCluster, local_up, run
from tests.cli.terminal import Terminal
from tests.waiting import HANG_S, wait_until


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with local_up(
        tmp_path_factory.mktemp("cluster"), "--groups", "2", "--replicas", "1", "--coordinators", "1"
    ) as cluster:
        yield cluster


def test_up_joins_all_groups_at_once_and_is_idempotent(cluster: LocalCluster) -> None:
    before = cluster.status()
    again = cluster.up()
    assert (again.out.decode(), again.err) == (f"raftkv-kv --controllers {','.join(before['controllers'])}\n", "")
    assert [row["pid"] for row in cluster.processes()] == [row["pid"] for row in before["processes"]]
    groups = [f"{row['gid']}:[{row['addr']}]" for row in before["processes"] if row["gid"]]
    expected = f"Config #1: {{Num:1 Shards:[1 1 1 1 1 2 2 2 2 2] Groups:map[{' '.join(groups)}]}}\n"
    assert cluster.ctl("query").out.decode() == expected
    zero = "Config #0: {Num:0 Shards:[0 0 0 0 0 0 0 0 0 0] Groups:map[]}\n"
    assert cluster.ctl("Query", "0").out.decode() == zero


def test_who_answers_must_be_the_process_that_was_started(cluster: LocalCluster, tmp_path: Path) -> None:
    """Another cluster's daemons on the same addresses are alive and serve: but they are not ours."""
    state = new_state(2, 1, 10, int(cluster.controllers.split(",")[0].split(":")[1]))
    sleepers = []
    try:
        for process in state.processes:
            words = ("-c", "import time; time.sleep(600)", str(tmp_path / process.name))
            sleepers.append(subprocess.Popen([sys.executable, *words]))
            process.pid = sleepers[-1].pid
        save(tmp_path, state)
        refused = run("raftkv", "local", "up", "--data-dir", str(tmp_path))
    finally:
        for sleeper in sleepers:
            sleeper.kill()
            sleeper.wait()
    assert (refused.code, refused.out) == (1, b"")
    assert refused.err.count("\n") == 1
    assert f"in use by process {cluster.status()['processes'][0]['pid']} of another cluster" in refused.err


def test_status_is_the_documented_object(cluster: LocalCluster) -> None:
    def settled() -> dict[str, Any] | None:
        shown = cluster.status()
        states = sorted(row["state"] for row in shown["processes"])
        return shown if states == ["follower"] * 2 + ["leader"] * 4 else None

    shown = wait_until(settled)
    assert set(shown) == {"data_dir", "controllers", "coordinators", "processes"}
    assert shown["data_dir"] == str(cluster.data_dir)
    assert ",".join(shown["controllers"]) == cluster.controllers
    (coordinator,) = cluster.processes(role="coordinator")
    assert shown["coordinators"] == [coordinator["addr"]]
    assert coordinator["state"] == "leader"
    for row in shown["processes"]:
        assert set(row) == {"role", "gid", "id", "addr", "redis", "metrics", "pid", "state"}
        assert (row["redis"], row["metrics"]) == (None, None)
        assert (row["gid"] is None) == (row["role"] != "shardkv")
        Path(f"/proc/{row['pid']}/cmdline").read_bytes()
    assert [row["state"] for row in shown["processes"] if row["role"] == "controller"].count("leader") == 1
    plain = run("raftkv", "local", "status", "--data-dir", str(cluster.data_dir))
    assert len(plain.out.splitlines()) == 1 + len(shown["processes"])


@pytest.mark.long
def test_a_dead_group_is_unavailable_and_unhealthy_until_up_starts_it_again(cluster: LocalCluster) -> None:
    cluster.wait_healthy()
    script = b"".join(b"put dead%d v\n" % n for n in range(20))
    assert cluster.kv(stdin=script).code == 0
    (victim,) = cluster.processes(role="shardkv", gid=2)
    cluster.kill(victim)
    sick = cluster.ctl("status")
    assert sick.code == 5
    assert f"UNHEALTHY: group 2: the replica at {victim['addr']} is down" in sick.out.decode()
    assert "UNHEALTHY: group 2: no leader" in sick.out.decode()
    failed = cluster.kv("--timeout", "1", "--keep-going", stdin=b"".join(b"get dead%d\n" % n for n in range(6)))
    assert failed.code == 3
    assert all(line.count("Get dead") == 1 for line in failed.err.splitlines())
    (row,) = cluster.processes(gid=2)
    assert (row["state"], row["pid"]) == ("down", None)
    others = {row["pid"] for row in cluster.processes() if row["state"] != "down"}
    again = cluster.up()
    assert "starting 1 of 6 processes" in again.err
    assert others < {row["pid"] for row in cluster.processes()}
    assert cluster.kv("scan", "dead").out.count(b"\n") == 20
    cluster.wait_healthy()


def test_a_dead_coordinator_is_unhealthy(cluster: LocalCluster) -> None:
    assert b"coordinator" in cluster.ctl("status").out
    (victim,) = cluster.processes(role="coordinator")
    cluster.kill(victim)
    sick = cluster.ctl("status")
    assert sick.code == 5
    assert f"UNHEALTHY: the coordinators: the replica at {victim['addr']} is down" in sick.out.decode()
    assert "UNHEALTHY: the coordinators: no leader" in sick.out.decode()
    assert cluster.kv("put", "without", "them").code == 0
    local_notes.save(cluster.data_dir, {"release": "99.0.0", "later": True})
    assert cluster.up().err == (
        f"this is raftkv {__version__}, and 99.0.0 last started this cluster; "
        "if a process refuses its data, go back to 99.0.0\n"
        f"starting 1 of 6 processes in {cluster.data_dir}\n"
    )
    assert local_notes.load(cluster.data_dir) == {"release": __version__, "later": True}
    cluster.wait_healthy()


@pytest.mark.long
def test_kill_9_of_everything_then_up_again(cluster: LocalCluster, tmp_path: Path) -> None:
    script = b"".join(b"put all%d v%d\n" % (n, n) for n in range(50))
    assert cluster.kv("--pipeline", "16", stdin=script).code == 0
    shell = Terminal("raftkv-kv", "--timeout", str(HANG_S), controllers=cluster.controllers, state_home=tmp_path)
    assert shell.ask("get all7") == ["v7"]
    for process in cluster.processes():
        cluster.kill(process)
    cluster.up()
    assert cluster.kv("scan", "all").out.count(b"\n") == 50
    shell.wait_for_prompt()  # it finds the cluster again by itself: until then there is a question mark
    for line, answer in (("append all7 +", "OK"), ("get all7", "v7+")):
        notices = (" is now the leader", ": no leader responds")  # the shell prints these whenever it finds out
        assert [said for said in shell.ask(line) if not said.endswith(notices)] == [answer]
    shell.send("\x04")
    assert shell.wait_for_end() == 0


@pytest.mark.long
def test_down_ends_every_process_and_up_brings_the_data_back(cluster: LocalCluster) -> None:
    cluster.kv("put", "kept", "v")
    pids = [row["pid"] for row in cluster.processes()]
    stopped = cluster.down()
    assert (stopped.code, stopped.out, stopped.err) == (0, b"", "stopped 6 processes\n")
    for pid in pids:
        assert not any(command_line(pid))  # gone, or a zombie that nobody has collected
    assert {row["state"] for row in cluster.status()["processes"]} == {"down"}
    assert cluster.down().code == 0
    cluster.up()
    assert cluster.kv("get", "kept").out == b"v\n"


def test_a_daemon_on_a_directory_or_address_in_use(cluster: LocalCluster, tmp_path: Path) -> None:
    (leader,) = cluster.processes(role="controller", id=0)
    peers = ",".join(f"{number}={address}" for number, address in enumerate(cluster.controllers.split(",")))
    common = ("raftkv", "controller", "--id", "0", "--peers", peers)
    busy_directory = run(*common, "--listen", "127.0.0.1:1", "--data-dir", str(cluster.data_dir / "controller-0"))
    busy_address = run(*common, "--listen", leader["addr"], "--data-dir", str(tmp_path / "new"))
    for ran in (busy_directory, busy_address):
        assert (ran.code, ran.out) == (1, b"")
        assert ran.err.count("\n") == 1
    assert "in use" in busy_directory.err
    assert leader["addr"] in busy_address.err
