"""Compaction hints: tracks the RocksDB key ranges in which large rows, or runs of rows, were deleted.

RocksDB counts deletions, not their bytes, so deleting a few megabyte-sized values never triggers a compaction. This
module records their sizes. The record is only a hint, and never affects data. After a restart, only the
runs are found again.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from typing import NamedTuple

from raftkv.storage.engine import Range, Waste

ROW_BYTES_MIN = 512
"""Smaller rows are noted only as a `Run`. They take much space only in numbers, and RocksDB counts tombstones."""
MEMORY_BYTES_MAX = 8 << 20
"""Beyond this the oldest half of the notes is dropped."""
NOTE_OVERHEAD_BYTES = 100
FREED_SHARE_MIN = 0.2
"""A range is compacted if that frees at least this share of the tables that it rewrites."""
SHORT_FREED_SHARE_MIN = 0.02
"""The same while the disk `is_short` of space."""
ROOM_FACTOR = 1.5
"""How much more free space a compaction needs than it is expected to write. The log must still be able to grow."""
LOG_ROOM_BYTES = 32 << 20
"""No compaction writes more than all live rows, so it needs only this much more than those."""


class Table(NamedTuple):
    """A table file of RocksDB, with its first and its last key."""

    first: bytes
    last: bytes
    size_bytes: int
    level: int = 0


def is_short(free_bytes: int, tables_bytes: int) -> bool:
    """Whether the disk is so full that a node refuses writes, or soon will (`daemons/shardkv/disk_reserve.py`)."""
    return free_bytes < 1.25 * min(tables_bytes + (256 << 20), 2176 << 20)


def room_for_dead(tables: Sequence[Table], dead: Sequence[Range], compacted: Range) -> int:
    """Return the free space for compacting one of the `dead` ranges. Tables inside those are dropped unread."""
    kept = [table for table in tables if not any(start <= table.first and table.last < end for start, end in dead)]
    start, end = compacted
    base_level = _base_level(tables)
    rewritten = [table for table in kept if table.level <= base_level or (table.first < end and table.last >= start)]
    return _room_bytes(sum(table.size_bytes for table in rewritten), sum(table.size_bytes for table in kept))


def _base_level(tables: Sequence[Table]) -> int:
    """Deletions begin in level 0, which is merged as a whole into the next level that has tables."""
    return min((table.level for table in tables if table.level), default=0)


def _room_bytes(written_bytes: float, live_bytes: float) -> int:
    return int(min(ROOM_FACTOR * min(written_bytes, live_bytes), live_bytes + LOG_ROOM_BYTES))


class DeletedRows:
    """The sizes of deleted rows whose disk space may not have been freed yet."""

    def __init__(self) -> None:
        self._sizes: dict[bytes, int] = {}
        self._estimated: set[bytes] = set()
        """The keys whose sizes may be far too large. They can make a range worth compacting, but never make it fit."""
        self._memory_bytes = 0
        self.new_bytes = 0
        """The bytes of the rows that were noted since `take_ranges` last left no range waiting."""

    def note(self, key: bytes, size_bytes: int) -> None:
        if self._memory_bytes > MEMORY_BYTES_MAX:
            self._forget(list(self._sizes)[: len(self._sizes) // 2])
        if key not in self._sizes:
            self._memory_bytes += len(key) + NOTE_OVERHEAD_BYTES
        self._sizes[key] = size_bytes
        self.new_bytes += size_bytes

    def note_range(self, first: bytes, last: bytes, size_bytes: int, is_estimate: bool = False) -> None:
        for key in (first, last):
            self.note(key, size_bytes // 2)
            if is_estimate:
                self._estimated.add(key)

    def take_ranges(self, tables: Sequence[Table], free_bytes: int, compression: float = 1.0) -> Waste:
        """Return the key ranges that are worth compacting, and forget their rows. The others may add up later.

        A compaction writes the remaining rows before it deletes the old tables, so a range has to wait if that could
        fill the disk. `compression` is the size of rows in tables, relative to their own.
        """
        keys = sorted(self._sizes)
        tables_bytes = sum(table.size_bytes for table in tables)
        live_bytes = tables_bytes - compression * self._known_bytes(keys)
        share = SHORT_FREED_SHARE_MIN if is_short(free_bytes, tables_bytes) else FREED_SHARE_MIN
        base_level = _base_level(tables)
        upper_bytes = sum(table.size_bytes for table in tables if table.level <= base_level)
        ranges: list[Range] = []
        needed_bytes = 0
        for table in sorted(tables, key=lambda table: -table.size_bytes):
            start, end = bisect_left(keys, table.first), bisect_right(keys, table.last)
            rows = keys[start:end]
            freed_bytes = sum(self._sizes[key] for key in rows)
            if freed_bytes <= share * table.size_bytes:
                continue
            rewritten_bytes = sum(each.size_bytes for each in tables if each.first <= rows[-1] and each.last >= rows[0])
            if freed_bytes <= share * rewritten_bytes:
                continue
            written_bytes = upper_bytes + rewritten_bytes - compression * self._known_bytes(rows)
            room_bytes = _room_bytes(written_bytes, live_bytes)
            if room_bytes > free_bytes:
                needed_bytes = max(needed_bytes, room_bytes)
                continue
            ranges.append((rows[0], rows[-1] + b"\0"))
            self._forget(rows)
            del keys[start:end]
        if not needed_bytes:
            self.new_bytes = 0
        return Waste(ranges, needed_bytes)

    def _known_bytes(self, keys: Sequence[bytes]) -> int:
        return sum(self._sizes[key] for key in keys if key not in self._estimated)

    def _forget(self, keys: Sequence[bytes]) -> None:
        self._estimated.difference_update(keys)
        for key in keys:
            del self._sizes[key]
            self._memory_bytes -= len(key) + NOTE_OVERHEAD_BYTES
