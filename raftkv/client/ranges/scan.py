"""Range scans and counts: `Scanner` sends their requests, and selects the method by the cluster version.

From version 3, `groups.py` reads whole groups. Below it, `merged` holds one page per shard, and fetches the next page
when that one is consumed. Memory use never depends on the number of keys.
"""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterator, Sequence
from functools import lru_cache, partial
from typing import Any, NamedTuple

from raftkv.client.ranges.groups import HELD_BYTES_MAX as HELD_BYTES_MAX
from raftkv.client.ranges.groups import PAGE_BYTES_MAX as PAGE_BYTES_MAX
from raftkv.client.ranges.groups import PAGE_BYTES_MIN, RangeScan, Reply, Span, count_ranges, decode_range
from raftkv.client.ranges.groups import Pair as Pair
from raftkv.client.rpc.cluster import Cluster, ReadAt, bad_reply
from raftkv.client.rpc.routing import split_by_group
from raftkv.client.tasks import gather_ordered
from raftkv.client.values import Collection, Value, as_key, decode_value
from raftkv.machines.key_ranges import KeyRange
from raftkv.machines.shard_map import NO_GROUP
from raftkv.machines.slots import shard_of
from raftkv.protocol.errors import BadRequest
from raftkv.protocol.frames import first_fields
from raftkv.protocol.levels import RANGES_LEVEL
from raftkv.protocol.limits import KEY_BYTES_MAX, PAGES_SHARDS_MAX
from raftkv.protocol.requests.reads import COUNT_ONLY, KEYS_ONLY, REVERSE, TYPED, Range, Scan, ScanShards

PAGE_PAIRS_MAX = 512
"""The limit of one shard's page."""
FIRST_PAGES_AT_ONCE = 16
"""How many requests for first pages are in flight at the same time."""


class Page(NamedTuple):
    """Some pairs of a shard, keys ascending. There may be more after `last_key`, which is None at the end.

    A page may be empty although more pairs follow: for one page a server passes over a limited number of expired keys,
    and of collections that weren't asked for.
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
    counts_collections: bool = True,
    end: bytes | None = None,
) -> AsyncGenerator[list[Pair], None]:
    """Yield the shards' pairs in key order: at most `limit`, between `after` and `end`. No key is in two shards.

    They come in batches. A batch ends before each fetch, so an error never drops pairs that could be yielded.
    Without `counts_collections`, only strings count towards `limit`.
    """
    if limit == 0 or not shards:
        return
    pairs_max = PAGE_PAIRS_MAX if limit is None else min(PAGE_PAIRS_MAX, limit)
    bytes_max = max(PAGE_BYTES_MIN, min(PAGE_BYTES_MAX, HELD_BYTES_MAX // len(shards)))

    async def next_page(shard: int, last_key: bytes | None) -> Page:
        """Return the next page that has any pairs, or the last one."""
        wanted = pairs_max
        while True:
            page = await fetch(shard, last_key, wanted, bytes_max)
            if page.pairs or page.last_key is None:
                return page
            last_key, wanted = page.last_key, PAGE_PAIRS_MAX  # or a small limit would cost a request per collection

    known = {} if fetch_first is None else await fetch_first(after, pairs_max)

    async def first(shard: int) -> _Cursor:
        page = known.pop(shard, None)
        if page is None or (not page.pairs and page.last_key is not None):
            page = await next_page(shard, after if page is None else page.last_key)
        return _Cursor(shard, page)

    cursors = await gather_ordered((first(shard) for shard in shards), FIRST_PAGES_AT_ONCE)
    heap = [(key, cursor.shard, cursor) for cursor in cursors for key, _ in cursor.pairs[:1]]
    del cursors
    heapq.heapify(heap)
    left = limit if limit is not None else -1
    batch: list[Pair] = []
    while heap:
        key, shard, cursor = heap[0]
        if end is not None and key >= end:
            break
        _, value = pair = cursor.pairs[cursor.position]
        batch.append(pair)
        if counts_collections or type(value) is not Collection:
            left -= 1
        else:
            pairs_max = PAGE_PAIRS_MAX
        if left == 0:
            break
        cursor.position += 1
        if cursor.position == len(cursor.pairs) and cursor.last_key is not None:
            yield batch
            batch = []
            cursor.pairs, cursor.last_key = await next_page(shard, cursor.last_key)
            cursor.position = 0
        if cursor.position < len(cursor.pairs):
            next_key, _ = cursor.pairs[cursor.position]
            heapq.heapreplace(heap, (next_key, shard, cursor))
        else:
            heapq.heappop(heap)
    if batch:
        yield batch


def strings_in(batch: list[Pair], skipped: Callable[[bytes], object] | None) -> Iterator[Pair]:
    """Yield the pairs that aren't collections, and pass the keys of the others to `skipped`."""
    for pair in batch:
        key, value = pair
        if skipped is not None and type(value) is Collection:
            skipped(key)
        else:
            yield pair


class PendingReport(asyncio.Event):
    """Returned by a progress callback that runs in another thread. The scan of the shard pauses until it is set."""


class Tally:
    """The running `total` of a count or a deletion. `progress` gets each new value."""

    def __init__(self, progress: Callable[[int], object] | None) -> None:
        self.total = 0
        self._progress = progress

    async def add(self, count: int) -> None:
        self.total += count
        if count and self._progress is not None and isinstance(report := self._progress(self.total), PendingReport):
            await report.wait()


def key_range(
    prefix: bytes | str,
    start: bytes | str | None = None,
    end: bytes | str | None = None,
    after: bytes | str | None = None,
    reverse: bool = False,
) -> KeyRange:
    """Return the keys that these arguments of `RaftKV.scan` select.

    The prefix is extended by what `start` and `end` share, which may be a hash tag.
    """
    prefix = as_key(prefix, "prefix")
    after = None if after is None else as_key(after, "after")
    start = None if start is None else as_key(start, "start")
    end = None if end is None else as_key(end, "end")
    if start is not None and start.startswith(prefix):
        shared = next((at for at, (a, b) in enumerate(zip(start, end or b"", strict=False)) if a != b), 0)
        prefix = start[: max(shared, len(prefix))]
    if after is None:
        return KeyRange(prefix, start or b"", end)
    if reverse:
        return KeyRange(prefix, start or b"", after if end is None else min(after, end))
    return KeyRange(prefix, max(after + b"\0", start or b""), end)


def check_limit(limit: int | None) -> None:
    if limit is not None and not isinstance(limit, int):
        raise TypeError(f"the limit must be an int, not {type(limit).__name__}")
    if limit is not None and limit < 0:
        raise BadRequest(f"the limit must not be negative, not {limit}")


async def require_ranges(cluster: Cluster, what: str, timeout_s: float | None = None) -> None:
    """Raise BadRequest below cluster version 3. `what` names the feature, in the plural."""
    if cluster.router.level < RANGES_LEVEL:
        await cluster.require_level(cluster.call("cluster version", timeout_s=timeout_s), RANGES_LEVEL, what)


class Scanner:
    """Fetches the pages of a range of `keys`. With `keys_only` their values may be empty.

    Collections are included with `keys_only` or `is_typed`. With the latter they don't count towards a limit.
    `timeout_s` replaces the client's timeout. `on_reply` is called with each reply to a RANGE.
    """

    def __init__(
        self,
        cluster: Cluster,
        read: ReadAt,
        keys: KeyRange,
        *,
        keys_only: bool = False,
        is_typed: bool = False,
        timeout_s: float | None = None,
        on_reply: Callable[[Reply], None] | None = None,
    ) -> None:
        self._cluster = cluster
        self._read = read
        self.keys = keys
        self.prefix = keys.prefix
        self._call = partial(cluster.call, "scan", keys.prefix or None, timeout_s=timeout_s)
        self._flags = KEYS_ONLY if keys_only else TYPED if is_typed else 0
        self._on_reply = on_reply
        self.delimiters: tuple[bytes, ...] = ()
        """If set, the servers return only the first key of each name. That needs cluster version 4."""

    async def batches(self, limit: int | None, reverse: bool = False) -> AsyncGenerator[list[Pair], None]:
        """Yield the pairs of `RaftKV.scan` in batches."""
        async for batch in await self.begin(limit, reverse):
            yield batch

    async def begin(self, limit: int | None, reverse: bool = False) -> AsyncIterator[list[Pair]]:
        """Like `batches`, but the iterator needn't be closed."""
        check_limit(limit)
        if self.keys.is_empty:
            return merged(self.page, [], 0)
        spans = await self._spans()
        if reverse:
            await require_ranges(self._cluster, "reverse scans")
        if self.has_ranges:
            fetch = partial(self._range, REVERSE if reverse else 0)
            return RangeScan(fetch, spans, limit, self._flags != TYPED, bool(reverse))
        shards = await self.shards()

        async def first_pages(last: bytes | None, pairs_max: int) -> dict[int, Page]:
            return await self.first_pages(shards, last, pairs_max) if len(shards) > 1 else {}

        return merged(self.page, shards, limit, self.after, first_pages, self._flags != TYPED, self.keys.high)

    @property
    def has_ranges(self) -> bool:
        """Whether the servers know RANGE. With authentication, older ones would answer it with Denied."""
        return self._cluster.router.level >= RANGES_LEVEL

    async def level(self) -> int:
        """Return the cluster version, as of the cached shard map."""
        await self._cluster.router.shard_map(self._call())
        return self._cluster.router.level

    @property
    def after(self) -> bytes | None:
        """The lower bound for requests that read one shard, which take an exclusive one."""
        return _key_before(self.keys.low) if self.keys.low > self.prefix else None

    def within_bounds(self, page: Page) -> Page:
        """Cut one shard's page at the upper bound, which its request can't express."""
        high = self.keys.high
        if high is None:
            return page
        pairs = [(key, value) for key, value in page.pairs if key < high]
        return Page(pairs, None if page.last_key is None or page.last_key >= high else page.last_key)

    async def count(self, tally: Tally, only: set[int] | None = None) -> None:
        """Add the number of keys to `tally`: those in all shards, or `only` in these."""
        spans = await self._spans()
        if only is not None:
            spans = [span._replace(shards=sorted(only.intersection(span.shards))) for span in spans]
            spans = [span for span in spans if span.shards]
        if self.has_ranges:
            await count_ranges(partial(self._range, COUNT_ONLY), spans, tally.add)
        else:
            await self.visit(
                sorted([shard for span in spans for shard in span.shards]), lambda pairs: tally.add(len(pairs))
            )

    async def visit(self, shards: Sequence[int], visitor: Callable[[list[Pair]], Awaitable[None]]) -> None:
        """Pass each page of these shards to `visitor`, in no order."""

        async def walk(shard: int, page: Page | None) -> None:
            after = self.after
            while True:
                pairs, after = self.within_bounds(page or await self.page(shard, after, PAGE_PAIRS_MAX, PAGE_BYTES_MAX))
                if pairs:
                    await visitor(pairs)
                if after is None:
                    return
                page = None

        first = await self.first_pages(shards, self.after, PAGE_PAIRS_MAX) if len(shards) > 1 else {}
        await gather_ordered((walk(shard, first.pop(shard, None)) for shard in shards), FIRST_PAGES_AT_ONCE)

    async def _spans(self) -> list[Span]:
        return [Span(some, self.keys.low, self.keys.high) for some in await self.by_group()]

    async def _range(self, range_flags: int, span: Span, pairs_max: int, bytes_max: int) -> Reply:
        shards, low, high = span
        request = Range(
            self._flags, shards[0], self.prefix, low, high, shards, pairs_max, bytes_max, range_flags, self.delimiters
        )
        decode = partial(decode_range, prefix=self.prefix, span=span, range_flags=range_flags)
        reply = await self._read(self._call(), request, decode)
        if self._on_reply is not None:
            self._on_reply(reply)
        return reply

    async def page(self, shard: int, after: bytes | None, pairs_max: int, bytes_max: int) -> Page:
        request = Scan(self._flags, shard, self.prefix, after, pairs_max, bytes_max)
        return await self._read(self._call(), request, lambda body: _page(body, self.prefix, after))

    async def first_pages(self, shards: Sequence[int], after: bytes | None, pairs_max: int) -> dict[int, Page]:
        """Fetch the first pages of these shards, with one request for many shards of a group. Return them by shard.

        Servers leave out pages that don't fit into the reply, or for which they would have to wait.
        """
        cluster, prefix = self._cluster, self.prefix
        owners = (await cluster.router.shard_map(self._call())).owners
        split = split_by_group(shards, lambda shard: owners[shard], PAGES_SHARDS_MAX)
        requests = [some for gid, some in split if gid != NO_GROUP]
        bytes_max = min(PAGE_BYTES_MAX, HELD_BYTES_MAX // max(1, len(requests)))

        async def ask(some: list[int]) -> dict[int, Page]:
            request = ScanShards(self._flags, some[0], prefix, after, pairs_max, bytes_max, some)
            try:
                return await self._read(self._call(), request, lambda body: _pages(body, some, prefix, after))
            except BadRequest:  # release 0.1.0 doesn't know this request
                return {}

        found: dict[int, Page] = {}
        for pages in await gather_ordered((ask(some) for some in requests), FIRST_PAGES_AT_ONCE):
            found |= pages
        return found

    async def by_group(self) -> list[list[int]]:
        """Divide `shards` into requests, by their owners in the cached shard map. The lists must not be modified."""
        router = self._cluster.router
        owners = (router.cached_map or await router.shard_map(self._call())).owners
        return [[shard_of(self.prefix, len(owners))]] if has_tag(self.prefix) else _all_by_group(owners)

    async def shards(self) -> Sequence[int]:
        """Return the shards that may have keys with the prefix."""
        count = (await self._cluster.router.shard_map(self._call())).shards
        return [shard_of(self.prefix, count)] if has_tag(self.prefix) else range(count)


@lru_cache(maxsize=4)
def _all_by_group(owners: tuple[int, ...]) -> list[list[int]]:
    return [some for _, some in split_by_group(range(len(owners)), owners.__getitem__, PAGES_SHARDS_MAX)]


def _key_before(key: bytes) -> bytes:
    """Return the greatest possible key below `key`, which isn't empty: servers scan from after a key."""
    return key[:-1] if key[-1] == 0 else (key[:-1] + bytes([key[-1] - 1])).ljust(KEY_BYTES_MAX, b"\xff")


def has_tag(prefix: bytes) -> bool:
    """Whether `prefix` has a whole hash tag, like {user1}. Then all keys that begin with it are in one shard."""
    opened = prefix.find(b"{")
    return opened >= 0 and prefix.find(b"}", opened + 1) > opened + 1


def _pages(body: Any, shards: Sequence[int], prefix: bytes, after: bytes | None) -> dict[int, Page]:
    if type(body) is not list or not all(type(item) is list and len(item) > 2 for item in body):
        raise bad_reply("a scan")
    wanted = set(shards)
    if not all(type(shard) is int and shard in wanted for shard, *_ in body):
        raise bad_reply("a scan")
    return {shard: _page(page, prefix, after) for shard, *page in body}


def _page(body: Any, prefix: bytes, after: bytes | None) -> Page:
    """Decode one page of a scan. Raise an error unless its keys ascend from `after` on: the merge relies on that."""
    items, more = first_fields(body, 2)
    if type(items) is not list or type(more) not in (bool, bytes):
        raise bad_reply("a scan")
    pairs: list[Pair] = []
    for item in items:
        if type(item) is not list or len(item) < 3:
            raise bad_reply("a scan")
        key, data, version, *expiry = item
        if not expiry and type(data) is bytes and type(version) is int:  # the usual case, in half the time
            value: Value | None = tuple.__new__(Value, (data, version))
        else:
            value, _ = decode_value(item[1:], "a scan")
        if type(key) is not bytes or value is None:
            raise bad_reply("a scan")
        if not key.startswith(prefix) or (after is not None and key <= after):
            raise bad_reply("a scan")
        pairs.append((key, value))
        after = key
    if more is False:
        return Page(pairs, None)
    if more is True and pairs:
        return Page(pairs, after)
    if more is not True and (after is None or more > after):
        return Page(pairs, more)
    raise bad_reply("a scan")  # the same page again: the scan would never end
