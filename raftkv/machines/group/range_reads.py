"""Answers RANGE: a page of the merged keys of several shards, or their number. This module must never write.

A page ends before the first key that a prepared transaction writes, because the commit may have been acknowledged. The
request fails with Locked only if the page would be empty: in a busy group, some shard always has a lock. A page also
ends, even if it is empty, where the engine would have to skip too many deleted rows.
"""

from __future__ import annotations

from heapq import heapify, heappop, heapreplace
from typing import TYPE_CHECKING, Any, Final

from raftkv.machines.group.keyspace import EXPIRED_MAX, SKIPS_MAX, key_of
from raftkv.machines.records import RangePage
from raftkv.protocol.errors import Locked
from raftkv.protocol.messages import COUNT_ONLY, KEYS_ONLY, TYPED, RangeBody

if TYPE_CHECKING:
    from raftkv.machines.group.keyspace import Keyspace
    from raftkv.machines.group.placement import Placement
    from raftkv.machines.group.shards import Shard, Shards
    from raftkv.storage.engine import StorageEngine

HEADS_BYTES_MAX: Final = 512 * 1024
"""A merge reads the first row of each shard again for every page. Beyond this total it leaves the other shards
unserved, and the client reads them separately."""

Head = Any
"""A shard's next row in a merge: (key, row, the following rows, shard). Compiled code would copy a precise type."""


class RangeReads:
    """Serves the RANGE requests of one replica."""

    def __init__(self, shards: Shards, placement: Placement, keyspace: Keyspace) -> None:
        self._serving = shards.serving
        self._placement = placement
        self._keyspace = keyspace

    def read(self, engine: StorageEngine, request: RangeBody) -> RangePage:
        """Return the reply. Raise WrongGroup unless the first shard is served here, or Locked."""
        self._placement.served(request.shard)
        return self._count(engine, request) if request.range_flags & COUNT_ONLY else self._scan(engine, request)

    def _scan(self, engine: StorageEngine, request: RangeBody) -> RangePage:
        page = RangePage()
        heads: list[Head] = []
        heads_bytes = 0
        page.resume = self._merge_stop(engine, request)
        high, writer = request.high if page.resume is None else page.resume, b""
        for number in request.shards:
            shard = self._serving.get(number)
            if shard is None or heads_bytes > HEADS_BYTES_MAX:
                page.unserved.append(number)
                continue
            locked = first_prepared_write(shard, request.prefix, request.low, high)
            if locked is not None:
                page.resume, high, writer = locked, locked, shard.locks.writers[locked]
            rows = self._keyspace.rows(engine, shard, request.prefix, request.low, high)
            first = next(rows, None)
            if first is not None:
                row_key, row = first
                heads.append((key_of(shard, row_key), row, rows, shard))
                heads_bytes += len(row)
        self._merge(page, heads, request)
        if writer and not page.keys and page.resume == high:
            raise Locked(writer)
        page.count = len(page.keys)
        return page

    def _merge_stop(self, engine: StorageEngine, request: RangeBody) -> bytes | None:
        """Return the lowest key at which a shard has used its share of SKIPS_MAX, or None."""
        high, skips_max = request.high, SKIPS_MAX // len(request.shards)
        for number in request.shards:
            shard = self._serving.get(number)
            if shard is not None:
                high = self._keyspace.reach(engine, shard, request.prefix, request.low, high, skips_max).stop or high
        return None if high == request.high else high

    def _merge(self, page: RangePage, heads: list[Head], request: RangeBody) -> None:
        """Fill the page with the keys below `page.resume`, and lower that if the page is full earlier."""
        heapify(heads)
        has_values, has_collections = not request.flags & KEYS_ONLY, request.flags & (KEYS_ONLY | TYPED) != 0
        pairs_left, bytes_left, skips_left = request.max_pairs, request.max_bytes, EXPIRED_MAX
        locked = page.resume
        key: bytes
        row: bytes
        shard: Shard
        while heads:
            key, row, rows, shard = heads[0]
            if locked is not None and key >= locked:
                return
            if not pairs_left or not skips_left or bytes_left <= 0:
                page.resume = key
                return
            try:
                found = self._keyspace.decode(shard, key, row)
            except Locked:  # it has expired, and a prepared transaction has read it
                if not page.keys:
                    raise
                page.resume = key
                return
            bytes_left -= len(key) + len(row)
            if found.value is None or (found.kind and not has_collections):
                skips_left -= 1
            else:
                if found.kind or found.expires_ms:
                    page.details.append([len(page.keys), *found.to_wire()[2:]])
                page.keys.append(key)
                page.values.append(found.value if has_values else b"")
                page.versions.append(found.version)
                pairs_left -= 1
            following = next(rows, None)
            if following is None:
                heappop(heads)
            else:
                row_key, row = following
                heapreplace(heads, (key_of(shard, row_key), row, rows, shard))

    def _count(self, engine: StorageEngine, request: RangeBody) -> RangePage:
        """Count one shard after another, which needs no merge. Expired keys count towards the limits only."""
        page = RangePage()
        keyspace = self._keyspace
        rows_left, bytes_left, skips_left = request.max_pairs, request.max_bytes, SKIPS_MAX
        for number in request.shards:
            shard = self._serving.get(number)
            if shard is None or page.resume is not None:
                page.unserved.append(number)
                continue
            stop, skips = keyspace.reach(engine, shard, request.prefix, request.low, request.high, skips_left)
            skips_left -= skips
            locked = first_prepared_write(shard, request.prefix, request.low, stop or request.high)
            page.resume, writer = (stop, None) if locked is None else (locked, shard.locks.writers[locked])
            high = request.high if page.resume is None else page.resume
            for row_key, row in keyspace.rows(engine, shard, request.prefix, request.low, high):
                if not rows_left or bytes_left <= 0:
                    page.resume = key_of(shard, row_key)
                    break
                if keyspace.is_live(shard, row):
                    page.count += 1
                elif (reader := shard.locks.of_prepared(key_of(shard, row_key), b"")) is not None:
                    page.resume, writer = key_of(shard, row_key), reader
                    break
                rows_left -= 1
                bytes_left -= len(row)
            if writer is not None and number == request.shard and rows_left == request.max_pairs:
                raise Locked(writer)
        return page


def first_prepared_write(shard: Shard, prefix: bytes, low: bytes, high: bytes | None) -> bytes | None:
    """Return the lowest key in [low, high) with this prefix that a prepared transaction writes. It may have no row."""
    writers = shard.locks.writers
    keys = [key for key in writers if key.startswith(prefix) and key >= low and (high is None or key < high)]
    return min(keys) if keys else None
