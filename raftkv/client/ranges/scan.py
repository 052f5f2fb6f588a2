"""Range scans and counts: `Scanner` sends their requests, for whole groups (`groups.py`) or for pages of single shards.

Memory use never depends on the number of keys.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator, Sequence
from functools import lru_cache, partial
from typing import Any, NamedTuple

from raftkv.client.ranges.groups import (
    HELD_BYTES_MAX,
    PAGE_BYTES_MAX,
    Pair,
    RangeScan,
    Reply,
    Span,
    count_ranges,
    decode_range,
)
from raftkv.client.rpc.cluster import Cluster, ReadAt, bad_reply
from raftkv.client.rpc.routing import split_by_group
from raftkv.client.tasks import gather_ordered
from raftkv.client.values import Collection, Value, as_key, decode_value
from raftkv.machines.key_ranges import KeyRange
from raftkv.machines.shard_map import NO_GROUP
from raftkv.machines.slots import shard_of
from raftkv.protocol.errors import BadRequest
from raftkv.protocol.frames import first_fields
from raftkv.protocol.limits import KEY_BYTES_MAX, PAGES_SHARDS_MAX
from raftkv.protocol.requests.reads import COUNT_ONLY, KEYS_ONLY, REVERSE, TYPED, UNPURGED, Range, Scan, ScanShards
from raftkv.protocol.runtime.meters import task_meter

FIRST_PAGES_AT_ONCE = 16
"""How many requests for first pages are in flight at the same time."""


class Page(NamedTuple):
    """Some pairs of a shard, keys ascending. There may be more after `last_key`, which is None at the end.

    A page may be empty although more pairs follow: for one page a server passes over a limited number of expired keys,
    and of collections that weren't asked for.
    """

    pairs: list[Pair]
    last_key: bytes | None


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


class Scanner:
    """Fetches the pages of a range of `keys`. With `keys_only` their values are empty.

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
        """If set, the servers return only the first key of each name."""

    async def batches(self, limit: int | None, reverse: bool = False) -> AsyncGenerator[list[Pair], None]:
        """Yield the pairs of `RaftKV.scan` in batches."""
        async for batch in await self.begin(limit, reverse):
            yield batch

    async def begin(self, limit: int | None, reverse: bool = False) -> AsyncIterator[list[Pair]]:
        """Like `batches`, but the iterator needn't be closed."""
        check_limit(limit)
        spans = [] if self.keys.is_empty else await self._spans()
        fetch = partial(self._range, REVERSE if reverse else 0)
        return RangeScan(fetch, spans, limit, self._flags != TYPED, bool(reverse))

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
        await count_ranges(partial(self._range, COUNT_ONLY), await self._spans(only), tally.add)

    async def stored(self, only: set[int]) -> AsyncIterator[list[Pair]]:
        """Return the keys of these shards in batches, without values, and with those that are UNPURGED."""
        self._flags = KEYS_ONLY | UNPURGED
        return RangeScan(partial(self._range, 0), await self._spans(only), None, True, False)

    async def _spans(self, only: set[int] | None = None) -> list[Span]:
        groups = await self.by_group()
        if only is not None:
            groups = [sorted(only.intersection(some)) for some in groups]
        return [Span(some, self.keys.low, self.keys.high) for some in groups if some]

    async def _range(self, range_flags: int, span: Span, pairs_max: int, bytes_max: int) -> Reply:
        shards, low, high = span
        request = Range(
            self._flags, shards[0], self.prefix, low, high, shards, pairs_max, bytes_max, range_flags, self.delimiters
        )
        decode = partial(decode_range, prefix=self.prefix, span=span, range_flags=range_flags)
        reply = await self._read(self._call(), request, decode)
        task_meter.get().note_page(shards[0], reply.size_bytes)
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
            return await self._read(self._call(), request, lambda body: _pages(body, some, prefix, after))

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
    """Decode one page of a scan. Raise an error unless its keys ascend from `after` on."""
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
