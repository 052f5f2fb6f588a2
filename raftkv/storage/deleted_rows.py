"""Which parts of RocksDB are worth compacting because large rows in them were deleted.

RocksDB counts deletions, not their bytes, so a few deleted values of a megabyte each never start a compaction. This
keeps their sizes. It is only a hint: it is lost at a restart, and never changes data.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from typing import NamedTuple

from raftkv.storage.engine import Range

ROW_BYTES_MIN = 512
"""Smaller rows aren't noted. They take much space only in numbers, which RocksDB notices."""
MEMORY_BYTES_MAX = 8 << 20
"""Beyond this the oldest half of the notes is dropped."""
NOTE_OVERHEAD_BYTES = 100
FREED_SHARE_MIN = 0.2
"""A range is compacted if that frees at least this share of the tables that it rewrites."""


class Table(NamedTuple):
    """A table file of RocksDB, with its first and its last key."""

    first: bytes
    last: bytes
    size_bytes: int


class DeletedRows:
    """The sizes of deleted rows whose disk space may not have been freed yet."""

    def __init__(self) -> None:
        self._sizes: dict[bytes, int] = {}
        self._memory_bytes = 0
        self.new_bytes = 0
        """The bytes of the rows that were noted since the last call of `take_ranges`."""

    def note(self, key: bytes, size_bytes: int) -> None:
        if self._memory_bytes > MEMORY_BYTES_MAX:
            self._forget(list(self._sizes)[: len(self._sizes) // 2])
        if key not in self._sizes:
            self._memory_bytes += len(key) + NOTE_OVERHEAD_BYTES
        self._sizes[key] = size_bytes
        self.new_bytes += size_bytes

    def take_ranges(self, tables: Sequence[Table]) -> list[Range]:
        """Return the key ranges that are worth compacting, and forget their rows. The others may add up later."""
        self.new_bytes = 0
        keys = sorted(self._sizes)
        ranges = []
        for table in sorted(tables, key=lambda table: -table.size_bytes):
            start, end = bisect_left(keys, table.first), bisect_right(keys, table.last)
            rows = keys[start:end]
            freed_bytes = sum(self._sizes[key] for key in rows)
            if freed_bytes <= FREED_SHARE_MIN * table.size_bytes:
                continue
            rewritten_bytes = sum(each.size_bytes for each in tables if each.first <= rows[-1] and each.last >= rows[0])
            if freed_bytes > FREED_SHARE_MIN * rewritten_bytes:
                ranges.append((rows[0], rows[-1] + b"\0"))
                self._forget(rows)
                del keys[start:end]
        return ranges

    def _forget(self, keys: Sequence[bytes]) -> None:
        for key in keys:
            del self._sizes[key]
            self._memory_bytes -= len(key) + NOTE_OVERHEAD_BYTES
