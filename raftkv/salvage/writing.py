"""Writes a salvaged backup into a directory of its own. After a failure, nothing of it remains there.

A directory with other backups is refused: the salvage would become the one that `restore` picks, although it may be
partial, and older than they are.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from raftkv.backup.directory import READING_LOCK, WRITING_LOCK, Advance, Directory
from raftkv.backup.errors import BackupError
from raftkv.backup.manifest import FILES
from raftkv.salvage.findings import Findings


def check_outside(path: Path, sources: Sequence[Path]) -> None:
    """Raise BackupError if writing to `path` would modify a data directory."""
    for source in sources:
        if path.resolve().is_relative_to(source.resolve()):
            raise BackupError(f"{path} is inside data directory {source}, which must not change: choose another")


def check_target(path: Path) -> None:
    """Raise BackupError or OSError unless `path` is absent, or a directory without backups."""
    if Directory(path).manifests():
        raise BackupError(f"{path} already has a backup: choose a new directory")


async def write(findings: Findings, path: Path, advance: Advance) -> Path:
    """Write the backup, and return the path of its manifest. Raise BackupError and OSError."""
    directory = Directory(path)
    made = [each for each in (path / FILES, path / WRITING_LOCK, path / READING_LOCK, path) if not each.exists()]
    with directory.writing():
        try:
            check_target(path)
            await directory.fetch(findings, advance)
            return directory.complete(findings.manifest)
        except BaseException:
            with suppress(BackupError, OSError):
                directory.prune(None)
                for store in (path / FILES).iterdir() if path / FILES in made and (path / FILES).exists() else ():
                    store.rmdir()
            for each in made:
                with suppress(OSError):
                    each.rmdir() if each.is_dir() else each.unlink()
            raise
