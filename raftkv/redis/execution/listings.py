"""KEYS, SCAN, DBSIZE and RANDOMKEY in a script or MULTI. They read ranges of its transaction, whose commit fails if
another client has changed a key in them.

A transaction's ranges cover all shards. So SCAN goes through the keys in ascending order here, instead of shard by
shard, and the transaction depends only on the keys up to its cursor, or slightly beyond.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import NamedTuple

from raftkv.client.ranges.groups import Pair
from raftkv.client.snapshots import _PinnedKV
from raftkv.client.txn.scanned import ScanOptions
from raftkv.client.txn.transaction import Transaction
from raftkv.machines.slots import shard_of
from raftkv.protocol.limits import TXN_KEYS_MAX
from raftkv.redis.execution.cursors import ScanPosition
from raftkv.redis.execution.scanning import EVERYTHING, KEYS_MAX, KEYS_PAGE, Scanner, Scope

AHEAD_MAX = 1_000
"""A script that continues its SCAN reads as many keys ahead as it has already seen, up to this number."""


class _Listed(NamedTuple):
    """The first `limit` pairs behind the key `after`. `positions` says where the page behind a cursor's key begins."""

    after: bytes | None
    limit: int
    pairs: list[Pair]
    positions: dict[bytes | None, int]


class TransactionScanner(Scanner):
    """A `Scanner` for one attempt of a transaction. Its methods raise TooLarge beyond the transaction's limits."""

    random_among = 10

    def __init__(self, outer: Scanner, txn: Transaction) -> None:
        super().__init__(outer._kv, outer._rng, outer._here, outer.cursors, outer._timeout_s)
        self._rounds = outer._rounds
        self._txn = txn
        self._listed: dict[tuple[Scope, bytes], _Listed] = {}

    async def count(self, scope: Scope) -> int:
        async def counted(shards: int) -> int:
            return sum([len(page) async for page in self.pages(shards, scope)])

        return await self._of_one_moment(counted)

    async def pages(self, shards: int, scope: Scope = EVERYTHING, prefix: bytes = b"") -> AsyncIterator[list[Pair]]:
        pairs, _ = await self._page(scope, prefix, None, TXN_KEYS_MAX + 1)
        yield self._unseen(scope, ScanPosition(shards), pairs)

    async def _look_at(
        self, scope: Scope, place: ScanPosition, prefix: bytes, count: int
    ) -> tuple[ScanPosition, list[Pair]]:
        pairs, last_key = await self._page(scope, prefix, place.floor, count)
        behind = ScanPosition(place.wanted, place.wanted) if last_key is None else place._replace(floor=last_key)
        return behind, self._unseen(scope, place, pairs)

    def _unseen(self, scope: Scope, place: ScanPosition, pairs: list[Pair]) -> list[Pair]:
        """Return the pairs that are still ahead of `place`, with their names in the database."""
        shards, skipped = self._txn._shards, len(scope.prefix)
        return [(key[skipped:], value) for key, value in pairs if place.precedes(shard_of(key, shards), key)]

    async def _page(
        self, scope: Scope, prefix: bytes, after: bytes | None, count: int
    ) -> tuple[list[Pair], bytes | None]:
        """Return the next `count` pairs behind `after`, and the last one's key; None if the range ends before that.

        A transaction may have only a few ranges. So consecutive pages extend one range, by reading it again.
        """
        listed = self._listed.get((scope, prefix))
        if listed is None or after not in listed.positions:
            listed = _Listed(after, 0, [], {after: 0})
        at = listed.positions[after]
        if at + count > listed.limit == len(listed.pairs):
            limit = max(at + count, min(at + count + min(at, AHEAD_MAX), TXN_KEYS_MAX))
            pairs: list[Pair] = []
            for keys in scope.ranges(prefix, listed.after):
                pairs += await self._txn._scan(keys, ScanOptions(limit - len(pairs), False, True))
            listed = self._listed[scope, prefix] = listed._replace(limit=limit, pairs=pairs)
        page = listed.pairs[at : at + count]
        if len(page) < count:
            return page, None
        last_key, _ = page[-1]
        listed.positions[last_key] = at + count
        return page, last_key


class SnapshotScanner(TransactionScanner):
    """For a transaction that reads from a snapshot, and must not write. It records no ranges, and so has no limits."""

    def __init__(self, outer: Scanner, txn: Transaction) -> None:
        super().__init__(outer, txn)
        assert txn._pins is not None
        self._kv = _PinnedKV(outer._kv, txn._pins)

    async def count(self, scope: Scope) -> int:
        return await Scanner.count(self, scope)

    async def pages(self, shards: int, scope: Scope = EVERYTHING, prefix: bytes = b"") -> AsyncIterator[list[Pair]]:
        place = ScanPosition(shards)
        while place.left:
            place, page = await self._look_at(scope, place, prefix, KEYS_PAGE)
            yield page

    async def _page(
        self, scope: Scope, prefix: bytes, after: bytes | None, count: int
    ) -> tuple[list[Pair], bytes | None]:
        pairs: list[Pair] = []
        count = min(count, KEYS_MAX)
        for keys in scope.ranges(prefix, after):
            async for batch in self._kv._scanner(keys, keys_only=True).batches(count - len(pairs)):
                pairs += batch
            if len(pairs) == count:
                last_key, _ = pairs[-1]
                return pairs, last_key
        return pairs, None
