"""Fails each file-system call of `backup --keep` in turn. Every retained backup must still pass `restore --check`.

The commands run in this process, and a recorded backup stands in for the cluster.
"""

from __future__ import annotations

import errno
import itertools
import os
import pkgutil
import shutil
import tarfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from raftkv.backup.instant import Copy, Instant
from raftkv.backup.manifest import Manifest, decode_manifest
from raftkv.backup.requests import BackupClient
from raftkv.cli.ctl.backups import backup as backup_command
from raftkv.cli.interpreter.programs import main
from tests.system.backup_commands import KEPT

OS_CALLS = "open close stat lstat fstat listdir scandir readlink mkdir rmdir symlink unlink rename replace pwrite fsync"
CALLS = [
    *(f"os.{name}" for name in OS_CALLS.split()),
    *("io.open", "builtins.open", "fcntl.flock", "shutil.copyfile", "raftkv.storage.disk._sync_data"),
]
PINNED = {"backup-000001.json", "link.json", "renamed.json"}


@contextmanager
def failing(calls: list[str], nth: int, number: int) -> Iterator[list[str]]:
    """Fail the `nth` of these calls in the block with errno `number`. Yield a list that records the failed call."""
    counter, failed = itertools.count(), []

    def wrap(name: str, function: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any, **options: Any) -> Any:
            if next(counter) != nth:
                return function(*arguments, **options)
            failed.append(f"{name}{arguments[:1]}")
            if name == "os.close":  # close(2) releases the descriptor even if it fails
                function(*arguments)
            raise OSError(number, os.strerror(number))

        return call

    with pytest.MonkeyPatch.context() as patch:
        for name in calls:
            patch.setattr(name, wrap(name, pkgutil.resolve_name(name)))
        yield failed


class Recording:
    """One group of a stored backup, served as if by the replica with a given store ID."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        with tarfile.open(KEPT) as archive:
            files = {member.name: file.read() for member in archive if (file := archive.extractfile(member))}
        whole = decode_manifest(files["raftkv-backup"], "the recording")
        group = next(group for group in whole.groups if group.role == "shardkv")
        places = [0] * len(whole.places)
        places[whole.places.index(group.gid)] = group.gid
        self._manifest: Manifest = whole._replace(groups=(group,), places=tuple(places))
        self._patch = patch
        stream = b"".join(files[group.path_of(part)] for part in group.parts)
        patch.setattr(BackupClient, "backup", AsyncMock(side_effect=lambda _, at: [stream[at.offset :][: at.length]]))
        patch.setattr(BackupClient, "backed_up", AsyncMock())

    def back_up(self, directory: Path, store: str, *options: str) -> int:
        group = self._manifest.groups[0]._replace(store=store * 32)
        instant = Instant(self._manifest._replace(groups=(group,)), (Copy(group, "replica:1", 0, {}),), 0.0)
        self._patch.setattr(backup_command, "take", lambda *_: nullcontext(instant))
        return main("raftkv-ctl", ["--controllers", "127.0.0.1:1", "backup", str(directory), *options])


def sizes(directory: Path) -> frozenset[tuple[Path, int]]:
    return frozenset((path, path.lstat().st_size) for path in directory.rglob("*"))


@pytest.mark.release
@pytest.mark.parametrize(
    ("calls", "number"),
    [
        pytest.param(["os.listdir", "os.scandir"], errno.EACCES, id="listings", marks=pytest.mark.long),
        *(
            pytest.param(CALLS, number, id=errno.errorcode[number], marks=mark)
            for number, mark in (
                (errno.ENOENT, pytest.mark.long),
                (errno.EACCES, pytest.mark.release),
                (errno.EIO, pytest.mark.release),
            )
        ),
    ],
)
def test_no_failed_call_damages_a_backup(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str], calls: list[str], number: int
) -> None:
    monkeypatch.setenv("RAFTKV_CONFIG", "")
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.setattr(os, "fsync", lambda descriptor: None)  # for speed
    monkeypatch.setattr("raftkv.storage.disk._sync_data", lambda descriptor: None)
    cluster, start, directory = Recording(monkeypatch), tmp_path / "start", tmp_path / "backups"
    for store in "12344":  # backups 4 and 5 share their files
        assert cluster.back_up(start, store) == 0
    (start / "link.json").symlink_to("backup-000001.json")
    (start / "backup-000002.json").rename(start / "renamed.json")
    (start / "last.json").touch()
    checked = set()
    for nth in itertools.count():
        shutil.rmtree(directory, ignore_errors=True)
        shutil.copytree(start, directory, symlinks=True)
        with failing(calls, nth, number) as failed:
            code = cluster.back_up(directory, "6", "--keep", "2")
        said = capfd.readouterr().err
        retained = {path.name for path in directory.glob("*.json")} - {"last.json"}
        if code == 0:
            assert retained == {*PINNED, "backup-000005.json", "backup-000006.json"}, failed
        else:
            assert code == 1 and said.count("\n") == 1 and "Error" not in said, (failed, said)
            assert retained >= {*PINNED, "backup-000005.json"}, failed
            assert retained & {"backup-000004.json", "backup-000006.json"}, failed
        if sizes(directory) not in checked:  # most failures leave the same files as an earlier one
            checked.add(sizes(directory))
            for name in retained:
                assert main("raftkv-ctl", ["restore", str(directory / name), "--check"]) == 0, failed
            assert cluster.back_up(directory, "6", "--keep", "2") == 0, failed
        if not failed:
            break
    print(f"failed {nth} calls, which left {len(checked)} different directories")
    assert nth > 5 * len(calls), "the faults were injected"
