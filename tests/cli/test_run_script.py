"""`scripts/run`, which is behind `make run`: it opens this clone's cluster, whatever else is configured or lost."""

from __future__ import annotations

import re
import shutil
import socket
import subprocess
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest

from raftkv.cli.tools.local.state import REDIS_PORTS_FROM, base_ports
from tests.cli.clusters import clean_environment, local_up
from tests.system.resp import Resp
from tests.waiting import wait_until

ROOT = Path(__file__).parents[2]

pytestmark = pytest.mark.cluster


def run_script(environment: dict[str, str], lines: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    command = [str(ROOT / "scripts/run"), *arguments]
    return subprocess.run(command, input=lines, capture_output=True, text=True, env=environment, check=False)


def redis_ports(stderr: str) -> list[int]:
    (line,) = (line for line in stderr.splitlines() if "Redis" in line)
    return [int(port) for port in re.findall(r" 127\.0\.0\.1:(\d+)", line)]


def test_it_creates_a_cluster_with_redis_ports_and_opens_it_though_a_replica_is_lost(tmp_path: Path) -> None:
    settings = tmp_path / "config.toml"
    settings.write_text('controllers = ["127.0.0.1:1"]\n')
    data_dir = tmp_path / "cluster"
    environment = clean_environment(RAFTKV_CONFIG=str(settings), RAFTKV_DATA_DIR=str(data_dir))
    run = partial(run_script, environment)
    try:
        taken = next(base_ports(data_dir.resolve())) + REDIS_PORTS_FROM  # the cluster's first choice
        with socket.socket() as other_program:
            with suppress(OSError):  # taken already
                other_program.bind(("127.0.0.1", taken))
                other_program.listen()
            first = run("put a 1\nget a\n")
        assert (first.returncode, first.stdout) == (0, "OK\n1\n"), first.stderr
        ports = redis_ports(first.stderr)
        assert len(ports) == 6 and taken not in ports
        with Resp(ports[-1]) as resp:
            wait_until(lambda: resp.ask("GET", "a") == b"1")
        assert run("", "--stop").returncode == 0
        shutil.rmtree(data_dir / "group-1-0")
        again = run("get a\n")
        assert (again.returncode, again.stdout) == (0, "1\n"), again.stderr
        assert "replaces 1/0" in again.stderr
        assert redis_ports(again.stderr) == ports
    finally:
        run("", "--stop")
    file = tmp_path / "file"
    file.touch()
    environment["RAFTKV_DATA_DIR"] = str(file)
    assert run("get a\n").returncode == 2


@pytest.mark.release
def test_existing_cluster_gets_no_redis_port(tmp_path: Path) -> None:
    environment = clean_environment(HOME=str(tmp_path), RAFTKV_DATA_DIR="~/cluster")
    with local_up(tmp_path / "cluster", "--groups", "1", "--replicas", "1", "--coordinators", "0") as cluster:
        for _ in ("running", "stopped"):
            ran = run_script(environment, "put a 1\n")
            assert (ran.returncode, ran.stdout) == (0, "OK\n"), ran.stderr
            assert "Redis" not in ran.stderr
            assert {process["redis"] for process in cluster.processes()} == {None}
            cluster.down()
