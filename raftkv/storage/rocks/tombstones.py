"""Estimates how far a scan can go before it has skipped a given number of RocksDB's tombstones.

A deleted row stays in RocksDB until a compaction, and a scan takes about 0.3 µs to skip it. RocksDB can abort a scan
that skips too many, but rocksdict doesn't report where it stopped. So the engine keeps a sample of the deleted keys.
The sample is only a hint: it is lost on restart, and never affects data.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from typing import Final

from rocksdict import Rdict, ReadOptions

from raftkv.storage.engine import UNOBSTRUCTED, Reach

SAMPLE_STRIDE: Final = 512
"""One in this many deleted keys is sampled. They are chosen by hash, so that no order of deletions escapes."""
MEMORY_BYTES_MAX: Final = 8 << 20
"""Beyond this the oldest half of the sample is dropped. It covers 30 million deletions of short keys."""
KEY_OVERHEAD_BYTES: Final = 120
RUN_MIN: Final = 16
"""A sampled key that is followed by fewer tombstones is forgotten: a page's own limits bound the cost of short runs."""
PROBE_COST: Final = 64
"""A probe takes about as long as skipping this many tombstones."""


class Tombstones:
    """A sample of the keys that an engine has deleted, and that may not be compacted yet."""

    def __init__(self) -> None:
        self._sorted: list[bytes] = []
        self._by_age: dict[bytes, None] = {}
        self._memory_bytes = 0

    def note(self, key: bytes) -> None:
        if key in self._by_age:
            return
        if self._memory_bytes > MEMORY_BYTES_MAX:
            self._forget(list(self._by_age)[: len(self._by_age) // 2])
            self._sorted = [each for each in self._sorted if each in self._by_age]
        self._sorted.insert(bisect_left(self._sorted, key), key)
        self._by_age[key] = None
        self._memory_bytes += len(key) + KEY_OVERHEAD_BYTES

    def reach(self, db: Rdict, start: bytes, end: bytes, skips_max: int, is_reverse: bool) -> Reach:
        """See `RowSource.reach`. Each sampled key is probed, and forgotten if a compaction has cleaned up there."""
        keys = self._sorted
        at = bisect_left(keys, end) - 1 if is_reverse else bisect_right(keys, start)
        if not (0 <= at < len(keys) and start < keys[at] < end):
            return UNOBSTRUCTED
        options = ReadOptions()
        options.set_iterate_upper_bound(end)
        options.set_max_skippable_internal_keys(RUN_MIN)
        cursor = db.iter(options)
        stop: bytes | None = None
        skips = 0
        while stop is None and 0 <= at < len(keys) and start < keys[at] < end:
            key = keys[at]
            cursor.seek(key)
            try:
                cursor.status()
            except Exception:  # too many tombstones, or a damaged block, which the scan will report
                at += -1 if is_reverse else 1
                skips += SAMPLE_STRIDE
            else:
                clean = bisect_right(keys, cursor.key()) if cursor.valid() else bisect_left(keys, end)
                self._forget(keys[at:clean])
                del keys[at:clean]
                at -= is_reverse
                skips += PROBE_COST
            if skips > skips_max:
                stop = key
        del cursor  # before `options`, which holds the bytes of its upper bound
        return Reach(stop, skips)

    def _forget(self, keys: list[bytes]) -> None:
        for key in keys:
            del self._by_age[key]
            self._memory_bytes -= len(key) + KEY_OVERHEAD_BYTES
