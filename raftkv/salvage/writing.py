"""Writes a salvaged backup into a directory of its own. After a failure, nothing of it remains there.

A directory with other backups is refused: the salvage would become the one that `restore` picks, although it may be
partial, and older than they are.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from raftkv.backup.directory import READING_LOCK, WRITING_LOCK, Advance, Directory
from raftkv.backup.errors import BackupError
from raftkv.backup.manifest import FILES
from raftkv.salvage.findings import Findings


def check_outside(path: Path, sources: Sequence[Path], advice: str) -> None:
    """Raise BackupError if writing to `path` would modify a data directory."""
    for source in sources:
        if Path(os.path.realpath(path)).is_relative_to(source.resolve()):  # `resolve` fails at a loop of links
            raise BackupError(f"{path} is inside data directory {source}, which must not change: {advice}")


def check_target(path: Path) -> None:
    """Raise BackupError or OSError unless `path` can be created, or is a writable directory without backups."""
    if Directory(path).manifests():
        raise BackupError(f"{path} already has a backup: choose a new directory")
    if not os.access(existing := nearest_existing(path), os.W_OK | os.X_OK):
        raise BackupError(f"{existing} is not writable: choose another directory")


def nearest_existing(path: Path) -> Path:
    return next(each for each in (path, *path.absolute().parents) if each.exists())


async def write(findings: Findings, path: Path, advance: Advance) -> Path:
    """Write the backup, and return the path of its manifest. Raise BackupError and OSError."""
    directory = Directory(path)
    stores = [path / FILES / group.store for group in findings.manifest.groups]
    paths = (*stores, path / FILES, path / WRITING_LOCK, path / READING_LOCK, path, *path.parents)
    made = [each for each in paths if not os.path.lexists(each)]  # noqa: ASYNC240
    try:
        with directory.writing():
            try:
                check_target(path)
                await directory.fetch(findings, advance)
                return directory.complete(findings.manifest)
            except BaseException:
                with suppress(BackupError, OSError):
                    directory.prune(None)
                raise
    except BaseException:
        for each in made:
            with suppress(OSError):
                each.rmdir() if each.is_dir() else each.unlink()
        raise
