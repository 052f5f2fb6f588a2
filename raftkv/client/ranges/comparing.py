"""Compares two prefixes by merging their scans, in bounded memory.

Two values are equal if they have the same type and contents, and either both or neither have a TTL. Remaining times are
not compared, because they differ with every read.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator
from hashlib import blake2b
from typing import TYPE_CHECKING, NamedTuple

import msgpack

from raftkv.client.ranges.groups import Pair
from raftkv.client.tasks import gather_ordered
from raftkv.client.values import Collection, Value
from raftkv.machines.collections import operations as op
from raftkv.protocol.errors import Conflict

if TYPE_CHECKING:
    from raftkv.client.collections import Collections


class Side(NamedTuple):
    """The pairs that begin with `prefix`, in key order. `collections` reads their elements."""

    prefix: bytes
    batches: AsyncIterator[list[Pair]]
    collections: Collections

    @classmethod
    def scanned(cls, collections: Collections, prefix: bytes) -> Side:
        return cls(prefix, collections.scan(prefix), collections)


class Match(NamedTuple):
    """What each side has under `name`, which is a key without the side's prefix."""

    name: bytes
    old: Value | None
    new: Value | None


class _Cursor:
    def __init__(self, side: Side) -> None:
        self.pairs: list[Pair] = []
        self.is_done = False
        self._batches = side.batches

    async def fill(self) -> None:
        while not self.pairs and not self.is_done:
            batch = await anext(self._batches, None)
            self.pairs, self.is_done = batch or [], batch is None


async def matches(old: Side, new: Side, *, skips_equal: bool) -> AsyncGenerator[list[Match], None]:
    """Yield all names of both sides in order. `skips_equal` omits equal strings that have no TTL."""
    left, right = _Cursor(old), _Cursor(new)
    old_start, new_start = len(old.prefix), len(new.prefix)
    while True:
        await gather_ordered((left.fill(), right.fill()), 2)
        olds, news = left.pairs, right.pairs
        if not olds and not news:
            return
        found = [] if news else [Match(key[old_start:], value, None) for key, value in olds]
        found += [] if olds else [Match(key[new_start:], None, value) for key, value in news]
        old_at, new_at = 0 if news else len(olds), 0 if olds else len(news)
        while old_at < len(olds) and new_at < len(news):
            (old_key, before), (new_key, after) = olds[old_at], news[new_at]
            old_name, new_name = old_key[old_start:], new_key[new_start:]
            if old_name == new_name:
                if not (skips_equal and type(before) is type(after) is Value and before.value == after.value):
                    found.append(Match(old_name, before, after))
                old_at, new_at = old_at + 1, new_at + 1
            elif old_name < new_name:
                found.append(Match(old_name, before, None))
                old_at += 1
            else:
                found.append(Match(new_name, None, after))
                new_at += 1
        left.pairs, right.pairs = olds[old_at:], news[new_at:]
        if found:
            yield found


async def is_equal(old: Side, new: Side, match: Match) -> bool:
    """Return whether the two values are equal. A collection that changes while it is read equals nothing."""
    name, before, after = match
    if before is None or after is None or (before.ttl_s is None) != (after.ttl_s is None):
        return False
    if type(before) is not Collection or type(after) is not Collection:
        return type(before) is type(after) and before.value == after.value
    try:
        return before.kind == after.kind and await _digest(old, name, before) == await _digest(new, name, after)
    except Conflict:
        return False


async def _digest(side: Side, name: bytes, found: Collection) -> int:
    """Add up the hashes of the elements. Only those of lists and streams include their position."""
    width = 2 if found.kind in (op.HASH, op.SORTED_SET) else 1
    step = int(found.kind in (op.LIST, op.STREAM))
    total = position = 0
    async for chunk in side.collections.chunks(side.prefix + name, found):
        for at in range(0, len(chunk), width):
            total += int.from_bytes(blake2b(msgpack.packb([position, *chunk[at : at + width]])).digest())
            position += step
    return total
