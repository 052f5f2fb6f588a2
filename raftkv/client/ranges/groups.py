"""Scans and counts with RANGE, which reads many shards of a group in one request.

Each request names its shards, and its reply those that it didn't cover, which continue under a cursor of their own. So
a shard that migrates between two pages neither loses nor repeats a key.

A scan proceeds in rounds. When one cursor is exhausted, all that are running low fetch their next pages concurrently.
No request is in flight between rounds: the blocking client's loop stops then, and an abandoned scan needs no cleanup.
"""

from __future__ import annotations

import asyncio
import math
from bisect import bisect_left
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence
from itertools import repeat
from operator import itemgetter
from typing import Any, NamedTuple, TypeVar

from raftkv.client.rpc.cluster import bad_reply
from raftkv.client.tasks import gather_ordered
from raftkv.client.values import Collection, Value, decode_value
from raftkv.protocol.frames import first_fields
from raftkv.protocol.limits import SCAN_BYTES_MAX
from raftkv.protocol.requests.reads import COUNT_ONLY, REVERSE

T = TypeVar("T")
Pair = tuple[bytes, Value]

RANGE_PAIRS_MAX = 1024
PAGE_BYTES_MIN = 16 * 1024
PAGE_BYTES_MAX = 1024 * 1024
HELD_BYTES_MAX = 8 * 1024 * 1024
"""How many bytes the latest pages of a scan may hold together. They may hold more if a single pair is larger than its
page's share, or if there are so many pages that the share is below `PAGE_BYTES_MIN`."""
COUNTED_KEYS_MAX = 2048
"""How many keys one request counts. Like a page, that takes a server 1 to 2 ms."""
WINDOW_MAX = 4
WINDOW_STEP_S = 0.008
"""A long scan or count sends each group one more request at once for each WINDOW_STEP_S of its fastest round. That
hides a slow network. On a fast one, more requests would only keep the server from its other clients."""
REQUESTS_AT_ONCE = 64

_UNLIMITED = 1 << 50
_key_of = itemgetter(0)


class Span(NamedTuple):
    """The keys of some shards, from `low` up to but excluding `high`."""

    shards: list[int]
    low: bytes
    high: bytes | None = None


class Reply(NamedTuple):
    """A decoded `RangePage`. A count has no `pairs`.

    `pairs` can be iterated once. They are created only then, so that the garbage collector needn't traverse them while
    the scan waits for other groups.
    """

    pairs: Iterable[Pair]
    counted: int
    resume: bytes | None
    served: list[int]
    unserved: list[int]
    origin: tuple[int, ...] = ()
    size_bytes: int = 0


FetchRange = Callable[[Span, int, int], Coroutine[Any, Any, Reply]]
"""Sends one RANGE: fetch(span, pairs_max, bytes_max)."""


class _Window:
    """Runs rounds of requests, and derives from their duration how many a group should get at once."""

    def __init__(self) -> None:
        self.rounds = 0
        self._fastest_s = math.inf

    @property
    def size(self) -> int:
        """The first round alone says little, because it may include connecting."""
        return 1 if self.rounds < 2 else min(WINDOW_MAX, 1 + int(self._fastest_s / WINDOW_STEP_S))

    async def run(self, requests: list[Coroutine[Any, Any, T]]) -> list[T]:
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        results = [await requests[0]] if len(requests) == 1 else await gather_ordered(requests, REQUESTS_AT_ONCE)
        self._fastest_s = min(self._fastest_s, loop.time() - began_s)
        self.rounds += 1
        return results


class _Cursor:
    """The `pairs` that a scan has fetched and not yielded yet. More may follow in `rest`, which is None at the end."""

    __slots__ = ("is_reverse", "page_pairs", "pairs", "rest")

    def __init__(self, rest: Span, is_reverse: bool) -> None:
        self.rest: Span | None = rest
        self.is_reverse = is_reverse
        self.pairs: list[Pair] = []
        self.page_pairs = 0
        """The size of the latest page."""

    def advance(self, reply: Reply) -> list[_Cursor]:
        """Add the next page. Return the new cursor of the shards that it didn't cover, if there are any."""
        span = self.rest
        assert span is not None
        held = len(self.pairs)
        self.pairs += reply.pairs
        self.page_pairs = len(self.pairs) - held
        if reply.resume is None:
            self.rest = None
        elif self.is_reverse:
            self.rest = Span(reply.served, span.low, reply.resume)
        else:
            self.rest = Span(reply.served, reply.resume, span.high)
        return [_Cursor(span._replace(shards=reply.unserved), self.is_reverse)] if reply.unserved else []

    def split(self, parts: int) -> list[_Cursor]:
        """Keep the pairs and some of the shards, and return cursors for the other shards."""
        rest = self.rest
        if rest is None:
            return []
        parts = min(parts, len(rest.shards))
        self.rest, *others = (rest._replace(shards=rest.shards[at::parts]) for at in range(parts))
        return [_Cursor(span, self.is_reverse) for span in others]

    def take(self, count: int) -> list[Pair]:
        taken, self.pairs = self.pairs[:count], self.pairs[count:]
        return taken


def _take_ready(cursors: list[_Cursor], is_reverse: bool) -> list[Pair]:
    """Take the pairs that precede everything that is still to be fetched, and return them in order."""
    spans = [cursor.rest for cursor in cursors if cursor.rest is not None]
    highs = [span.high for span in spans if span.high is not None]
    batch: list[Pair] = []
    if not spans:
        for cursor in cursors:
            batch += cursor.pairs
            cursor.pairs = []
    elif not is_reverse:
        low = min(span.low for span in spans)
        for cursor in cursors:
            batch += cursor.take(bisect_left(cursor.pairs, low, key=_key_of))
    elif len(highs) == len(spans):
        high = max(highs)
        for cursor in cursors:
            batch += cursor.take(bisect_left(cursor.pairs, True, key=lambda pair: _key_of(pair) < high))
    batch.sort(key=_key_of, reverse=is_reverse)
    return batch


class RangeScan:
    """Iterates over up to `limit` pairs of the spans in key order, in batches. Each span should belong to one group.

    Without `counts_collections`, only strings count towards `limit`.
    """

    def __init__(
        self, fetch: FetchRange, spans: list[Span], limit: int | None, counts_collections: bool, is_reverse: bool
    ) -> None:
        self._fetch = fetch
        self._cursors = [_Cursor(span, is_reverse) for span in spans]
        self._shard_count = sum([len(span.shards) for span in spans])
        self._left = _UNLIMITED if limit is None else min(limit, _UNLIMITED)
        self._skips_collections = limit is not None and not counts_collections
        self._is_reverse = is_reverse
        self._window = _Window()
        self._is_split = False
        self._has_uncounted = False

    def __aiter__(self) -> RangeScan:
        return self

    async def __anext__(self) -> list[Pair]:
        while self._left and self._cursors:
            asking: list[_Cursor] = []
            replies = await self._window.run(self._requests(asking))
            for at, cursor in enumerate(asking):
                self._cursors += cursor.advance(replies[at])
            batch = self._limited(_take_ready(self._cursors, self._is_reverse))
            self._cursors = [cursor for cursor in self._cursors if cursor.pairs or cursor.rest is not None]
            if batch:
                return batch
        raise StopAsyncIteration

    def _requests(self, asking: list[_Cursor]) -> list[Coroutine[Any, Any, Reply]]:
        """Return the requests of the next round, and add their cursors to `asking`."""
        left, window = self._left, self._window
        is_long = self._has_uncounted or left > RANGE_PAIRS_MAX
        if is_long and window.size > 1 and not self._is_split:  # a cursor advances one page per round
            self._cursors += [part for cursor in self._cursors for part in cursor.split(window.size)]
            self._is_split = True
        bytes_max = max(PAGE_BYTES_MIN, min(PAGE_BYTES_MAX, HELD_BYTES_MAX // len(self._cursors)))
        requests = []
        for cursor in self._cursors:
            if cursor.rest is None or len(cursor.pairs) > (cursor.page_pairs // 2 if is_long else 0):
                continue
            # Shares assume an even distribution. After the first round, a short scan has shown that it isn't.
            share = left * len(cursor.rest.shards) / self._shard_count
            wanted = int(_with_margin(share)) if is_long or not window.rounds else left
            pairs_max = RANGE_PAIRS_MAX if self._has_uncounted else min(min(wanted, left), RANGE_PAIRS_MAX)
            asking.append(cursor)
            requests.append(self._fetch(cursor.rest, pairs_max, bytes_max))
        return requests

    def _limited(self, batch: list[Pair]) -> list[Pair]:
        """Cut the batch at the limit, and count it."""
        counted: Sequence[int] = range(len(batch))
        if self._skips_collections:
            counted = [at for at, (_, value) in enumerate(batch) if type(value) is not Collection]
        self._has_uncounted |= len(counted) < len(batch)
        if len(counted) >= self._left:
            batch = batch[: counted[self._left - 1] + 1]
        self._left = max(0, self._left - len(counted))
        return batch


def _with_margin(share: float) -> float:
    """Return the expected number of pairs plus 1.5 standard deviations, so that one round nearly always suffices."""
    return share + 1.5 * math.sqrt(share) + 1


async def count_ranges(fetch: FetchRange, spans: list[Span], add: Callable[[int], Awaitable[None]]) -> None:
    """Count the keys of all spans concurrently, and pass each partial count to `add`."""
    await gather_ordered([_count(fetch, span, add) for span in spans], REQUESTS_AT_ONCE)


async def _count(fetch: FetchRange, span: Span, add: Callable[[int], Awaitable[None]]) -> None:
    pending, window = [span], _Window()
    while pending:
        now, pending = pending[: window.size], pending[window.size :]
        replies = await window.run([fetch(each, COUNTED_KEYS_MAX, SCAN_BYTES_MAX) for each in now])
        for each, reply in zip(now, replies, strict=True):
            if reply.resume is not None:
                pending.append(Span(reply.served[-1:], reply.resume, each.high))
            if reply.unserved:
                pending.append(each._replace(shards=reply.unserved))
            await add(reply.counted)


def decode_range(body: Any, prefix: bytes, span: Span, range_flags: int) -> Reply:
    """Decode the reply to a RANGE. Raise an error unless it makes progress and is in order: merges rely on that."""
    resume, unserved, counted, keys, values, versions, details, origin = first_fields(body, 8)
    is_valid = _are_all(unserved, int) and _are_all(keys, bytes) and _are_all(values, bytes)
    if not (is_valid and _are_all(versions, int) and _are_all(details, list) and _are_all(origin, int)):
        raise bad_reply("a scan")
    served = span.shards
    if unserved:
        left_out = set(unserved)
        served = [shard for shard in served if shard not in left_out]
        is_valid = served[:1] == span.shards[:1] and len(served) + len(unserved) == len(span.shards)
    is_valid &= type(counted) is int and len(keys) == len(values) == len(versions)
    if keys:
        ascending: list[bytes] = keys[::-1] if range_flags & REVERSE else keys
        first, last = ascending[0], ascending[-1]
        is_valid &= _ascends(ascending) and first.startswith(prefix) and last.startswith(prefix)
        is_valid &= first >= span.low and (span.high is None or last < span.high)
    if resume is not None and type(resume) is not bytes:
        is_valid = False
    elif resume is not None and range_flags & REVERSE:
        is_valid &= (span.high is None or resume < span.high) and [resume] <= (keys[-1:] or [resume])
    elif resume is not None:
        has_counted_others = range_flags & COUNT_ONLY and len(served) > 1
        is_valid &= resume > max([span.low, *keys[-1:]]) or bool(has_counted_others and resume == span.low)
    if not is_valid:
        raise bad_reply("a scan")
    found: Iterable[Value] = map(tuple.__new__, repeat(Value), zip(values, versions, strict=True))
    if details:
        found = _with_details(list(found), details)
    size_bytes = sum(map(len, keys)) + sum(map(len, values))
    return Reply(zip(keys, found, strict=True), counted, resume, served, unserved, tuple(origin), size_bytes)


def _are_all(column: object, kind: object) -> bool:
    if type(column) is not list:
        return False
    items: list[object] = column
    return all(type(item) is kind for item in items)


def _ascends(keys: list[bytes]) -> bool:
    return all(keys[at - 1] < keys[at] for at in range(1, len(keys)))


def _with_details(found: list[Value], details: list[list[object]]) -> list[Value]:
    """Replace the values that expire or are collections."""
    for detail in details:
        (at,) = first_fields(detail, 1)
        if type(at) is not int or not 0 <= at < len(found):
            raise bad_reply("a scan")
        value, _ = decode_value([found[at].value, found[at].version, *detail[1:]], "a scan")
        assert value is not None
        found[at] = value
    return found
