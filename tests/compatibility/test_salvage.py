"""The data directories of earlier releases are salvaged, and those releases refuse a salvaged backup."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest

from tests.compatibility.data import unpack
from tests.compatibility.old_release import old_command, old_environment
from tests.salvage.on_disk import pairs_in, salvage, unchanged
from tests.system.cluster import Cluster, running


@pytest.mark.release
@pytest.mark.parametrize("name", ["stopped", "killed"])
def test_the_recorded_directories_of_0_1_0(name: str, tmp_path: Path) -> None:
    data, backup = tmp_path / "data", tmp_path / "backup"
    expected = unpack(name, data)
    pairs = {key.encode("latin-1"): value.encode("latin-1") for key, value, _ in expected["pairs"]}
    if name == "killed":
        pairs |= {key.encode(): b"after" for key in expected["committed"]}
        pairs |= {key.encode(): b"before" for key in expected["undecided"]}
    else:
        pairs[b"expires:soon"] = b"x"  # its time does not pass while the cluster is stopped
    for directory in data.glob("*-2"):  # a majority is enough
        shutil.rmtree(directory)
    report = salvage(data, to=backup)
    assert report["problems"] == [] and report["complete"]
    assert pairs_in(backup) == pairs


@pytest.mark.release
def test_the_directories_of_0_2_0_which_refuses_the_backup(tmp_path: Path) -> None:
    old, backup = old_environment("0.2.0"), tmp_path / "backup"
    pairs = {b"key%d" % number: b"%d" % number for number in range(40)}
    with running(Cluster(tmp_path / "data", groups=2, replicas=1, controllers=1), environment=old) as cluster:
        with cluster.client() as kv:
            for key, value in pairs.items():
                kv.put(key, value)
        cluster.groups[1][0].kill()
        assert cluster.groups[2][0].terminate() == 0
    with unchanged(cluster.folder):
        report = salvage(cluster.folder, to=backup)
    assert report["problems"] == [] and report["complete"]
    assert pairs_in(backup) == pairs
    ran = subprocess.run(
        old_command("ctl", "restore", str(backup), "--check"), env=old, capture_output=True, check=False
    )
    assert ran.returncode == 1 and b"can't read it: use that release or a later one" in ran.stderr
