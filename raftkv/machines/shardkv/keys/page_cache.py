"""The latest short pages of RANGE, so that a repeated listing needs no seek in each shard, and no merge.

Writes never touch this cache. Before each use it reads the history, and drops the pages whose prefix has changed. A
page is only stored if it depends on nothing but its rows: no expiry, no lock, and no shard that is elsewhere.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, final

from raftkv.machines.records import RangePage
from raftkv.machines.shardkv.changes.history import KEY, KIND, LEFT, POSITION, UNKNOWN
from raftkv.protocol.requests.reads import KEYS_ONLY, TYPED, Range

if TYPE_CHECKING:
    from raftkv.machines.shardkv.shards import Shards

PAIRS_MAX: Final = 256
"""Longer pages belong to exports and other scans that read each key once."""
BYTES_MAX: Final = 4 * 1024 * 1024
"""A full cache is emptied."""
PAGE_BYTES: Final = 600
PAIR_BYTES: Final = 120
"""What Python takes for a page and for a pair, besides the keys and values."""
LENGTHS_MAX: Final = 16
"""Each change is looked up once for each length of the cached prefixes."""


@final
class PageCache:
    def __init__(self, shards: Shards) -> None:
        self._shards = shards
        self._pages: dict[bytes, dict[object, RangePage]] = {}
        """By prefix, and by the rest of the request."""
        self._lengths: list[int] = []
        self._size_bytes = 0
        self._position = 0
        self._shard_changes = 0

    def find(self, request: Range) -> RangePage | None:
        """Return a page for this request that is long enough. It may be too long, and must not be changed."""
        self._catch_up()
        pages = self._pages.get(request.prefix)
        page = None if pages is None else pages.get(_shape(request))
        return page if page is not None and (page.resume is None or request.max_pairs <= page.count) else None

    def store(self, request: Range, page: RangePage) -> None:
        """Keep the page that was read after `find`, in the same state."""
        prefix, size_bytes = request.prefix, PAGE_BYTES + len(request.low) + len(request.high or b"")
        for at, key in enumerate(page.keys):
            size_bytes += PAIR_BYTES + len(key) + len(page.values[at])
        size_bytes += len(prefix) + len(page.resume or b"") + PAIR_BYTES * len(request.shards)
        if size_bytes > BYTES_MAX // 32:
            return
        is_new_length = len(prefix) not in self._lengths
        if self._size_bytes + size_bytes > BYTES_MAX or len(self._lengths) + is_new_length > LENGTHS_MAX:
            self._clear()
        if len(prefix) not in self._lengths:
            self._lengths.append(len(prefix))
        self._pages.setdefault(prefix, {})[_shape(request)] = page
        self._size_bytes += size_bytes

    def _catch_up(self) -> None:
        history, position = self._shards.history, self._position
        self._position = history.end
        is_behind = history.floor == UNKNOWN or position < max(history.floor, history.recent)
        if is_behind or self._shard_changes != self._shards.changes:
            self._shard_changes = self._shards.changes
            self._clear()
        while self._pages and position < self._position and (records := history.since(position)):
            for record in records:
                if record[KIND] >= LEFT:
                    self._clear()
                self._drop(record[KEY])
            position = records[-1][POSITION] + 1

    def _drop(self, key: bytes) -> None:
        for length in self._lengths:
            self._pages.pop(key[:length], None)

    def _clear(self) -> None:
        self._pages.clear()
        self._lengths.clear()
        self._size_bytes = 0


def _shape(request: Range) -> object:
    flags = request.flags & (KEYS_ONLY | TYPED)
    return request.low, request.high, flags, request.range_flags, request.max_bytes, tuple(request.shards)
