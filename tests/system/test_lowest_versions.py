"""The lowest versions that pyproject.toml allows, in an environment of their own, carry a small cluster."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import tomllib
import urllib.request
from functools import partial
from pathlib import Path

import pytest

from tests.cli import clusters
from tests.cli.clusters import clean_environment, until_measured
from tests.waiting import HANG_S

ROOT = Path(__file__).parents[2]
SCRIPT = b"put a 1\nbegin\nappend a 2\nput b x\ncommit\nget a\nscan\n"


def lowest(requirements: list[str]) -> str:
    """Return pip constraints that pin each package to its lower bound. A package may have several requirements."""
    bounds = {found[1]: found[2] for line in requirements if (found := re.match(r"([\w.-]+)>=([\d.]+)", line))}
    unbounded = {re.split(r"[^\w.-]", line)[0] for line in requirements} - bounds.keys()
    assert not unbounded, f"no lower bound: {unbounded}"
    return "".join(f"{name}=={version}\n" for name, version in bounds.items())


@pytest.mark.release
@pytest.mark.cluster
def test_the_lowest_versions_carry_a_cluster(tmp_path: Path) -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    constraints = tmp_path / "constraints.txt"
    constraints.write_text(lowest(project["dependencies"]))
    binaries = tmp_path / "venv" / "bin"

    def run(program: str, *arguments: str, stdin: bytes = b"", cwd: Path = tmp_path, **environment: str) -> bytes:
        """What it prints."""
        environment = clean_environment(**environment)
        done = subprocess.run(
            [binaries / program, *arguments], input=stdin, capture_output=True, cwd=cwd, env=environment, check=False
        )
        assert done.returncode == 0, done.stderr.decode()
        return done.stdout

    subprocess.run([sys.executable, "-m", "venv", "--without-pip", binaries.parent], check=True)
    pip = [sys.executable, "-m", "pip", "--python", str(binaries / "python"), "--quiet", "--disable-pip-version-check"]
    interpreted = {**os.environ, "RAFTKV_COMPILE": "0"}
    subprocess.run([*pip, "install", "--constraint", str(constraints), str(ROOT)], env=interpreted, check=True)
    run("python", "-m", "tests.protocol.refused_frames", cwd=ROOT)

    where = ("--data-dir", str(tmp_path / "cluster"))
    shape = ("--groups", "1", "--replicas", "1", "--coordinators", "1", "--redis", "--metrics")
    try:
        controllers = run("raftkv", "local", "up", *where, *shape).split()[-1].decode()
        assert run("raftkv-kv", stdin=SCRIPT, RAFTKV_CONTROLLERS=controllers).splitlines()[-3:] == [
            b"12", b"a\t12", b"b\tx",
        ]  # fmt: skip
        assert b"healthy" in run("raftkv-ctl", "status", RAFTKV_CONTROLLERS=controllers)
        bench = (str(binaries / "raftkv"), "bench", "--scenario", "put", "--controllers", controllers)
        ran = until_measured(partial(clusters.run, *bench))
        assert (ran.code, bool(ran.out)) == (0, True), ran.err
        processes = json.loads(run("raftkv", "local", "status", "-o", "json", *where))["processes"]
        [shardkv] = [process for process in processes if process["gid"] == 1 and process["role"] == "shardkv"]
        with urllib.request.urlopen(f"http://{shardkv['metrics']}/metrics", timeout=HANG_S) as answer:
            assert b"raftkv_raft_is_leader 1.0" in answer.read()
    finally:
        run("raftkv", "local", "down", "--wipe", *where)

    try:
        run("raftkv", "local", "up", "--secure", *where, *shape[:-2])
        assert run("raftkv-kv", stdin=b"put a 1\nget a\n", RAFTKV_DATA_DIR=where[1]).splitlines()[-1] == b"1"
    finally:
        run("raftkv", "local", "down", "--wipe", *where)
