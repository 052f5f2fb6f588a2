"""Adds files to a directory, all or none, and never over another; or replaces a single file atomically.

The files are written under `.incomplete`. Renaming that to `.complete` commits them, and then they are moved into
place. After a crash, the next run discards the former or finishes the latter. The directory itself is not renamed,
because it may be a mount point.
"""

from __future__ import annotations

import fcntl
import os
import shutil
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

from raftkv.cli import interrupts
from raftkv.cli.exit_codes import LocalFailure

INCOMPLETE = ".incomplete"
COMPLETE = ".complete"
PUBLIC_SUFFIXES = (".pem", ".env")
"""Only their owner can read all other files, and the folders."""


@contextmanager
def opened(directory: Path) -> Iterator[None]:
    """Create and lock the directory, and recover from an interrupted run. Raise LocalFailure and OSError.

    A new directory is removed again if it stays empty.
    """
    is_new = not directory.exists()
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            is_new = False
            raise LocalFailure(f"another `raftkv secure` is running on {directory}; wait for it to finish") from None
        _settle(directory)
        yield
    finally:
        if is_new:
            with suppress(OSError):
                directory.rmdir()
        os.close(descriptor)


def add(directory: Path, files: Mapping[str, bytes]) -> None:
    """Add new files, by relative path, to a directory that is `opened`. Raise OSError."""
    staged = directory / INCOMPLETE
    folders = sorted({staged / parent for name in files for parent in Path(name).parents})
    try:
        for folder in folders:
            folder.mkdir(mode=0o700)
        for name, content in files.items():
            write_new(staged / name, content)
        for folder in folders:
            _sync(folder)
        if files:
            staged.rename(directory / COMPLETE)
    finally:
        with interrupts.Held():
            _settle(directory)


def replace(path: Path, content: bytes, mode: int, group: int = -1) -> bool:
    """Give a file this content atomically, and return whether it had another. Raise OSError.

    A symbolic link is followed. An existing file keeps its owner, and also its mode unless a `group` is given.
    """
    path = path.resolve()
    before = path.stat() if path.exists() else None
    differs = before is None or path.read_bytes() != content
    written = path.with_name(f".{path.name}{INCOMPLETE}") if differs else path
    if differs:
        written.unlink(missing_ok=True)
        write_new(written, content)
        if before and os.geteuid() == 0:
            os.chown(written, before.st_uid, before.st_gid)
        written.chmod(before.st_mode if before else mode)
    if group >= 0:
        os.chown(written, -1, group)
        written.chmod(mode)
    if differs:
        written.replace(path)
        _sync(path.parent)
    return differs


def write_new(path: Path, content: bytes) -> None:
    """Write a file that doesn't exist yet, durably. A private file is never readable by others, even briefly."""
    mode = 0o644 if path.suffix in PUBLIC_SUFFIXES else 0o600
    with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
        file.write(content)
        file.flush()
        os.fsync(file.fileno())


def _settle(directory: Path) -> None:
    if (directory / INCOMPLETE).exists():
        shutil.rmtree(directory / INCOMPLETE)
    if (directory / COMPLETE).exists():
        _move_entries(directory / COMPLETE, directory)


def _move_entries(source: Path, target: Path) -> None:
    """Move folders first, and certificates last: a directory that has its CA certificate has everything."""
    for entry in sorted(source.iterdir(), key=lambda path: (path.is_file(), path.suffix == ".pem")):
        place = target / entry.name
        if entry.is_dir() and place.is_dir():
            _move_entries(entry, place)
        elif os.path.lexists(place):
            raise LocalFailure(f"{place} is in the way of {entry}; move it elsewhere, and run the command again")
        else:
            entry.rename(place)
    _sync(target)
    source.rmdir()


def _sync(folder: Path) -> None:
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
