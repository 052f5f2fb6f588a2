"""Scans and counts with RANGE, which reads many shards of a group in one request. It needs cluster version 3.

Each request names its shards, and its reply those that it didn't cover, which continue under a cursor of their own. So
a shard that migrates between two pages neither loses nor repeats a key.

A scan proceeds in rounds. When one cursor is exhausted, all that are running low fetch their next pages concurrently.
No request is in flight between rounds: the blocking client's loop stops then, and an abandoned scan needs no cleanup.
"""

from __future__ import annotations

import asyncio
import math
from bisect import bisect_left
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine
from itertools import repeat
from operator import itemgetter, lt
from typing import Any, NamedTuple, TypeVar

from raftkv.client.rpc.cluster import bad_reply
from raftkv.client.tasks import gather_ordered
from raftkv.client.values import Collection, Value, decode_value
from raftkv.protocol.frames import first_fields
from raftkv.protocol.limits import SCAN_BYTES_MAX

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

_key_of = itemgetter(0)


class Span(NamedTuple):
    """The keys of some shards, from `low` on."""

    shards: list[int]
    low: bytes


class Reply(NamedTuple):
    """A decoded `RangePage`. A count has no `pairs`."""

    pairs: list[Pair]
    counted: int
    resume: bytes | None
    served: list[int]
    unserved: list[int]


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
        results = await gather_ordered(requests, REQUESTS_AT_ONCE)
        self._fastest_s = min(self._fastest_s, loop.time() - began_s)
        self.rounds += 1
        return results


class _Cursor:
    """The `pairs` that a scan has fetched from `shards` and not yielded yet. More may follow from `resume` on."""

    __slots__ = ("page_pairs", "pairs", "resume", "shards")

    def __init__(self, shards: list[int], resume: bytes | None) -> None:
        self.shards = shards
        self.resume = resume
        self.pairs: list[Pair] = []
        self.page_pairs = 0
        """The size of the latest page."""

    async def advance(self, fetch: FetchRange, pairs_max: int, bytes_max: int) -> list[_Cursor]:
        """Fetch the next page. Return the new cursor of the shards that it didn't cover, if there are any."""
        assert self.resume is not None
        span = Span(self.shards, self.resume)
        reply = await fetch(span, pairs_max, bytes_max)
        self.pairs += reply.pairs
        self.shards, self.resume, self.page_pairs = reply.served, reply.resume, len(reply.pairs)
        return [_Cursor(reply.unserved, span.low)] if reply.unserved else []

    def split(self, parts: int) -> list[_Cursor]:
        """Keep the pairs and some of the shards, and return cursors for the other shards."""
        parts = min(parts, len(self.shards))
        self.shards, *others = (self.shards[at::parts] for at in range(parts))
        return [_Cursor(shards, self.resume) for shards in others]

    def take_below(self, bound: bytes | None) -> list[Pair]:
        at = len(self.pairs) if bound is None else bisect_left(self.pairs, bound, key=_key_of)
        taken, self.pairs = self.pairs[:at], self.pairs[at:]
        return taken


async def scan_ranges(
    fetch: FetchRange, spans: list[Span], limit: int | None, counts_collections: bool
) -> AsyncGenerator[list[Pair], None]:
    """Yield up to `limit` pairs of the spans in key order, in batches. Each span should belong to one group.

    Without `counts_collections`, only strings count towards `limit`.
    """
    cursors = [_Cursor(span.shards, span.low) for span in spans]
    shard_count = sum(len(span.shards) for span in spans)
    left = math.inf if limit is None else limit
    window, is_split, has_uncounted = _Window(), False, False
    while left and cursors:
        is_long = has_uncounted or left > RANGE_PAIRS_MAX
        if is_long and window.size > 1 and not is_split:  # a cursor advances one page per round
            cursors += [part for cursor in cursors for part in cursor.split(window.size)]
            is_split = True
        unfinished = [cursor for cursor in cursors if cursor.resume is not None]
        due = [cursor for cursor in unfinished if len(cursor.pairs) <= (cursor.page_pairs // 2 if is_long else 0)]
        bytes_max = max(PAGE_BYTES_MIN, min(PAGE_BYTES_MAX, HELD_BYTES_MAX // len(cursors)))
        requests = []
        for cursor in due:
            # Shares assume an even distribution. After the first round, a short scan has shown that it isn't.
            wanted = _with_margin(left * len(cursor.shards) / shard_count) if is_long or not window.rounds else left
            pairs_max = RANGE_PAIRS_MAX if has_uncounted else int(min(wanted, left, RANGE_PAIRS_MAX))
            requests.append(cursor.advance(fetch, pairs_max, bytes_max))
        for added in await window.run(requests):
            cursors += added
        bound = min((cursor.resume for cursor in cursors if cursor.resume is not None), default=None)
        batch: list[Pair] = []
        for cursor in cursors:
            batch += cursor.take_below(bound)
        batch.sort(key=_key_of)
        cursors = [cursor for cursor in cursors if cursor.pairs or cursor.resume is not None]
        if limit is not None:
            counted = [at for at, (_, value) in enumerate(batch) if counts_collections or type(value) is not Collection]
            has_uncounted |= len(counted) < len(batch)
            if len(counted) >= left:
                del batch[counted[int(left) - 1] + 1 :]
            left = max(0, left - len(counted))
        if batch:
            yield batch


def _with_margin(share: float) -> float:
    """Return the expected number of pairs plus 1.5 standard deviations, so that one round nearly always suffices."""
    return share + 1.5 * math.sqrt(share) + 1


async def count_ranges(fetch: FetchRange, spans: list[Span], add: Callable[[int], Awaitable[None]]) -> None:
    """Count the keys of all spans concurrently, and pass each partial count to `add`."""

    async def count(span: Span) -> None:
        pending, window = [span], _Window()
        while pending:
            now, pending = pending[: window.size], pending[window.size :]
            replies = await window.run([fetch(each, COUNTED_KEYS_MAX, SCAN_BYTES_MAX) for each in now])
            for each, reply in zip(now, replies, strict=True):
                if reply.resume is not None:
                    pending.append(Span(reply.served[-1:], reply.resume))
                if reply.unserved:
                    pending.append(Span(reply.unserved, each.low))
                await add(reply.counted)

    await gather_ordered((count(span) for span in spans), REQUESTS_AT_ONCE)


def decode_range(body: Any, prefix: bytes, span: Span, is_count: bool) -> Reply:
    """Decode the reply to a RANGE. Raise an error unless it makes progress and its keys ascend: merges rely on that."""
    resume, unserved, counted, keys, values, versions, details = first_fields(body, 7)
    columns = ((unserved, int), (keys, bytes), (values, bytes), (versions, int), (details, list))
    if not all(type(column) is list and set(map(type, column)) <= {kind} for column, kind in columns):
        raise bad_reply("a scan")
    left_out = set(unserved)
    served = [shard for shard in span.shards if shard not in left_out]
    is_valid = type(counted) is int and len(keys) == len(values) == len(versions) and all(map(lt, keys, keys[1:]))
    is_valid &= served[:1] == span.shards[:1] and len(served) + len(unserved) == len(span.shards)
    is_valid &= all(key >= span.low and key.startswith(prefix) for key in keys[:1] + keys[-1:])
    if resume is not None and not (is_count and len(served) > 1 and resume == span.low):  # other shards are complete
        is_valid &= type(resume) is bytes and resume > max([span.low, *keys[-1:]])
    if not is_valid:
        raise bad_reply("a scan")
    found = list(map(tuple.__new__, repeat(Value), zip(values, versions, strict=True)))
    for detail in details:
        (at,) = first_fields(detail, 1)
        if type(at) is not int or not 0 <= at < len(keys):
            raise bad_reply("a scan")
        value, _ = decode_value([values[at], versions[at], *detail[1:]], "a scan")
        assert value is not None
        found[at] = value
    return Reply(list(zip(keys, found, strict=True)), counted, resume, served, unserved)
