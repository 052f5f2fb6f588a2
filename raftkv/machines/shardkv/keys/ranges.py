"""Answers RANGE: a page of the merged keys of several shards, or their number. This module must never write.

A page ends before the first key that a prepared transaction writes, because the commit may have been acknowledged. The
request fails with Locked only if the page would be empty: in a busy group, some shard always has a lock. A page also
ends, even if it is empty, where the engine would have to skip too many deleted rows.

With delimiters, each shard seeks past the subtree of a key that the page has.
"""

from __future__ import annotations

from bisect import insort
from typing import TYPE_CHECKING, Any, Final

from raftkv.machines.key_ranges import subtree_of
from raftkv.machines.records import Found, RangePage
from raftkv.machines.shardkv.keys.keyspace import EXPIRED_MAX, SKIPS_MAX, key_of, row_range
from raftkv.machines.shardkv.keys.page_cache import PAIRS_MAX, PageCache
from raftkv.protocol.errors import Locked
from raftkv.protocol.requests.reads import COUNT_ONLY, KEYS_ONLY, REVERSE, TYPED, UNPURGED, Range

if TYPE_CHECKING:
    from raftkv.machines.shardkv.keys.keyspace import Keyspace
    from raftkv.machines.shardkv.placement import Placement
    from raftkv.machines.shardkv.shards import Shard, Shards
    from raftkv.storage.engine import RowSource, StorageEngine

HEADS_BYTES_MAX: Final = 512 * 1024
"""A merge reads the first row of each shard again for every page. Beyond this total it leaves the other shards
unserved, and the client reads them separately."""
SEEKS_MAX: Final = 512
"""How often a page seeks past a subtree, in all its shards together. That takes about as long as a full page."""

Head = Any
"""A shard's next row in a merge: (key, row, the following rows, shard). Compiled code would copy a precise type."""


class RangeReads:
    """Serves the RANGE requests of one replica."""

    def __init__(self, shards: Shards, placement: Placement, keyspace: Keyspace) -> None:
        self._shards = shards
        self._serving = shards.serving
        self._placement = placement
        self._keyspace = keyspace
        self._cache = PageCache(shards)

    def read(self, engine: RowSource, request: Range, seeker: StorageEngine | None = None) -> RangePage:
        """Return the reply. Raise WrongGroup unless the first shard is served here, or Locked.

        `seeker` is `engine`, unless that is a pin. Without it a page ends where it would seek past a subtree. It also
        does on a cold engine, because those rows weren't prefetched.
        """
        self._placement.served(request.shard)
        if request.range_flags & COUNT_ONLY:
            page = self._count(engine, request)
        elif seeker is not None and self._is_cacheable(request):
            page = self._scan_cached(engine, request)
        else:
            page = self._scan(engine, request, seeker)
        page.origin = [self._shards.gid, self._shards.config_num, self._shards.history.end]
        return page

    def _is_cacheable(self, request: Range) -> bool:
        if request.max_pairs > PAIRS_MAX or request.delimiters:
            return False
        for number in request.shards:
            shard = self._serving.get(number)
            if shard is None or prepared_writes(shard, request.prefix, request.low, request.high):
                return False
        return True

    def _scan_cached(self, engine: RowSource, request: Range) -> RangePage:
        whole = self._cache.find(request)
        if whole is None:
            page = self._scan(engine, request, None)
            if page.is_plain and not page.unserved:
                self._cache.store(request, page)
            return page
        for number in request.shards:
            self._serving[number].reads += 1
        page, count = RangePage(), min(request.max_pairs, whole.count)
        page.keys, page.values, page.versions = whole.keys[:count], whole.values[:count], whole.versions[:count]
        page.count, page.resume = count, whole.resume
        if count < whole.count:
            page.resume = _resume_at(whole.keys[count], request.range_flags & REVERSE != 0)
        return page

    def _scan(self, engine: RowSource, request: Range, seeker: StorageEngine | None) -> RangePage:
        page = RangePage()
        heads: list[Head] = []
        heads_bytes = 0
        prefix, is_reverse = request.prefix, request.range_flags & REVERSE != 0
        self._stop_at_deleted_rows(page, engine, request)
        low, high = _bounds(page, request)
        locked_at, writer = None, b""
        for number in request.shards:
            shard = self._serving.get(number)
            if shard is None or heads_bytes > HEADS_BYTES_MAX:
                page.unserved.append(number)
                continue
            shard.reads += 1
            locked = prepared_writes(shard, prefix, low, high)
            if locked:
                key = max(locked) if is_reverse else min(locked)
                page.resume = locked_at = _resume_at(key, is_reverse)
                writer = shard.locks.writers[key]
                low, high = _bounds(page, request)
            if is_reverse:
                rows = self._keyspace.rows_back(engine, shard, prefix, low, high)
            else:
                rows = self._keyspace.rows(engine, shard, prefix, low, high)
            first = next(rows, None)
            if first is not None:
                row_key, row = first
                heads.append((key_of(shard, row_key), row, rows, shard))
                heads_bytes += len(row)
        covered = self._merge(page, heads, request, seeker)
        if page.resume is not None:
            page.resume = max(page.resume, covered)
        if writer and not page.keys and page.resume == locked_at:
            raise Locked(writer)
        page.count = len(page.keys)
        return page

    def _stop_at_deleted_rows(self, page: RangePage, engine: RowSource, request: Range) -> None:
        """Set `page.resume` to where the first shard has used its share of SKIPS_MAX, if any does."""
        skips_max, is_reverse = SKIPS_MAX // len(request.shards), request.range_flags & REVERSE != 0
        low, high = request.low, request.high
        for number in request.shards:
            shard = self._serving.get(number)
            if shard is not None:
                stop = self._keyspace.reach(engine, shard, request.prefix, low, high, skips_max, is_reverse).stop
                if stop is not None:
                    page.resume = stop
                    low, high = _bounds(page, request)

    def _merge(self, page: RangePage, heads: list[Head], request: Range, seeker: StorageEngine | None) -> bytes:
        """Fill the page with the keys before `page.resume`, and move that if the page is full earlier.

        Return the end of the last subtree that has a key in the page; it is empty if there is none.
        """
        heads.sort()
        is_reverse = request.range_flags & REVERSE != 0
        has_values, has_collections = not request.flags & KEYS_ONLY, request.flags & (KEYS_ONLY | TYPED) != 0
        pairs_left, bytes_left, skips_left = request.max_pairs, request.max_bytes, EXPIRED_MAX
        stop = page.resume
        prefix, delimiters, covered, seeks_left = request.prefix, request.delimiters, b"", SEEKS_MAX
        key: bytes
        row: bytes
        shard: Shard
        while heads:
            key, row, rows, shard = heads.pop(-1 if is_reverse else 0)
            if stop is not None and (key < stop) == is_reverse:
                break
            if not pairs_left or not skips_left or bytes_left <= 0:
                page.resume = _resume_at(key, is_reverse)
                break
            bytes_left -= len(key) + len(row)
            if covered and key < covered:
                if not seeks_left or seeker is None or seeker.waits.is_cold:
                    page.resume = covered
                    break
                seeks_left -= 1
                start, end = row_range(shard, prefix, covered, request.high if stop is None else stop)
                following, rows = seeker.skip(rows, start, end)
            else:
                try:
                    found = self._keyspace.decode(shard, key, row)
                except Locked:  # it has expired, and a prepared transaction has read it
                    page.is_plain = False
                    if not page.keys:
                        raise
                    page.resume = _resume_at(key, is_reverse)
                    break
                if found.value is None and request.flags & UNPURGED:
                    found, page.is_plain = Found(b"", found.version), False
                if found.value is None or (found.kind and not has_collections):
                    skips_left -= 1
                    page.is_plain = False
                else:
                    if found.kind or found.expires_ms:
                        page.is_plain = False
                        page.details.append([len(page.keys), *found.to_wire()[2:]])
                    page.keys.append(key)
                    page.values.append(found.value if has_values else b"")
                    page.versions.append(found.version)
                    pairs_left -= 1
                    if delimiters and (subtree := subtree_of(key, prefix, delimiters)) is not None:
                        if subtree.end is None:
                            page.resume = None
                            break
                        covered = subtree.end
                following = next(rows, None)
            if following is not None:
                row_key, row = following
                insort(heads, (key_of(shard, row_key), row, rows, shard))
        return covered

    def _count(self, engine: RowSource, request: Range) -> RangePage:
        """Count one shard after another, which needs no merge. Expired keys count towards the limits only."""
        page = RangePage()
        keyspace = self._keyspace
        rows_left, bytes_left, skips_left = request.max_pairs, request.max_bytes, SKIPS_MAX
        for number in request.shards:
            shard = self._serving.get(number)
            if shard is None or page.resume is not None:
                page.unserved.append(number)
                continue
            shard.reads += 1
            stop, skips = keyspace.reach(engine, shard, request.prefix, request.low, request.high, skips_left)
            skips_left -= skips
            locked = min(prepared_writes(shard, request.prefix, request.low, stop or request.high), default=None)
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


def prepared_writes(shard: Shard, prefix: bytes, low: bytes, high: bytes | None) -> list[bytes]:
    """Return the keys in [low, high) with this prefix that prepared transactions write. They may have no rows."""
    writers = shard.locks.writers
    return [key for key in writers if key.startswith(prefix) and key >= low and (high is None or key < high)]


def _resume_at(key: bytes, is_reverse: bool) -> bytes:
    """Return the bound of a page that begins with `key`."""
    return key + b"\0" if is_reverse else key


def _bounds(page: RangePage, request: Range) -> tuple[bytes, bytes | None]:
    """Return the request's bounds, cut at `page.resume`."""
    if page.resume is None:
        return request.low, request.high
    return (page.resume, request.high) if request.range_flags & REVERSE else (request.low, page.resume)
