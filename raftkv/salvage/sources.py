"""Finds the data directories to salvage, and keeps daemons out of them. This module must never write."""

from __future__ import annotations

import fcntl
import os
import stat
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from raftkv.backup.errors import BackupError
from raftkv.storage.disk import Disk

DEPTH_MAX = 4
"""How many levels below a given directory data directories are found."""
_OWN_NAMES = {"identity", "wal", "engine"}
"""A damaged data directory may have lost any of these. CURRENT and LOCK alone prove nothing: RocksDB has them too."""


class Source(NamedTuple):
    """A data directory. `modified_ms` is the Unix time of the last write to its log."""

    disk: Disk
    path: str
    modified_ms: int = 0


def find(paths: Sequence[Path]) -> list[Path]:
    """Return the data directories that `paths` are or contain, once each. Raise BackupError and OSError."""
    found: dict[tuple[int, int], Path] = {}
    for path in paths:
        below = list(_walk(path, DEPTH_MAX))
        if not below:
            names = os.listdir(path)  # noqa: PTH208
            what = "is not a data directory and contains none" if names else "is empty"
            if _is_node(path):
                raise BackupError(f"{path} belongs to a node without replicas: specify other nodes' data directories")
            is_backup = "reading.lock" in names
            advice = "restore a backup with `raftkv-ctl restore`" if is_backup else "specify a daemon's --data-dir"
            raise BackupError(f"{path} {what}: {advice}")
        for directory in below:
            status = directory.stat()
            found.setdefault((status.st_dev, status.st_ino), directory)
    return list(found.values())


def _is_node(path: Path) -> bool:
    return (path / "node").is_file() and (path / "LOCK").exists()


def is_on_node(directory: Path) -> bool:
    """Whether this replica's directory is inside a node's data directory."""
    return _is_node(directory.absolute().parent)


def _walk(path: Path, depth: int) -> Iterator[Path]:
    """Raise OSError at a directory that can't be listed, or a dangling link: it might have been the best survivor."""
    names = set(os.listdir(path))  # noqa: PTH208
    if names & _OWN_NAMES and len(names & {*_OWN_NAMES, "CURRENT", "LOCK"}) > 1:
        yield path
    elif depth:
        for name in sorted(names - {"lost+found"}):
            if not name.startswith(".") and stat.S_ISDIR((path / name).stat().st_mode):
                yield from _walk(path / name, depth - 1)


@contextmanager
def locked(disk: Disk, directories: Sequence[Path]) -> Iterator[list[Source]]:
    """Keep daemons from starting in `directories` during the block. Raise BackupError if one is running there."""
    with ExitStack() as stack:
        for directory in directories:
            for path in (directory / "LOCK", directory):  # as in `OsDisk.lock`
                with suppress(FileNotFoundError):
                    descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
                    stack.callback(os.close, descriptor)
                    if _is_held(descriptor):
                        raise _in_use(directory)
        yield [Source(disk, str(directory), _modified_ms(directory)) for directory in directories]


def _in_use(directory: Path) -> BackupError:
    advice = "stop its daemon, or specify"
    if is_on_node(directory):
        advice = f"stop its node, or stop this daemon with the file {directory.absolute()}.down and specify"
    return BackupError(f"data directory {directory} is in use: {advice} only the directories of stopped daemons")


def _is_held(descriptor: int) -> bool:
    try:
        fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError as error:  # on a file system without locks, no daemon could have started
        return isinstance(error, BlockingIOError)
    return False


def _modified_ms(directory: Path) -> int:
    segments = list(directory.glob("wal/*.wal"))
    return max(0, *(path.lstat().st_mtime_ns // 1_000_000 for path in segments or [directory]))
