"""Merges the pages of all shards into one stream in key order.

It holds one page of each shard, and fetches the next one when that is used up. So memory is bounded by the number of
shards, not of keys. It knows nothing of servers: pages come from a function.
"""

from __future__ import annotations

import heapq
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import NamedTuple

from raftkv.client.tasks import gather_ordered
from raftkv.client.values import Value

Pair = tuple[bytes, Value]

PAGE_PAIRS_MAX = 512
PAGE_BYTES_MIN = 16 * 1024
PAGE_BYTES_MAX = 1024 * 1024
HELD_BYTES_MAX = 8 * 1024 * 1024
"""How many bytes the pages of all shards may hold together. They may hold more if a single pair is larger than its
page's share, or if there are so many shards that the share is below `PAGE_BYTES_MIN`."""

FIRST_PAGES_AT_ONCE = 16
"""How many requests for first pages are in flight at the same time."""


class Page(NamedTuple):
    """Some pairs of a shard, keys ascending. There may be more after `last_key`, which is None at the end.

    A page may be empty although more pairs follow: for one page a server passes over a limited number of expired keys.
    """

    pairs: list[Pair]
    last_key: bytes | None


FetchPage = Callable[[int, bytes | None, int, int], Awaitable[Page]]
"""Fetches one page: fetch(shard, after_key or None, pairs_max, bytes_max)."""
FetchFirst = Callable[[bytes | None, int], Awaitable[dict[int, Page]]]
"""Fetches first pages of several shards at once: fetch_first(after_key or None, pairs_max). It may leave shards out."""


class _Cursor:
    """How far the merge has come in one shard: the page that it holds, and its position in that."""

    __slots__ = ("last_key", "pairs", "position", "shard")

    def __init__(self, shard: int, page: Page) -> None:
        self.shard = shard
        self.pairs, self.last_key = page
        self.position = 0


async def merged(
    fetch: FetchPage,
    shards: Sequence[int],
    limit: int | None = None,
    after: bytes | None = None,
    fetch_first: FetchFirst | None = None,
) -> AsyncIterator[Pair]:
    """Yield the shards' pairs in key order: at most `limit`, after the key `after`. No key is in two shards."""
    if limit == 0 or not shards:
        return
    pairs_max = PAGE_PAIRS_MAX if limit is None else min(PAGE_PAIRS_MAX, limit)
    bytes_max = max(PAGE_BYTES_MIN, min(PAGE_BYTES_MAX, HELD_BYTES_MAX // len(shards)))

    async def next_page(shard: int, last_key: bytes | None) -> Page:
        """Return the next page that has any pairs, or the last one."""
        while True:
            page = await fetch(shard, last_key, pairs_max, bytes_max)
            if page.pairs or page.last_key is None:
                return page
            last_key = page.last_key

    known = {} if fetch_first is None else await fetch_first(after, pairs_max)

    async def first(shard: int) -> _Cursor:
        page = known.pop(shard, None)
        if page is None or (not page.pairs and page.last_key is not None):
            page = await next_page(shard, after if page is None else page.last_key)
        return _Cursor(shard, page)

    cursors = await gather_ordered((first(shard) for shard in shards), FIRST_PAGES_AT_ONCE)
    heap = [(cursor.pairs[0][0], cursor.shard, cursor) for cursor in cursors if cursor.pairs]
    del cursors
    heapq.heapify(heap)
    left = limit if limit is not None else -1
    while heap:
        _, shard, cursor = heap[0]
        pair = cursor.pairs[cursor.position]
        yield pair
        left -= 1
        if left == 0:
            return
        cursor.position += 1
        if cursor.position == len(cursor.pairs) and cursor.last_key is not None:
            cursor.pairs, cursor.last_key = await next_page(shard, cursor.last_key)
            cursor.position = 0
        if cursor.position < len(cursor.pairs):
            heapq.heapreplace(heap, (cursor.pairs[cursor.position][0], shard, cursor))
        else:
            heapq.heappop(heap)
