"""The ranges that a transaction has scanned: reads them, overlays its own writes, and validates them.

`machines/group/range_checks.py` explains the rules. A scan is fetched whole before it yields anything, so a range that
is too large fails early, and writes during the iteration don't change it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from contextlib import aclosing
from functools import partial
from typing import Any, NamedTuple

from raftkv.client.ranges import Pair, Reply
from raftkv.client.rpc.cluster import Cluster, ReadAt, bad_reply
from raftkv.client.rpc.routing import split_by_group
from raftkv.client.scan import Scanner, require_ranges
from raftkv.client.tasks import gather_ordered
from raftkv.client.values import Collection, Value
from raftkv.machines.key_ranges import KeyRange
from raftkv.machines.slots import shard_of
from raftkv.protocol.errors import Conflict, TooLarge
from raftkv.protocol.limits import PAGES_SHARDS_MAX, TXN_KEYS_MAX, TXN_RANGES_MAX
from raftkv.protocol.messages import ReadOp

VALUE_BYTES_MAX = 64 * 1024 * 1024
"""The values that one scan in a transaction may hold."""
CHECKS_AT_ONCE = 16
ADVICE = "narrow the range; if you only read, use a snapshot, which has no size limit"

Origin = tuple[int, ...]


class Scanned(NamedTuple):
    """A range as the servers had it: the shard of each key `found`, and the state in which each shard was read."""

    keys: KeyRange
    found: dict[bytes, int]
    origins: dict[int, Origin]

    @property
    def size_bytes(self) -> int:
        return len(self.origins) * (len(self.keys.prefix) + len(self.keys.low) + len(self.keys.high or b""))

    def covers(self, other: Scanned) -> bool:
        """Whether this range includes the other one. If so, raise Conflict unless they have the same keys there."""
        if not self.keys.covers(other.keys) or not self.origins.keys() >= other.origins.keys():
            return False
        if different := set(filter(other.keys.holds, self.found)) ^ other.found.keys():
            raise Conflict([min(different)])
        return True


class Listing(NamedTuple):
    """The result of a scan. `stored` has the servers' pairs, and `visible` those with the transaction's writes."""

    scanned: Scanned
    stored: list[Pair]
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
    await require_ranges(cluster, "scans in transactions", timeout_s)
    limit, reverse, keys_only = options
    replies: list[Reply] = []
    scanner = Scanner(
        cluster, read, keys, keys_only=keys_only, is_typed=True, timeout_s=timeout_s, on_reply=replies.append
    )
    _check_range_count(len(await scanner.shards()))
    deletions = sum(value is None for value in written.values())
    stored = await _fetch(scanner, TXN_KEYS_MAX + 1 if limit is None else limit + deletions, reverse)
    merged = {**dict(stored), **written}
    visible = [(key, value) for key in sorted(merged, reverse=reverse) if (value := merged[key]) is not None]
    counted = [key for key, value in visible if keys_only or type(value) is not Collection]
    if limit is not None and len(counted) >= limit:
        last = counted[limit - 1]
        keys = KeyRange(keys.prefix, last, keys.high) if reverse else KeyRange(keys.prefix, keys.low, last + b"\0")
        stored, visible = ([(key, value) for key, value in pairs if keys.holds(key)] for pairs in (stored, visible))
    origins = {shard: reply.origin for reply in reversed(replies) for shard in reply.served}
    shards = (await cluster.router.shard_map(cluster.call("scan", timeout_s=timeout_s))).shards
    found = {key: shard_of(key, shards) for key, _ in stored}
    return Listing(Scanned(keys, found, origins), stored, visible, len(replies) == 1)


async def _fetch(scanner: Scanner, limit: int, reverse: bool) -> list[Pair]:
    pairs: list[Pair] = []
    size_bytes = 0
    async with aclosing(await scanner.begin(limit, reverse)) as batches:
        async for batch in batches:
            pairs += batch
            size_bytes += sum(len(found.value) for _, found in batch)
            if len(pairs) > TXN_KEYS_MAX:
                raise TooLarge("the number of the transaction's keys", TXN_KEYS_MAX, advice=ADVICE)
            if size_bytes > VALUE_BYTES_MAX:
                raise TooLarge("the result of a scan in a transaction", VALUE_BYTES_MAX, advice=ADVICE)
    return pairs


def _check_range_count(count: int) -> None:
    if count > TXN_RANGES_MAX:
        advice = "a range counts once for each shard, unless its prefix has a hash tag; or use a snapshot"
        raise TooLarge("the number of the transaction's ranges", TXN_RANGES_MAX, advice=advice)


class ScannedRanges:
    """The ranges of one transaction. One that another covers is dropped, so repeated scans don't slow the commit."""

    def __init__(self) -> None:
        self._ranges: list[Scanned] = []

    def __len__(self) -> int:
        return len(self._ranges)

    def holds(self, key: bytes) -> bool:
        return any(each.keys.holds(key) for each in self._ranges)

    @property
    def prefixes(self) -> list[bytes]:
        return sorted({each.keys.prefix for each in self._ranges})

    @property
    def size_bytes(self) -> int:
        return sum(each.size_bytes for each in self._ranges)

    def plus(self, new: Scanned) -> ScannedRanges:
        """Return these ranges and `new`. Raise TooLarge, or Conflict if it contradicts an earlier scan."""
        result = ScannedRanges()
        for earlier in self._ranges:
            if earlier.covers(new):
                return self
            if new.covers(earlier):
                new = new._replace(origins=new.origins | earlier.origins)
            else:
                result._ranges.append(earlier)
        result._ranges.append(new)
        _check_range_count(sum(len(each.origins) for each in result._ranges))
        if sum(len(each.found) for each in result._ranges) > TXN_KEYS_MAX:
            raise TooLarge("the number of keys in the transaction's ranges", TXN_KEYS_MAX, advice=ADVICE)
        return result

    def by_shard(self) -> dict[int, list[list[Any]]]:
        """Return the ranges of each part of the commit. A shard without keys has one too: it must refuse inserts."""
        parts: dict[int, list[list[Any]]] = {}
        for keys, found, origins in self._ranges:
            counts = Counter(found.values())
            for shard in origins:
                parts.setdefault(shard, []).append([*keys.to_wire(), counts[shard]])
        return parts

    async def check(self, cluster: Cluster, read: ReadAt, timeout_s: float) -> None:
        """Raise Conflict if a key may have been written in one of the ranges since its scan. Nothing is logged."""

        async def check(keys: KeyRange, origin: Origin, shards: list[int]) -> None:
            while shards:
                call = cluster.call("validation of a transaction's scans", timeout_s=timeout_s)
                args, decode = [*keys.to_wire(), shards, origin], partial(_unserved, shards[1:])
                shards = await read(call, shards[0], ReadOp.CHECK_RANGE, args, decode)

        checks = []
        for keys, _, origins in self._ranges:
            distinct = sorted(set(origins.values()))
            numbers = {shard: distinct.index(origin) for shard, origin in origins.items()}
            for number, shards in split_by_group(numbers, numbers.__getitem__, PAGES_SHARDS_MAX):
                checks.append((keys, distinct[number], shards))
        await gather_ordered((check(*each) for each in checks), CHECKS_AT_ONCE)


def _unserved(others: list[int], body: Any) -> list[int]:
    if type(body) is not list or not all(shard in others for shard in body):
        raise bad_reply("a range check")
    return body
