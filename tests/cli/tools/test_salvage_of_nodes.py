"""Salvage finds the replicas in a node's data directory, and its advice fits nodes."""

from __future__ import annotations

import fcntl
from contextlib import closing
from pathlib import Path

import pytest

from raftkv.backup.errors import BackupError
from raftkv.salvage import sources
from raftkv.storage.disk import OsDisk


def node_with(path: Path, *replicas: str) -> list[Path]:
    for name in ("LOCK", "node", "shardkv-1-13.down"):
        (path / name).touch()
    for name in replicas:
        (path / name / "wal").mkdir(parents=True)
        (path / name / "LOCK").touch()
    return [path / name for name in replicas]


def test_replicas_and_damaged_directories_are_found(tmp_path: Path) -> None:
    replicas = node_with(tmp_path, "controller-0-1", "shardkv-1-13.damaged", "shardkv-1-21")
    assert sources.find([tmp_path]) == replicas


def test_node_without_replicas_is_named_as_such(tmp_path: Path) -> None:
    node_with(tmp_path)
    with pytest.raises(BackupError, match="belongs to a node without replicas"):
        sources.find([tmp_path])


def test_running_replica_is_refused_with_the_file_that_stops_it(tmp_path: Path) -> None:
    (replica,) = node_with(tmp_path, "shardkv-1-21")
    with (replica / "LOCK").open() as lock, closing(OsDisk()) as disk:
        fcntl.flock(lock, fcntl.LOCK_EX)
        with pytest.raises(BackupError, match=r"stop its node, .*shardkv-1-21\.down"), sources.locked(disk, [replica]):
            pass
