"""`scripts/run`, which is behind `make run`: it opens this clone's cluster, whatever else is configured or lost."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest

from tests.cli.clusters import clean_environment

ROOT = Path(__file__).parents[2]

pytestmark = [pytest.mark.long, pytest.mark.cluster]


def test_it_opens_its_own_cluster_though_a_replica_is_lost(tmp_path: Path) -> None:
    settings = tmp_path / "config.toml"
    settings.write_text('controllers = ["127.0.0.1:1"]\n')
    data_dir = tmp_path / "cluster"
    environment = clean_environment(RAFTKV_CONFIG=str(settings), RAFTKV_DATA_DIR=str(data_dir))

    def run(lines: str, *arguments: str) -> subprocess.CompletedProcess[str]:
        command = [str(ROOT / "scripts/run"), *arguments]
        return subprocess.run(command, input=lines, capture_output=True, text=True, env=environment, check=False)

    try:
        first = run("put a 1\nget a\n")
        assert (first.returncode, first.stdout) == (0, "OK\n1\n"), first.stderr
        assert run("", "--stop").returncode == 0
        shutil.rmtree(data_dir / "group-1-0")
        again = run("get a\n")
        assert (again.returncode, again.stdout) == (0, "1\n"), again.stderr
        assert "replaces 1/0" in again.stderr
    finally:
        run("", "--stop")
    file = tmp_path / "file"
    file.touch()
    environment["RAFTKV_DATA_DIR"] = str(file)
    assert run("get a\n").returncode == 2
