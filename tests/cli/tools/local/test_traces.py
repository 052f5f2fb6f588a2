"""A cluster of `raftkv local` whose state file is of no use: what is said, what is stopped, and how it goes on."""

from __future__ import annotations

import re
import shlex
from pathlib import Path

import pytest

from raftkv.cli.exit_codes import LocalFailure
from raftkv.cli.tools.local import cluster as local_cluster
from raftkv.cli.tools.local.state import load, new_state
from raftkv.cli.tools.local.traces import Shape, find_processes, shape_of
from tests.cli.clusters import LocalCluster, local_up, run
from tests.cli.tools.local.leftovers import leave_log, sleeper
from tests.ports import free_base_port

SMALL = ("--groups", "1", "--replicas", "1", "--coordinators", "0")


def test_processes_are_found_by_their_logs_and_command_lines(tmp_path: Path) -> None:
    state = new_state(2, 3, 10, 20_000, coordinators=1)
    for process in state.processes:
        leave_log(tmp_path, process)
    (tmp_path / "logs" / "mine.log").touch()
    assert sorted(find_processes(tmp_path), key=str) == sorted(state.processes, key=str)
    assert shape_of(state.processes) == Shape(2, 3, 1, 20_000)

    ours = sleeper("raftkv", "controller", "--data-dir", str(tmp_path / "controller-0"))
    others = [
        sleeper("raftkv", "controller", "--data-dir", str(tmp_path / "controller-7")),  # `up` keeps its log elsewhere
        sleeper("tail", "--data-dir", str(tmp_path / "controller-1")),
        sleeper("raftkv", "local", "status", "--data-dir", str(tmp_path)),
    ]
    try:
        assert [process.pid for process in find_processes(tmp_path) if process.pid] == [ours.pid]
    finally:
        for child in (ours, *others):
            child.kill()
            child.wait()


def test_a_file_of_another_release_is_left_to_that(tmp_path: Path) -> None:
    (tmp_path / "cluster.json").write_text('{"format": 99}')
    with pytest.raises(LocalFailure, match=r"cluster.json is not .* in this release; use the release that wrote it$"):
        local_cluster.status(tmp_path)


def test_a_file_where_no_cluster_was_is_to_be_removed(tmp_path: Path) -> None:
    (tmp_path / "cluster.json").touch()
    with pytest.raises(LocalFailure, match=r"it is empty; remove the file, and `.*` starts a new cluster$"):
        local_cluster.status(tmp_path)


@pytest.mark.release
@pytest.mark.parametrize("is_there", [True, False])
def test_a_cluster_without_its_state_can_be_stopped_and_goes_on(tmp_path: Path, is_there: bool) -> None:
    base_port = free_base_port()  # not that which a new cluster would have there
    cluster = LocalCluster(tmp_path / "a cluster", (*SMALL, "--base-port", str(base_port)))
    state_file = cluster.data_dir / "cluster.json"
    try:
        cluster.up()
        assert cluster.kv("put", "k", "v").code == 0
        before = load(cluster.data_dir)
        assert before is not None
        state_file.write_bytes(b"")
        status = run("raftkv", "local", "status", "--data-dir", str(cluster.data_dir))
        assert (status.code, status.out, status.err.count("\n")) == (1, b"", 1)
        assert f"it is empty; stop the cluster with `raftkv local down --data-dir '{cluster.data_dir}'`, " in status.err
        (command,) = re.findall("remove the file, and `(.*)` restarts the cluster with its data", status.err)
        if not is_there:
            state_file.unlink()
            again = run(*shlex.split(command))
            assert (again.code, again.err.count("\n")) == (
                1,
                1,
            ) and "cluster.json is missing, but its cluster is running" in again.err
            assert not state_file.exists()
        stopped = cluster.down()
        assert stopped.code == 0 and "stopped 4 processes" in stopped.err
        assert (command in stopped.err) == is_there
        assert not any(process.pid for process in find_processes(cluster.data_dir))
        state_file.unlink(missing_ok=True)
        again = run(*shlex.split(command))
        assert again.code == 0, again.err
        after = load(cluster.data_dir)
        assert after is not None
        for process in before.processes + after.processes:
            process.pid = None
        assert after == before
        assert cluster.kv("get", "k").out == b"v\n"
        state_file.write_bytes(b"{")
    finally:
        wiped = cluster.down("--wipe")
    assert wiped.code == 0 and not cluster.data_dir.exists()


@pytest.mark.release
def test_nobody_else_can_read_the_data(tmp_path: Path) -> None:
    """That of earlier releases neither."""
    with local_up(tmp_path / "new" / "cluster", *SMALL) as cluster:
        folders = [path for path in (cluster.data_dir, *cluster.data_dir.iterdir()) if path.is_dir()]
        assert len(folders) == 6
        assert {path.stat().st_mode & 0o777 for path in folders} == {0o700}
        for path in folders:
            path.chmod(0o755)
        cluster.up()
        assert {path.stat().st_mode & 0o777 for path in folders[1:]} == {0o700}
