"""The ranges that a transaction has scanned: reads them, overlays its own writes, and validates them.

`machines/shardkv/transactions/range_checks.py` explains the rules. A scan is fetched whole before it yields anything,
so a range that is too large fails early, and writes during the iteration don't change it.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Mapping, Sequence
from contextlib import aclosing
from functools import partial
from typing import Any, NamedTuple

from raftkv.client.ranges.groups import Pair, Reply
from raftkv.client.ranges.scan import Scanner
from raftkv.client.rpc.cluster import Cluster, ReadAt, bad_reply
from raftkv.client.rpc.routing import split_by_group
from raftkv.client.tasks import gather_ordered
from raftkv.client.values import Collection, Value
from raftkv.machines.key_ranges import KeyRange, RangeSet
from raftkv.machines.slots import shard_of
from raftkv.protocol.errors import Conflict, TooLarge
from raftkv.protocol.limits import PAGES_SHARDS_MAX, TXN_KEYS_MAX, TXN_RANGES_MAX
from raftkv.protocol.parts import ScannedRange
from raftkv.protocol.requests.reads import NO_FLAGS, CheckRange
from raftkv.protocol.runtime.meters import task_meter

VALUE_BYTES_MAX = 64 * 1024 * 1024
"""The stored values that one scan in a transaction may return."""
CHECKS_AT_ONCE = 16
ADVICE = "narrow the range; if you only read, use a snapshot, which has no size limit"

Origin = tuple[int, ...]


class Scanned(NamedTuple):
    """A range, and the state in which each of its shards was first read. An origin holds only for its own scan."""

    keys: KeyRange
    origins: dict[int, Origin]

    @property
    def size_bytes(self) -> int:
        return len(self.origins) * (len(self.keys.prefix) + len(self.keys.low) + len(self.keys.high or b""))


class Listing(NamedTuple):
    """The result of a scan. `visible` includes the transaction's writes.

    `versions` has all stored keys of the range, and `values` the stored strings that the scan returns.
    """

    scanned: Scanned
    versions: dict[bytes, int]
    values: dict[bytes, Value]
    visible: list[Pair]
    is_atomic: bool


class ScanOptions(NamedTuple):
    limit: int | None
    reverse: bool
    keys_only: bool


async def list_range(
    cluster: Cluster,
    read: ReadAt,
    timeout_s: float,
    keys: KeyRange,
    options: ScanOptions,
    written: Mapping[bytes, Value | None],
) -> Listing:
    """Scan a range that isn't empty. `written` has the transaction's writes in it, with None for a deletion.

    With a limit, the transaction depends on the range only up to the last key that it sees.
    """
    limit, reverse, keys_only = options
    replies: list[Reply] = []
    scanner = Scanner(
        cluster, read, keys, keys_only=keys_only, is_typed=True, timeout_s=timeout_s, on_reply=replies.append
    )
    _check_range_count(len(await scanner.shards()))
    deletions = sum(value is None for value in written.values())
    batches = await scanner.begin(TXN_KEYS_MAX + 1 if limit is None else limit + deletions, reverse)
    versions: dict[bytes, int] = {}
    values: dict[bytes, Value] = {}
    visible: list[Pair] = []
    counted, size_bytes, meter = 0, 0, task_meter.get()
    async with aclosing(_interleave(batches, written, reverse)) as pairs:
        async for key, stored in pairs:
            if stored is not None:
                versions[key] = stored.version
                meter.note_kept(len(key))
            value = written.get(key, stored)
            if value is not None and not keys_only and type(value) is Collection:
                visible.append((key, Collection(b"", value.version)))  # only its key is reported
            elif value is not None:
                visible.append((key, value))
                counted += 1
                if value is stored and not keys_only:
                    values[key] = value
                    size_bytes += len(value.value)
                    meter.note_kept(len(value.value))
            if len(versions) > TXN_KEYS_MAX:
                raise TooLarge("the number of the transaction's keys", TXN_KEYS_MAX, advice=ADVICE)
            if size_bytes > VALUE_BYTES_MAX:
                raise TooLarge("the result of a scan in a transaction", VALUE_BYTES_MAX, advice=ADVICE)
            if counted == limit:
                low, high = (key, keys.high) if reverse else (keys.low, key + b"\0")
                keys = KeyRange(keys.prefix, low, high)
                break
    origins = {shard: reply.origin for reply in reversed(replies) for shard in reply.served}
    return Listing(Scanned(keys, origins), versions, values, visible, len(replies) == 1)


async def _interleave(
    batches: AsyncIterator[list[Pair]], written: Mapping[bytes, object], reverse: bool
) -> AsyncGenerator[tuple[bytes, Value | None], None]:
    """Yield the stored pairs, and with None the written keys that aren't stored, in the order of the scan."""
    pending = sorted(written, reverse=not reverse)
    async for batch in batches:
        for key, stored in batch:
            while pending and (pending[-1] >= key if reverse else pending[-1] <= key):
                if (own := pending.pop()) != key:
                    yield own, None
            yield key, stored
    for own in reversed(pending):
        yield own, None


def _check_range_count(count: int) -> None:
    if count > TXN_RANGES_MAX:
        advice = "a range counts once for each shard, unless its prefix has a hash tag; or use a snapshot"
        raise TooLarge("the number of the transaction's ranges", TXN_RANGES_MAX, advice=advice)


class ScannedRanges:
    """The ranges of one transaction, and the keys `found` in them, ascending. Immutable.

    All scans agree where they overlap. So it suffices to validate each key range by any one scan that has read it,
    whichever came first, and a range within another one is dropped.
    """

    def __init__(self, ranges: Sequence[Scanned] = (), found: Sequence[bytes] = ()) -> None:
        self._ranges = ranges
        self._found = found
        self._union = RangeSet(each.keys for each in ranges)

    def __len__(self) -> int:
        return len(self._ranges)

    def holds(self, key: bytes) -> bool:
        return self._union.holds(key)

    @property
    def prefixes(self) -> list[bytes]:
        return sorted({each.keys.prefix for each in self._ranges})

    @property
    def size_bytes(self) -> int:
        return sum(each.size_bytes for each in self._ranges)

    def plus(self, new: Scanned, found: list[bytes]) -> ScannedRanges:
        """Return these ranges and `new`, which has the sorted keys `found`.

        Raise TooLarge, or Conflict if it contradicts another scan.
        """
        known = self._span(new.keys)
        if different := set(self._found[known]).symmetric_difference(filter(self.holds, found)):
            raise Conflict([min(different)])
        if any(each.keys.covers(new.keys) for each in self._ranges):
            return self
        ranges = [each for each in self._ranges if not new.keys.covers(each.keys)] + [new]
        _check_range_count(sum(len(each.origins) for each in ranges))
        return ScannedRanges(ranges, [*self._found[: known.start], *found, *self._found[known.stop :]])

    def by_shard(self, shards: int) -> dict[int, list[ScannedRange]]:
        """Return the ranges of each part of the commit. A shard without keys has one too: it must refuse inserts."""
        parts: dict[int, list[ScannedRange]] = {}
        for keys, origins in self._disjoint():
            counts = Counter(shard_of(key, shards) for key in self._found[self._span(keys)])
            for shard in origins:
                parts.setdefault(shard, []).append(ScannedRange(keys.prefix, keys.low, keys.high, counts[shard]))
        return parts

    def _span(self, keys: KeyRange) -> slice:
        end = len(self._found) if keys.end is None else bisect_left(self._found, keys.end)
        return slice(bisect_left(self._found, keys.start), end)

    def _disjoint(self) -> list[Scanned]:
        """Return the ranges without their overlaps, whose keys the servers would count twice towards the limit.

        Two ranges are cut at the shorter of their inner bounds, so the result never exceeds `size_bytes`.
        """
        pieces: list[Scanned] = []
        for keys, origins in sorted(self._ranges, key=lambda each: each.keys.start):
            while pieces and keys.covers(pieces[-1].keys):
                pieces.pop()
            if pieces and (last := pieces[-1].keys).holds(keys.start):
                assert last.end is not None
                if len(keys.start) < len(last.end):
                    pieces[-1] = pieces[-1]._replace(keys=KeyRange(last.prefix, last.low, keys.start))
                else:
                    keys = KeyRange(keys.prefix, last.end, keys.high)
            pieces.append(Scanned(keys, origins))
        return pieces

    async def check(self, cluster: Cluster, read: ReadAt, timeout_s: float) -> None:
        """Raise Conflict if a key may have been written in one of the ranges since its scan. Nothing is logged."""

        async def check(keys: KeyRange, origin: Origin, shards: list[int]) -> None:
            while shards:
                call = cluster.call("validation of a transaction's scans", timeout_s=timeout_s)
                request = CheckRange(NO_FLAGS, shards[0], keys.prefix, keys.low, keys.high, shards, origin)
                shards = await read(call, request, partial(_unserved, shards[1:]))

        checks = []
        for keys, origins in self._ranges:
            distinct = sorted(set(origins.values()))
            numbers = {shard: distinct.index(origin) for shard, origin in origins.items()}
            for number, shards in split_by_group(numbers, numbers.__getitem__, PAGES_SHARDS_MAX):
                checks.append((keys, distinct[number], shards))
        await gather_ordered((check(*each) for each in checks), CHECKS_AT_ONCE)


def _unserved(others: list[int], body: Any) -> list[int]:
    if type(body) is not list or not all(shard in others for shard in body):
        raise bad_reply("a range check")
    return body
