"""`RocksPin`: a frozen view of RocksDB's rows, for snapshot reads.

In rocksdict 0.3.29 the iterator of a snapshot returns later writes. A pin therefore keeps an ordinary iterator, which
all its scans share, and uses the snapshot only for lookups. The iterator retains its memtables and table files. It
can't be given bounds afterwards, so a scan skips the deleted rows next to its range, too.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from rocksdict import Rdict, RdictIter

from raftkv.storage.disk_waits import DiskWaits
from raftkv.storage.engine import UNOBSTRUCTED, Reach
from raftkv.storage.errors import EngineFailed

CHUNK_ROWS_MIN: Final = 4
CHUNK_BYTES_MAX: Final = 32 * 1024
"""A scan reads growing chunks, because another one may move the iterator between two of its rows."""
GAPS_MAX: Final = 1_024

Row = tuple[bytes, bytes]


class RocksPin:
    """A `Pin` of everything that has been written to `db`."""

    def __init__(self, db: Rdict, directory: str, waits: DiskWaits) -> None:
        self._directory = directory
        self._waits = waits
        self._snapshot = db.snapshot()
        self._cursor = db.iter()
        self._gaps: dict[tuple[bytes, bool], tuple[bytes, bytes]] = {}
        """The last range without rows that a scan found, by the scan's far bound and whether it is reverse.

        Each page of a merge seeks in every shard, and would skip the same deleted rows again.
        """
        self.is_closed = False

    def get(self, key: bytes) -> bytes | None:
        began_s = self._waits.begin()
        try:
            value: bytes = self._snapshot[key]
        except Exception as error:
            if str(error) == "key not found":  # rocksdict has no class for it
                return None
            raise EngineFailed(self._directory, str(error)) from error
        self._waits.end(began_s)
        return value

    def scan(self, start: bytes, end: bytes) -> Iterator[Row]:
        cursor, rows_max = self._cursor, CHUNK_ROWS_MIN
        gap_start, gap_end = self._gaps.get((end, False), (end, end))
        position = gap_end if gap_start <= start < gap_end else start
        while position < end:
            chunk = self._chunk(position, start, end, rows_max, False)
            if rows_max == CHUNK_ROWS_MIN:
                self._note_gap((end, False), start, next((key for key, _ in chunk), end))
            position, rows_max = min(end, cursor.key()) if cursor.valid() else end, 2 * rows_max
            yield from chunk

    def scan_back(self, start: bytes, end: bytes) -> Iterator[Row]:
        cursor, rows_max = self._cursor, CHUNK_ROWS_MIN
        gap_start, gap_end = self._gaps.get((start, True), (start, start))
        position = gap_start if gap_start < end <= gap_end else end
        while position > start:
            chunk = self._chunk(position, start, end, rows_max, True)
            if rows_max == CHUNK_ROWS_MIN:
                self._note_gap((start, True), next((key + b"\0" for key, _ in chunk), start), end)
            position, rows_max = cursor.key() + b"\0" if cursor.valid() else start, 2 * rows_max
            yield from chunk

    def _chunk(self, position: bytes, start: bytes, end: bytes, rows_max: int, is_reverse: bool) -> list[Row]:
        """Read from `position` on, and leave the iterator at the row after the chunk."""
        cursor, began_s = self._cursor, self._waits.begin()
        if is_reverse:
            seek_below(cursor, position)
        else:
            cursor.seek(position)
        self._waits.end(began_s)
        step = self._waits.timed(cursor.prev if is_reverse else cursor.next)
        chunk: list[Row] = []
        bytes_left = CHUNK_BYTES_MAX
        while len(chunk) < rows_max and bytes_left > 0 and (key := cursor.key()) is not None and start <= key < end:
            value = cursor.value()
            chunk.append((key, value))
            bytes_left -= len(key) + len(value)
            step()
        _check(cursor, self._directory)
        return chunk

    def _note_gap(self, scan: tuple[bytes, bool], start: bytes, end: bytes) -> None:
        if len(self._gaps) >= GAPS_MAX:
            self._gaps.clear()
        self._gaps[scan] = start, end

    def reach(self, start: bytes, end: bytes, skips_max: int, is_reverse: bool = False) -> Reach:
        return UNOBSTRUCTED

    def close(self) -> None:
        if not self.is_closed:
            self.is_closed = True
            del self._cursor, self._snapshot


def walk_down_to(cursor: RdictIter, first: bytes, end: bytes, directory: str) -> Iterator[Row]:
    """Yield the rows below `end` in descending order. The last one is that of key `first`, which must exist."""
    seek_below(cursor, end)
    while (key := cursor.key()) is not None:
        yield key, cursor.value()
        if key <= first:
            return
        cursor.prev()
    _check(cursor, directory)


def seek_below(cursor: RdictIter, end: bytes) -> None:
    cursor.seek_for_prev(end)
    if cursor.key() == end:
        cursor.prev()


def _check(cursor: RdictIter, directory: str) -> None:
    try:
        cursor.status()
    except Exception as error:
        raise EngineFailed(directory, str(error)) from error
