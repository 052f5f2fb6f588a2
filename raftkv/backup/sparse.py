"""Reads a backup in a bucket, and downloads only the blocks that are read. A partial restore needs few of them.

Each large table is a sparse file that at first has only its end: the filter, the index and the range deletes. RocksDB
verifies every block that it reads, so a hole fails like any damage, with the file and offset. That range is then
downloaded, and the read is repeated. So no list of what a restore reads is needed, and a hole is never a missing key.

The manifest has checksums of whole files only, and verifies those that are downloaded whole. One of these is RocksDB's
MANIFEST, which has the unique ID of each table, and a block's checksum depends on its table and offset. A table with a
block that still fails is downloaded whole, so that the manifest decides whether the object is damaged.
"""

from __future__ import annotations

import asyncio
import os
import re
import shutil
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from pathlib import Path
from typing import Any, cast

from raftkv.backup.bucket import READS_AT_ONCE, Bucket
from raftkv.backup.directory import Advance, Directory
from raftkv.backup.errors import FileDamaged
from raftkv.backup.manifest import GroupFiles, Manifest
from raftkv.backup.s3 import RANGE_BYTES
from raftkv.client.tasks import gather_ordered
from raftkv.storage.checkpoint import Part
from raftkv.storage.engine import TABLE_SUFFIX, StorageEngine
from raftkv.storage.errors import EngineFailed, EngineUnreadable
from raftkv.storage.rocks.table import TableReader

PAGE_BYTES = 16 << 10
"""The unit of downloads. A table's properties are in this many bytes at its end."""
WHOLE_BYTES = 256 << 10
"""A table of at most this size is downloaded at once."""
_TRAILER_BYTES = 5
"""A block's compression type and checksum, which its size doesn't include."""

Row = tuple[bytes, bytes]


class SparseDirectory(Directory):
    """A scratch directory for one backup. Call `prepare`, and then use `contents` during `Bucket.reading`.

    A read of the contents may block the event loop for a download, and raise BackupError. Repeating it needs none.
    """

    def __init__(self, path: Path, bucket: Bucket, manifest: Manifest) -> None:
        super().__init__(path)
        self._bucket, self._parts = bucket, manifest.files
        self._tables = {
            name: _Table(bucket, name, part, path / name)
            for name, part in self._parts.items()
            if part.name.endswith(TABLE_SUFFIX) and part.size_bytes > WHOLE_BYTES
        }

    async def prepare(self, advance: Advance) -> None:
        """Download what the engines need to open. `advance` is told the whole size of each file."""

        async def prepare(name: str, part: Part) -> None:
            if name in self._tables:
                await self._tables[name].create()
                advance(part.size_bytes)
            else:
                await self._bucket.download_file(name, part, self, advance)

        await gather_ordered((prepare(*each) for each in self._parts.items()), READS_AT_ONCE)

    def _engine(self, group: GroupFiles, directory: Path) -> StorageEngine:
        tables = [table for part in group.parts if (table := self._tables.get(group.path_of(part)))]
        repairs = _Repairs(tables)
        while True:
            try:
                return cast("StorageEngine", _Engine(super()._engine(group, directory), tables))
            except EngineUnreadable as error:
                repairs.repair(error)
                shutil.rmtree(directory)


class _Table:
    """The local copy, at `path`, of the object `name`. It is written in place, because RocksDB keeps it open."""

    def __init__(self, bucket: Bucket, name: str, part: Part, path: Path) -> None:
        self.part = part
        self.is_verified = False
        self._bucket, self._name, self._path = bucket, name, path
        self._pages: set[int] = set()

    async def create(self) -> None:
        size_bytes = self.part.size_bytes
        self._path.parent.mkdir(parents=True, exist_ok=True)
        self._path.touch()
        os.truncate(self._path, size_bytes)
        await self.fill(size_bytes - PAGE_BYTES, size_bytes)
        try:
            data_bytes = TableReader(self._path, size_bytes).data_bytes
        except LookupError:
            await self.download()
        else:
            await self.fill(data_bytes, size_bytes)

    async def fill(self, start: int, end: int) -> None:
        """Download the missing pages of a range. The longer a scan has been, the further this reads ahead."""
        size_bytes, pages_max = self.part.size_bytes, RANGE_BYTES // PAGE_BYTES
        needed = range(start // PAGE_BYTES, -(-min(end, size_bytes) // PAGE_BYTES))
        for first in (page for page in needed if page not in self._pages):
            behind = next(n for n in count() if n == 2 * pages_max or first - 1 - n not in self._pages)
            stop = min(max(needed.stop, first + behind // 2), first + pages_max)
            stop = next((page for page in range(first, stop) if page in self._pages), stop)
            offset, length = first * PAGE_BYTES, min(stop * PAGE_BYTES, size_bytes) - first * PAGE_BYTES
            content = await self._bucket.objects.read_range(self._name, offset, length)
            if content is None or len(content) != length:
                problem = "is missing" if content is None else f"has fewer than {size_bytes} bytes"
                raise FileDamaged(f"{self._bucket.url}/{self._name}", problem)
            self._write(offset, content)
            self._pages.update(range(first, stop))

    async def download(self) -> None:
        """Download the whole file. Raise FileDamaged unless it is as the manifest says."""
        offset = 0
        async for chunk in self._bucket.chunks(self._name, self.part):
            self._write(offset, chunk)
            offset += len(chunk)
        self._pages.update(range(offset // PAGE_BYTES + 1))
        self.is_verified = True

    def _write(self, offset: int, content: bytes) -> None:
        with self._path.open("r+b") as file:
            file.seek(offset)
            file.write(content)


class _Repairs:
    """The downloads that let one read succeed."""

    def __init__(self, tables: list[_Table]) -> None:
        self._tables = tables
        self._filled: set[str] = set()

    def repair(self, error: EngineFailed | EngineUnreadable) -> None:
        """Download what the read lacked, or raise the error if no download can help."""
        named = [table for table in self._tables if f"/{table.part.name}" in error.reason]
        block = re.search(r"\.sst offset (\d+) size (\d+)", error.reason)
        if named and block and error.reason not in self._filled:
            # The block may be there already: a scan reads ahead, and keeps the holes that it has read.
            self._filled.add(error.reason)
            _run_blocking(named[0].fill(int(block[1]), int(block[1]) + int(block[2]) + _TRAILER_BYTES))
        elif "Corruption" in error.reason and (suspects := [t for t in named or self._tables if not t.is_verified]):
            _run_blocking(suspects[0].download())
        else:
            raise error


class _Engine:
    """An engine whose reads download what they lack. Its other methods raise EngineFailed if they read a hole."""

    def __init__(self, engine: StorageEngine, tables: list[_Table]) -> None:
        self._engine, self._tables = engine, tables

    def __getattr__(self, name: str) -> Any:
        return getattr(self._engine, name)

    def get(self, key: bytes) -> bytes | None:
        repairs = _Repairs(self._tables)
        while True:
            try:
                return self._engine.get(key)
            except EngineFailed as error:
                repairs.repair(error)

    head = get

    def scan(self, start: bytes, end: bytes) -> Iterator[Row]:
        return self._resuming(lambda last: self._engine.scan(start if last is None else last + b"\0", end))

    def scan_back(self, start: bytes, end: bytes) -> Iterator[Row]:
        return self._resuming(lambda last: self._engine.scan_back(start, end if last is None else last))

    def skip(self, rows: Iterator[Row], start: bytes, end: bytes) -> tuple[Row | None, Iterator[Row]]:
        rows = self.scan(start, end)
        return next(rows, None), rows

    def _resuming(self, scan_after: Callable[[bytes | None], Iterator[Row]]) -> Iterator[Row]:
        repairs, last = _Repairs(self._tables), None
        while True:
            try:
                for last, value in scan_after(last):  # noqa: B020
                    yield last, value
                return
            except EngineFailed as error:
                repairs.repair(error)


def _run_blocking(work: Coroutine[Any, Any, None]) -> None:
    """Run `work` in another thread's event loop, because an engine's reads can't await."""
    with ThreadPoolExecutor(1) as thread:
        thread.submit(asyncio.run, work).result()
