"""An in-memory index of the latest keys in a change list, by the entry that changed them.

A change list's rows are ordered by key, so finding the changes after some entry takes a scan of the whole list. The
last passes of a migration, one of which runs while the shard is frozen, use this index instead: their cost then depends
only on what has changed since the previous pass. It is a cache, which covers less after a restart or an eviction, and
must never affect the replicated state.
"""

from __future__ import annotations

import heapq
from bisect import bisect_right
from collections import deque
from collections.abc import Iterator
from typing import Final, NamedTuple

RUN_KEYS: Final = 1024
"""Keys are sorted in runs of this size, so that no single sort delays the event loop."""
KEY_OVERHEAD_BYTES: Final = 100


class _Run(NamedTuple):
    """Changed keys in ascending order, and for each the index of its last change, which is at most `last_index`."""

    last_index: int
    suffixes: list[bytes]
    changed_at: dict[bytes, int]
    size_bytes: int


class RecentChanges:
    """The keys of one shard that changed after entry `floor`.

    `changed_bytes` counts the keys and rows of all changes that were noted.
    """

    def __init__(self, floor: int) -> None:
        self.floor = floor
        self.changed_bytes = 0
        self.size_bytes = 0
        self._runs: deque[_Run] = deque()
        self._open: dict[bytes, int] = {}
        self._open_bytes = 0

    def note(self, suffix: bytes, row_bytes: int, index: int) -> None:
        self.changed_bytes += len(suffix) + row_bytes
        if suffix not in self._open:
            self._open_bytes += len(suffix) + KEY_OVERHEAD_BYTES
        self._open[suffix] = index
        if len(self._open) >= RUN_KEYS:
            self._runs.append(_Run(index, sorted(self._open), self._open, self._open_bytes))
            self.size_bytes += self._open_bytes
            self._open, self._open_bytes = {}, 0

    def evict(self, bytes_max: int) -> None:
        """Forget the oldest runs, until the rest take at most `bytes_max`."""
        while self.size_bytes > bytes_max:
            run = self._runs.popleft()
            self.size_bytes -= run.size_bytes
            self.floor = run.last_index

    def after(self, since: int, cursor: bytes) -> Iterator[bytes]:
        """Yield the keys above `cursor` that changed after entry `since`, ascending. Requires `since >= floor`."""
        assert since >= self.floor, (since, self.floor)
        runs = [_matching(run.suffixes, run.changed_at, since, cursor) for run in self._runs if run.last_index > since]
        previous = cursor
        for suffix in heapq.merge(*runs, _matching(sorted(self._open), self._open, since, cursor)):
            if suffix != previous:
                yield suffix
            previous = suffix


def _matching(suffixes: list[bytes], changed_at: dict[bytes, int], since: int, cursor: bytes) -> Iterator[bytes]:
    for position in range(bisect_right(suffixes, cursor), len(suffixes)):
        if changed_at[suffixes[position]] > since:
            yield suffixes[position]
