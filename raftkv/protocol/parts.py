"""A transaction's contents: one `Part` for each of its shards. Commits and votes carry them."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from typing import Annotated, NamedTuple

from msgspec import Meta

from raftkv.protocol.fields import Bound, Need, Number, Record, ShardNumber
from raftkv.protocol.users import READ, WRITE

WireItem = bytes | list[bytes | int] | None
"""What a transaction writes to a key; `machines/records.py` converts it.

    nil                              delete the key
    value                            store the value
    [value, ttl_ms, expires_ms]      store a value that expires; its time to live counts from the commit
    [operations, digest]             change a collection, and expect replies with this digest
"""
Read = tuple[bytes, Number]
"""A key, and the version at which it was read."""
Write = tuple[bytes, WireItem]


class ScannedRange(NamedTuple):
    """The keys with `prefix` from `low` up to but excluding `high`. The scan found `found` of them in this shard."""

    prefix: Bound
    low: Bound
    high: Bound | None
    found: Number


class Part(Record):
    """What a transaction reads and writes in one shard, each key at most once."""

    shard: ShardNumber
    reads: list[Read]
    writes: list[Write]
    ranges: Annotated[Sequence[ScannedRange], Meta(min_length=1)] = ()


Parts = Annotated[list[Part], Meta(min_length=1)]


def emptied_prefixes(parts: list[Part]) -> list[bytes]:
    """Return the prefixes that a transaction has scanned without bounds, and whose keys it all deletes."""
    is_emptied: dict[bytes, bool] = {}
    for part in parts:
        if not part.ranges:
            continue
        deleted = sorted(key for key, item in part.writes if item is None)
        for prefix, low, high, found in part.ranges:
            if found and low <= prefix and high is None:
                last = bisect_left(deleted, prefix) + found - 1
                has_all = last < len(deleted) and deleted[last].startswith(prefix)
                is_emptied[prefix] = has_all and is_emptied.get(prefix, True)
    return [prefix for prefix in is_emptied if is_emptied[prefix]]


def needs_of(parts: list[Part]) -> Iterator[Need]:
    """Yield read for the ranges and keys that a transaction has read, and write for the keys that it writes."""
    for part in parts:
        yield from ((READ, scanned.prefix) for scanned in part.ranges)
        yield from ((READ, key) for key, _ in part.reads)
        yield from ((WRITE, key) for key, _ in part.writes)
