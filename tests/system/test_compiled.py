"""`RAFTKV_COMPILE=1 pip install .`: machine code of the same sources, which does the same."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.compiled import CAN_COMPILE
from tests.compiled import compiled as build

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.long,
    pytest.mark.timeout(1200),
    pytest.mark.skipif(
        not CAN_COMPILE, reason="there is no C compiler, or no Python.h: apt-get install gcc python3-dev"
    ),
]


@pytest.fixture(scope="module")
def compiled() -> Path:
    """A folder with the compiled package, for PYTHONPATH."""
    return build()


def raftkv(*arguments: str, packages: Path | None = None, cwd: Path | None = None) -> str:
    environment = {**os.environ, "PYTHONPATH": "" if packages is None else str(packages)}
    return subprocess.run(
        [sys.executable, "-m", "raftkv", *arguments],
        env=environment, cwd=cwd, stdout=subprocess.PIPE, text=True, check=True,
    ).stdout  # fmt: skip


@pytest.mark.release
@pytest.mark.parametrize(
    ("scenario", "seed"),
    [
        ("mix", 1),
        ("transactions", 3),
        ("resharding", 2),
        ("expiry", 4),
        ("members", 600009),
        ("everything-nodes", 1),
        ("undo", 1),
    ],
)
def test_a_seed_has_the_same_history(compiled: Path, tmp_path: Path, scenario: str, seed: int) -> None:
    """All that every daemon, client and disk did, to the last message, is in the trace."""

    def trace(packages: Path | None) -> str:
        out = raftkv(
            "sim",
            "--scenario",
            scenario,
            "--seed",
            str(seed),
            "--virtual-seconds",
            "15",
            packages=packages,
            cwd=tmp_path,
        )
        return out.splitlines()[0].rpartition("trace ")[2]

    expected = trace(None)
    assert len(expected) == 32 and trace(compiled) == expected


SHARING_A_CACHE = """
import abc, importlib, sys
from raftkv.machines.controller.machine import ShardMapMachine
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.salvage.uncertainty import UncertainMachine

print(issubclass(UncertainMachine, ShardMapMachine), issubclass(UncertainMachine, KvMachine))
for name in sys.argv[1:]:
    for each in vars(importlib.import_module(name)).values():
        if isinstance(each, type) and each.__module__ == name and abc.ABC in each.__mro__:
            print(each)
"""


def test_isinstance_does_not_depend_on_earlier_checks(compiled: Path, tmp_path: Path) -> None:
    """Compiled subclasses of ABC share one cache of its answers."""
    files = (file.relative_to(compiled) for file in compiled.glob("raftkv/**/*.so"))
    modules = [str(file).partition(".")[0].replace("/", ".") for file in files]
    assert "raftkv.storage.disk" in modules
    command, environment = [sys.executable, "-c", SHARING_A_CACHE, *modules], os.environ | {"PYTHONPATH": str(compiled)}
    assert subprocess.check_output(command, env=environment, cwd=tmp_path, text=True) == "False True\n"


@pytest.fixture
def cluster(compiled: Path, tmp_path: Path) -> Iterator[Path]:
    options = ("--data-dir", str(tmp_path / "cluster"))
    raftkv("local", "up", "--groups", "1", "--metrics", "--redis", *options, packages=compiled, cwd=tmp_path)
    try:
        yield tmp_path
        raftkv("local", "down", *options, packages=compiled, cwd=tmp_path)
        for log in (tmp_path / "cluster" / "logs").iterdir():
            assert log.read_text().rstrip().endswith("stopped"), log.read_text()
    finally:
        raftkv("local", "down", "--wipe", *options, packages=compiled, cwd=tmp_path)


def test_a_cluster_of_it_serves(cluster: Path, compiled: Path) -> None:
    """With what the simulator has not: RocksDB, metrics, the Redis gateway. And the compiled code is what runs."""
    import redis

    options = ("--data-dir", str(cluster / "cluster"), "-o", "json")
    status = json.loads(raftkv("local", "status", *options, packages=compiled, cwd=cluster))
    leader = next(p for p in status["processes"] if p["role"] == "shardkv" and p["state"] == "leader")
    assert "replica.cpython" in Path(f"/proc/{leader['pid']}/maps").read_text()
    controllers = ("--controllers", ",".join(status["controllers"]))
    assert raftkv("kv", *controllers, "put", "k", "v", packages=compiled, cwd=cluster) == "OK\n"
    host, port = leader["redis"].split(":")
    with redis.Redis(host=host, port=int(port)) as client:
        assert client.get("k") == b"v"
        assert client.set("k", "w", px=60_000) and 0 < client.pttl("k") <= 60_000
