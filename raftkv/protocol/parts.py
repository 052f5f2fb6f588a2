"""A transaction's contents: one `Part` for each of its shards. Commits and votes carry them."""

from __future__ import annotations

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
    [operations, digest]             change a collection, and expect replies with this digest; from cluster version 2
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
    """What a transaction reads and writes in one shard, each key at most once. `ranges` need cluster version 3."""

    shard: ShardNumber
    reads: list[Read]
    writes: list[Write]
    ranges: Annotated[Sequence[ScannedRange], Meta(min_length=1)] = ()


Parts = Annotated[list[Part], Meta(min_length=1)]


def needs_of(parts: list[Part]) -> Iterator[Need]:
    """Yield read for the ranges and keys that a transaction has read, and write for the keys that it writes."""
    for part in parts:
        yield from ((READ, scanned.prefix) for scanned in part.ranges)
        yield from ((READ, key) for key, _ in part.reads)
        yield from ((WRITE, key) for key, _ in part.writes)
