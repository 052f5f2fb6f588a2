"""Adds backups of made-up files to a local directory."""

from __future__ import annotations

import asyncio
import errno
import itertools
import zlib
from collections.abc import AsyncIterator
from typing import Any

from raftkv.backup.directory import Directory
from raftkv.backup.manifest import GroupFiles, Manifest
from raftkv.storage.checkpoint import Part

WRITE_BARRIERS = itertools.count(1)


class Files:
    """Stands for a `Fetcher` of one group with these files. It fails in the middle of the one that is `failing`."""

    def __init__(self, *names: str, failing: str = "") -> None:
        self.sent: list[str] = []
        self._failing = failing
        parts = tuple(Part(name, 700 * len(name), zlib.crc32(name.encode() * 700)) for name in names)
        self.manifest = Manifest(
            "c" * 32,
            1,
            next(WRITE_BARRIERS),
            1_000,
            1_800_000_000_000,
            (1,),
            (GroupFiles("shardkv", 1, 0, "5" * 32, parts),),
        )

    async def chunks(self, path: str) -> AsyncIterator[bytes]:
        name = self.manifest.files[path].name
        yield name.encode() * 300
        if name == self._failing:
            raise OSError(errno.ENOSPC, "No space left on device")
        yield name.encode() * 400
        self.sent.append(name)


def unseen(_: int) -> None: ...


def add(directory: Directory, files: Any) -> list[str]:
    with directory.writing():
        asyncio.run(directory.fetch(files, unseen))
        directory.complete(files.manifest)
    return list(files.sent)


def names(directory: Directory) -> list[str]:
    return sorted(path.name.rpartition("-")[2] for path in directory.path.glob("files/*/*"))
