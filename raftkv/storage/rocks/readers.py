"""The threads that fetch RocksDB's blocks from the disk, so that the event loop finds them cached.

A multi-get releases the GIL, and fills the block cache. No call seeks without the GIL, so the blocks of a scan are
located in the tables' indexes, and read into the page cache. A thread's errors are ignored, because the read on
the loop reports them.
"""

from __future__ import annotations

import os
import sys
from bisect import bisect_left
from collections.abc import Callable, Sequence
from functools import partial
from itertools import accumulate
from math import ceil
from operator import attrgetter
from pathlib import Path
from typing import Any, Final, NamedTuple, final

from rocksdict import Rdict

from raftkv.storage.disk import Worker
from raftkv.storage.engine import ScanHint
from raftkv.storage.rocks.index import BlockIndex
from raftkv.storage.rocks.table import TableReader

BLOCK_BYTES: Final = 4096
"""The least size of a block before compression."""
ADVICE_BYTES: Final = 128 << 10
"""Linux shortens a request for read-ahead to the device's limit, which is at least this by default."""
AHEAD_BYTES_MAX: Final = 128 << 20
"""The most that one call reads ahead. With large values, the first blocks of many shards could be far more."""
MARGIN: Final = 1.25
"""So much more than the estimate is read."""

Values = list[bytes | None]

_FIRST_KEY: Final = attrgetter("first_key")
_LAST_KEY: Final = attrgetter("last_key")


@final
class _Table:
    """A table, as `live_files` describes it. Its index stays in memory once a scan has needed it."""

    def __init__(self, directory: str, file: dict[str, Any]) -> None:
        self.path: str = directory + file["name"]
        self.first_key: bytes = file["start_key"]
        self.last_key: bytes = file["end_key"]
        self._size_bytes: int = file["size"]
        self.rows: int = file["num_entries"]
        self._index: BlockIndex | None = None

    def index(self) -> BlockIndex:
        if self._index is None:
            self._index = TableReader(Path(self.path), self._size_bytes).index(verifies=False)
        return self._index

    def blocks_for(self, scan: ScanHint, blocks: int) -> float:
        """Estimate how many of its `blocks` the scan would read if this table had all its rows."""
        return min(scan.rows_max * blocks / self.rows, scan.bytes_max / max(BLOCK_BYTES, self._size_bytes // blocks))


class _Extent(NamedTuple):
    """The offsets of consecutive blocks in a table."""

    path: str
    start: int
    end: int


class Readers:
    """The reading threads of one database. The caller bounds their number: each call takes an idle or a new one."""

    def __init__(self, db: Rdict, directory: str) -> None:
        self._db = db
        self._directory = directory
        self._workers: list[Worker] = []
        self._idle: list[Worker] = []
        self._tables: dict[str, _Table] = {}
        self.runs: list[list[_Table]] = []
        """Sorted lists of tables that don't overlap, largest first: each table of level 0, and each further level."""
        self._tables_bytes: int | None = 0

    def fetch(self, keys: list[bytes], scans: Sequence[ScanHint], done: Callable[[Values | None], None]) -> None:
        """Call `done` with the values that the keys had at some time since this call, or None after an error."""
        if not self._idle:
            self._workers.append(Worker("rocksdb-read"))
            self._idle.append(self._workers[-1])
        worker = self._idle.pop()
        worker.submit(self._read, (keys, scans), partial(self._finish, worker, done))

    def _finish(self, worker: Worker, done: Callable[[Values | None], None], values: Values | None, _: object) -> None:
        self._idle.append(worker)
        done(values)

    def close(self) -> None:
        """Wait for the reads in flight. The database must not be closed before."""
        for worker in self._workers:
            worker.close()

    # ---- in the threads

    def _read(self, keys: Any, scans: Sequence[ScanHint]) -> Any:
        if scans:
            runs = self._current_runs()
            extents: list[_Extent] = []
            for scan in scans:
                _locate(runs, scan, extents)
            totals = list(accumulate([extent.end - extent.start for extent in extents]))
            _read_ahead(extents[: bisect_left(totals, AHEAD_BYTES_MAX)])
        return self._db.get(keys) if keys else []

    def _current_runs(self) -> list[list[_Table]]:
        tables_bytes = self._db.property_int_value("rocksdb.live-sst-files-size")
        if tables_bytes != self._tables_bytes:
            tables: dict[str, _Table] = {}
            runs: dict[int | str, list[_Table]] = {}
            for file in sorted(self._db.live_files(), key=lambda file: file["start_key"]):
                table = tables[file["name"]] = self._tables.get(file["name"]) or _Table(self._directory, file)
                runs.setdefault(file["level"] or file["name"], []).append(table)
            self.runs = sorted(runs.values(), key=lambda run: -sum([table.rows for table in run]))
            self._tables, self._tables_bytes = tables, tables_bytes
        return self.runs


def _locate(runs: list[list[_Table]], scan: ScanHint, extents: list[_Extent]) -> None:
    """Add a scan's blocks. Once a run has enough rows by itself, the others are read only as far as that one."""
    left = MARGIN
    for start, end in scan.ranges:
        found = 0.0
        for run in runs:
            share, start, end = _locate_in_run(run, scan, start, end, left, extents)
            found = max(found, share)  # not the sum, because the runs may have versions of the same rows
        left -= found
        if left <= 0:
            return


def _locate_in_run(
    run: list[_Table], scan: ScanHint, start: bytes, end: bytes, share_max: float, extents: list[_Extent]
) -> tuple[float, bytes, bytes]:
    """Add the blocks for up to `share_max` of the scan's rows. Return their share, and the range that they cover."""
    tables = run[bisect_left(run, start, key=_LAST_KEY) : bisect_left(run, end, key=_FIRST_KEY)]
    share = 0.0
    for table in tables[::-1] if scan.is_reverse else tables:
        index = table.index()
        count = len(index)
        if not count:  # the table has only range deletes
            continue
        blocks = table.blocks_for(scan, count)
        further = ceil((share_max - share) * blocks)
        if scan.is_reverse:
            last = index.find(end, 0, count - 1)
            first = index.find(start, max(0, last - further), last)
        else:
            first = index.find(start, 0, count - 1)
            last = index.find(end, first, min(first + further, count - 1))
        extents.append(_Extent(table.path, index.handle(first).offset, index.handle(last).end))
        share += (last - first) / blocks
        if share >= share_max:
            if not scan.is_reverse:
                return share, start, min(end, index.last_key(last))
            return share, max(start, index.last_key(first - 1)) if first else start, end
    return share, start, end


def _read_ahead(extents: list[_Extent]) -> None:
    """Start all reads, and then wait for each."""
    files: dict[str, int] = {}
    try:
        for extent in extents:
            if extent.path not in files:
                files[extent.path] = os.open(extent.path, os.O_RDONLY)
            for offset in range(extent.start, extent.end, ADVICE_BYTES):
                _start_read(files[extent.path], offset, min(ADVICE_BYTES, extent.end - offset))
        for extent in extents:
            os.pread(files[extent.path], 1, extent.end - 1)
    finally:
        for file in files.values():
            os.close(file)


def _start_read(file: int, offset: int, size_bytes: int) -> None:
    if sys.platform == "linux":
        os.posix_fadvise(file, offset, size_bytes, os.POSIX_FADV_WILLNEED)
    else:
        os.pread(file, size_bytes, offset)
