"""The keys and values of a group's shards: the only module that decodes, writes or deletes a value row.

The exception is a whole shard, whose rows `imports.py` copies and `Shards.leave` drops without interpreting them.
`tests/machines/shardkv/keys/test_keyspace.py` enforces this.

There is one method for each kind of change, and each maintains the shard's revision, its delete traces, the expiry
index, the history that watches read, and the journals. Callers check that the shard is served and that no lock forbids
the change.

A key's version is the revision of its last write. An absent key has the shard's last-delete revision. An expired key
that isn't purged yet has its own version with a flag set, so a transaction that read the value detects the expiry.

The keys of a prepared transaction must not change after its vote. An expired key that such a transaction has locked is
therefore not purged, and reads of that key fail with `Locked` until the transaction ends.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, Final
from zlib import crc32

from raftkv.machines.collections.editor import generation_of
from raftkv.machines.collections.events import event_of
from raftkv.machines.collections.operations import EXPIRE as EXPIRE_COLLECTION
from raftkv.machines.collections.operations import TYPE_NAMES
from raftkv.machines.commands.maintenance import Purge
from raftkv.machines.records import Found, Item, Pair, Root
from raftkv.machines.results import OK, Result
from raftkv.machines.revisions import EXPIRED_MARK
from raftkv.machines.rows import (
    VALUE_FLAGS_OFFSET,
    VALUE_HEADER,
    VALUE_HEADER_BYTES,
    VALUE_VERSION_OFFSET,
    expiry_key,
    expiry_of,
    from_bytes,
    kind_of,
    pack_value,
    prefix_end,
    unpack_value,
)
from raftkv.machines.shardkv.changes.history import CLEARED, LARGE_BYTES_MIN, RESTORED
from raftkv.machines.shardkv.keys.clearing import few_rows, ranges_to_clear
from raftkv.machines.shardkv.keys.delete_marks import (
    MARKED_KEYS_MAX,
    forget_marks,
    last_deleted_version,
    mark_deleted,
    raise_floor,
)
from raftkv.machines.shardkv.keys.expiry import HELD_MS, ExpiryIndex
from raftkv.protocol import errors
from raftkv.protocol.cluster_versions import COLLECTIONS_VERSION
from raftkv.protocol.limits import NUMBER_MAX, SCAN_BYTES_MAX, SCAN_PAIRS_MAX
from raftkv.protocol.replies.journals import NOT_KEPT, WAS_ABSENT, WAS_COLLECTION, WAS_EXPIRED, WAS_STRING
from raftkv.protocol.replies.watches import COLLECTION, DELETE, EXPIRE, PUT, TTL
from raftkv.protocol.runtime.long_work import note_work
from raftkv.storage.deleted_rows import ROW_BYTES_MIN
from raftkv.storage.engine import Reach, Run

if TYPE_CHECKING:
    from raftkv.machines.shardkv.shards import Shard, Shards
    from raftkv.storage.engine import Overlay, RowSource, StorageEngine

TRACE_BUCKETS: Final = 1_024
"""A shard's keys are hashed into this many buckets. For each, a replica remembers the revision of its last delete."""
TRACED_KEYS_MAX: Final = TRACE_BUCKETS // 4
"""A larger slice of a prefix deletion raises all buckets: a few such slices would do that anyway."""
EXPIRED_MAX: Final = 1_000
"""A page ends after skipping this many expired keys. That takes 2 ms: a skipped key costs as much as a returned one."""
SKIPS_MAX: Final = 8_192
"""A request ends after the engine has skipped about this many deleted rows, which takes as long."""
_ABSENT: Final = Found(None, 0)
_SUMMARY_KIND: Final = 0
"""The offset of the collection's type in a summary; see `put_collection`."""

_pack_header: Final = VALUE_HEADER.pack


class Keyspace:
    """Reads and changes the keys in the shards of one group. `expiry` knows when the next `Purge` is due."""

    def __init__(self, shards: Shards) -> None:
        self._shards = shards
        self._history = shards.history
        self._journals = shards.journals
        self._history.decode_row = unpack_value
        self.expiry = ExpiryIndex(shards)
        self.on_rows_due: Callable[[Overlay, Shard, list[bytes]], None] | None = None
        """`Purge` calls this with the suffixes that were given to `expiry.schedule_row`."""

    # ---- reads for clients

    def read(self, engine: RowSource, shard: Shard, key: bytes) -> Found:
        """Read a key. Its remaining time is as of the last applied entry.

        Raise Locked if the key has expired while a prepared transaction holds it.
        """
        row = engine.get(shard.value_prefix + key)
        if row is None:
            traces = shard.delete_traces
            trace = shard.last_delete_revision if traces is None else traces[crc32(key) % TRACE_BUCKETS]
            return Found(None, self._absent_version(shard), 0, 0, trace)
        if row[VALUE_FLAGS_OFFSET]:
            return self._read_flagged(shard, key, row)
        # `unpack_value`, inlined
        return Found(row[VALUE_HEADER_BYTES:], from_bytes(row[VALUE_VERSION_OFFSET:VALUE_HEADER_BYTES]))

    def value(self, engine: RowSource, shard: Shard, key: bytes) -> bytes | None:
        """Return `read(...).value`, without the cost of the record. Raise WrongType for a collection."""
        row = engine.get(shard.value_prefix + key)
        if row is None:
            return None
        if row[VALUE_FLAGS_OFFSET]:
            return as_string(self._read_flagged(shard, key, row)).value
        return row[VALUE_HEADER_BYTES:]

    def read_header(self, engine: StorageEngine, shard: Shard, key: bytes) -> Found:
        """Like `read`, but the value may be truncated, and an absent key has no trace."""
        row = engine.head(shard.value_prefix + key)
        return Found(None, self._absent_version(shard)) if row is None else self.decode(shard, key, row)

    def last_version(self, engine: RowSource, shard: Shard, key: bytes, absent: Found) -> int:
        """Return an upper bound of the versions that an absent key has had. `absent` is the result of `read`."""
        if absent.trace & EXPIRED_MARK:
            return absent.trace ^ EXPIRED_MARK
        return min(absent.trace, last_deleted_version(engine, shard, self._shards.count, key))

    def page(
        self,
        engine: RowSource,
        shard: Shard,
        prefix: bytes,
        after_key: bytes | None,
        max_pairs: int,
        max_bytes: int,
        skips_max: int,
    ) -> tuple[list[list[Any]], bool | bytes]:
        """Return a page of the keys that begin with `prefix` and follow `after_key`, and whether there are more.

        The page is in wire form: for each key, ascending, the key followed by `Found.to_wire`. If the second value is
        True, the next page begins after this page's last key. If it is a key, the next page begins after that key: a
        page ends after skipping many expired keys or `skips_max` deleted rows, even if it is empty.

        `max_pairs` and `max_bytes`, which counts keys and values, are capped at the protocol's limits. The first pair
        is returned whatever its size, so that the scan makes progress. Raise Locked as `read` does.
        """
        base = shard.value_prefix
        pairs_left = max(1, min(max_pairs, SCAN_PAIRS_MAX))
        bytes_left = min(max_bytes, SCAN_BYTES_MAX)
        expired_left = EXPIRED_MAX
        start, end = base + prefix, prefix_end(base + prefix)
        if after_key is not None:
            start = max(start, base + after_key + b"\x00")
        page: list[list[Any]] = []
        if start >= end:
            return page, False
        stop = engine.reach(start, end, skips_max).stop
        for row_key, row in engine.scan(start, end if stop is None else stop + b"\x00"):
            key = row_key[len(base) :]
            flags = row[VALUE_FLAGS_OFFSET]
            value, *rest = self._read_flagged(shard, key, row).to_wire() if flags else unpack_value(row)
            if value is None:
                expired_left -= 1
                if expired_left:
                    continue
                return page, key
            bytes_left -= len(key) + len(value)
            if page and (pairs_left == 0 or bytes_left < 0):
                return page, True
            page.append([key, value, *rest])
            pairs_left -= 1
        if stop is None:
            return page, False
        stop_key = key_of(shard, stop)
        return page, any(key == stop_key for key, *_ in page[-1:]) or stop_key

    def pairs(self, rows: Overlay | RowSource, shard: Shard, start: bytes, clock_ms: int) -> Iterator[Pair | Root]:
        """Yield the pairs from key `start` on that haven't expired at `clock_ms`, ascending. Locks are ignored."""
        base = shard.value_prefix
        for row_key, row in rows.scan(base + start, prefix_end(base)):
            if not row[VALUE_FLAGS_OFFSET]:
                yield Pair(row_key[len(base) :], row[VALUE_HEADER_BYTES:], 0)  # `unpack_value`, inlined
            elif not 0 < (expires_ms := expiry_of(row)) <= clock_ms:
                value, _ = unpack_value(row)
                key, left_ms = row_key[len(base) :], expires_ms and expires_ms - clock_ms
                if kind_of(row):
                    yield Root(key, value, left_ms, kind_of(row))
                else:
                    yield Pair(key, value, left_ms)

    def stored(
        self, engine: RowSource, shard: Shard, prefix: bytes, low: bytes, high: bytes | None
    ) -> Iterator[tuple[bytes, bytes, int, int]]:
        """Yield (key, value, version, type) of the keys in [low, high) that begin with `prefix`, ascending.

        This is the state that the history describes: locks are ignored, and an expired key remains until its purge.
        """
        for row_key, row in self.rows(engine, shard, prefix, low, high):
            value, version = unpack_value(row)
            yield key_of(shard, row_key), b"" if kind_of(row) else value, version, kind_of(row)

    def rows(
        self, source: Overlay | RowSource, shard: Shard, prefix: bytes, low: bytes, high: bytes | None
    ) -> Iterator[tuple[bytes, bytes]]:
        """Return the rows of the keys in [low, high) that begin with `prefix`, ascending, including expired ones.

        Use `key_of`, `decode` and `is_live` to interpret them. A record for each row would double the cost of a count.
        """
        start, end = row_range(shard, prefix, low, high)
        return source.scan(start, end)

    def rows_back(
        self, engine: RowSource, shard: Shard, prefix: bytes, low: bytes, high: bytes | None
    ) -> Iterator[tuple[bytes, bytes]]:
        """Like `rows`, but descending."""
        start, end = row_range(shard, prefix, low, high)
        return engine.scan_back(start, end)

    def reach(
        self,
        engine: RowSource,
        shard: Shard,
        prefix: bytes,
        low: bytes,
        high: bytes | None,
        skips_max: int,
        is_reverse: bool = False,
    ) -> Reach:
        """Return the key, above `low`, at which `rows` should stop so that it skips about `skips_max` deleted rows.

        The result differs between replicas, so applying a command must never depend on it.
        """
        start, end = row_range(shard, prefix, low, high)
        reach = engine.reach(start, end, skips_max, is_reverse)
        return reach if reach.stop is None else Reach(key_of(shard, reach.stop), reach.skips)

    def decode(self, shard: Shard, key: bytes, row: bytes) -> Found:
        """Like `read`, for one of `rows`."""
        if row[VALUE_FLAGS_OFFSET]:
            return self._read_flagged(shard, key, row)
        return Found(row[VALUE_HEADER_BYTES:], from_bytes(row[VALUE_VERSION_OFFSET:VALUE_HEADER_BYTES]))

    def is_live(self, shard: Shard, row: bytes) -> bool:
        return not row[VALUE_FLAGS_OFFSET] or not self._has_expired(shard, row)

    def _read_flagged(self, shard: Shard, key: bytes, row: bytes) -> Found:
        value, version = unpack_value(row)
        expires_ms = expiry_of(row)
        ttl_ms = expires_ms - self._shards.clock_ms(shard)
        if ttl_ms > 0 or not expires_ms:
            return Found(value, version, ttl_ms if expires_ms else 0, expires_ms, 0, kind_of(row))
        readers = shard.locks.readers.get(key)
        if readers:
            raise errors.Locked(min(readers))
        return Found(None, version | EXPIRED_MARK, 0, 0, version | EXPIRED_MARK)

    # ---- reads for commands, which check locks themselves

    def live(self, view: Overlay, shard: Shard, key: bytes) -> Found:
        """Read a key for a write outside transactions, for which an absent or expired key has version 0."""
        row = view.get(shard.value_prefix + key)
        if row is None or (row[VALUE_FLAGS_OFFSET] and self._has_expired(shard, row)):
            return _ABSENT
        if row[VALUE_FLAGS_OFFSET]:
            return self._read_flagged(shard, key, row)
        return Found(row[VALUE_HEADER_BYTES:], from_bytes(row[VALUE_VERSION_OFFSET:VALUE_HEADER_BYTES]))

    def live_version(self, view: Overlay, shard: Shard, key: bytes) -> int:
        """Return `live(...).version`, which needs only the row's header."""
        row = view.head(shard.value_prefix + key)
        if row is None or not self.is_live(shard, row):
            return 0
        return from_bytes(row[VALUE_VERSION_OFFSET:VALUE_HEADER_BYTES])

    def unpurged(self, rows: Overlay | RowSource, shard: Shard, key: bytes) -> Found:
        """Like `live`, but an expired key remains until its purge. The result has no remaining time."""
        row = rows.get(shard.value_prefix + key)
        if row is None:
            return _ABSENT
        value, version = unpack_value(row)
        return Found(value, version, 0, expiry_of(row), 0, kind_of(row))

    def string_bytes(self, rows: RowSource, shard: Shard, key: bytes) -> int:
        """Return the size of the key's string; 0 if the key is absent, has expired, or holds a collection."""
        row = rows.get(shard.value_prefix + key)
        if row is None or kind_of(row) or not self.is_live(shard, row):
            return 0
        value, _ = unpack_value(row)
        return len(value)

    def version(self, view: Overlay, shard: Shard, key: bytes) -> int:
        """Return the key's version, by which a transaction detects whether the key has changed since it was read."""
        row = view.head(shard.value_prefix + key)
        if row is None:
            return self._absent_version(shard)
        version = from_bytes(row[VALUE_VERSION_OFFSET:VALUE_HEADER_BYTES])
        return version | EXPIRED_MARK if row[VALUE_FLAGS_OFFSET] and self._has_expired(shard, row) else version

    def _has_expired(self, shard: Shard, row: bytes) -> bool:
        return 0 < expiry_of(row) <= self._shards.clock_ms(shard)

    def _absent_version(self, shard: Shard) -> int:
        return shard.last_delete_revision | self._shards.absent_mark

    # ---- changes

    def put(self, view: Overlay, shard: Shard, key: bytes, value: bytes, ttl_ms: int, expires_ms: int) -> int:
        """Store a value at the shard's next revision, and return that. The two times are those of an `Item`."""
        self.next_revision(shard)
        self._store(view, shard, PUT, key, value, ttl_ms, expires_ms)
        return shard.revision

    def set_ttl(self, view: Overlay, shard: Shard, key: bytes, found: Found, ttl_ms: int) -> int:
        """Set a key's time to live, or remove it if `ttl_ms` is 0, and return its new version.

        `found` is the key's current value, which the caller has read.
        """
        assert found.value is not None
        self.next_revision(shard)
        if found.kind:
            summary = bytes((found.kind, event_of([EXPIRE_COLLECTION, ttl_ms])))
            self.put_collection(view, shard, key, summary, found.value, ttl_ms, 0)
        else:
            self._store(view, shard, TTL, key, found.value, ttl_ms, 0)
        return shard.revision

    def put_collection(
        self, view: Overlay, shard: Shard, key: bytes, summary: bytes, value: bytes, ttl_ms: int, expires_ms: int
    ) -> None:
        """Store a collection at the shard's current revision. `summary` is its type, followed by its events."""
        if shard.retained:
            self._record(view, shard, COLLECTION, key)
        self._history.add(shard.number, shard.revision, COLLECTION, key, summary, ttl_ms)
        self._write_row(view, shard, key, summary[_SUMMARY_KIND], value, ttl_ms, expires_ms)

    def remove(self, view: Overlay, shard: Shard, key: bytes) -> None:
        """Delete a key at the shard's current revision, if it has a row."""
        row = view.head(shard.value_prefix + key)
        if row is not None:
            self._remove(view, shard, DELETE, key, row)

    def remove_collection(self, view: Overlay, shard: Shard, key: bytes, summary: bytes) -> None:
        """Like `remove`. If there is no row, the same batch created the key, and a WATCH must still notice that."""
        row = view.get(shard.value_prefix + key)
        if row is None:
            self._trace_delete(view, shard, key, shard.revision)
        else:
            self._remove(view, shard, DELETE, key, row, summary)

    def purge_now(self, view: Overlay, shard: Shard, key: bytes) -> None:
        """Purge the key if it has expired. No prepared transaction may hold it."""
        row = view.get(shard.value_prefix + key)
        if row is not None and self._has_expired(shard, row):
            self.next_revision(shard)
            self._remove(view, shard, EXPIRE, key, row)

    def delete(self, view: Overlay, shard: Shard, key: bytes) -> bool:
        """Delete a key at the shard's next revision. Return False, and change nothing, if it is absent or expired."""
        row = view.head(shard.value_prefix + key)
        if row is None or (row[VALUE_FLAGS_OFFSET] and self._has_expired(shard, row)):
            return False
        self.next_revision(shard)
        self._remove(view, shard, DELETE, key, row)
        return True

    def commit(self, view: Overlay, shard: Shard, writes: list[tuple[bytes, Item | None]]) -> int:
        """Apply a transaction's writes at one new revision, and return it; the current one if nothing changes."""
        changes = [
            (key, item) for key, item in writes if item is not None or view.head(shard.value_prefix + key) is not None
        ]
        if changes:
            self.next_revision(shard)
        for key, item in changes:
            note_work()
            if item is None:
                self.remove(view, shard, key)
            else:
                self._store(view, shard, PUT, key, item.value, item.ttl_ms, item.expires_ms)
        return shard.revision

    def purge(self, view: Overlay, command: Purge) -> Result:
        """Delete the expired keys at one revision. Return [0, number of keys examined]."""
        shard = self._shards.serving.get(command.shard)
        if shard is None:
            return [OK, 0]
        clock_ms, before = self._shards.clock_ms(shard), shard.revision
        checks = self.expiry.take_due(view, shard, command.rows_max)
        for index_key, key, is_suffix in checks:
            view.delete(index_key)
            row = None if is_suffix else view.head(shard.value_prefix + key)
            if row is None:
                continue
            expires_ms = expiry_of(row)
            if expires_ms > clock_ms:
                self.expiry.schedule(view, shard, expires_ms, key)
            elif expires_ms and shard.locks.of_prepared(key, b"") is not None:
                self.expiry.schedule(view, shard, clock_ms + HELD_MS, key)
            elif expires_ms:
                if shard.revision == before:
                    self.next_revision(shard)
                self._remove(view, shard, EXPIRE, key, row)
        if self.on_rows_due is not None:
            self.on_rows_due(view, shard, [suffix for _, suffix, is_suffix in checks if is_suffix])
        return [OK, len(checks)]

    def clear(self, view: Overlay, shard: Shard, prefix: bytes, spared: bytes, held: list[bytes]) -> bool:
        """Delete the keys that begin with `prefix` at one revision, except `held` and those with prefix `spared`.

        Return True if there were so many that ranges were deleted, without enumerating the keys.
        """
        ranges = ranges_to_clear(shard.value_prefix, prefix, spared, held)
        row_keys = few_rows(view, ranges)
        if row_keys is None:
            for start, end in ranges:
                view.delete_range(start, end)
            self.next_revision(shard)
            _reset_traces(view, shard)
            self._journals.restart(view, shard, prefix, spared)
            self._history.add(shard.number, shard.revision, CLEARED, prefix, spared, 0)
            return True
        if row_keys:
            self.next_revision(shard)
        for row_key in row_keys:
            self.remove(view, shard, row_key[len(shard.value_prefix) :])
        return False

    def delete_rows(self, view: Overlay, shard: Shard, rows: list[tuple[bytes, bytes]], has_gaps: bool) -> None:
        """Delete these results of `rows` at one new revision, if there are any. See `Slice` for `has_gaps`.

        Each is deleted individually, so that watches and a migration's change list see its key.
        """
        if not rows:
            return
        self.next_revision(shard)
        versions = [_version_in(row) for _, row in rows]
        floor = -1
        if len(rows) > MARKED_KEYS_MAX:
            floor = sorted(versions)[-1 - MARKED_KEYS_MAX]
            raise_floor(view, shard, floor)
        row_keys: list[bytes] = []
        keys: list[bytes] = []
        size_bytes, key_offset, is_traced = 0, len(shard.value_prefix), len(rows) <= TRACED_KEYS_MAX
        for position, (row_key, row) in enumerate(rows):  # mypyc has no native `zip(strict=True)`
            if len(row) >= ROW_BYTES_MIN:
                view.get(row_key)  # the engine reclaims a large row's space promptly only if it has seen its size
            size_bytes += len(row_key) + len(row)
            key = row_key[key_offset:]  # `key_of`, inlined
            row_keys.append(row_key)
            keys.append(key)
            if shard.retained and key.startswith(shard.retained):
                self._record_row(view, shard, DELETE, key, row)
            view.delete(row_key)
            if versions[position] > floor:
                self._trace_delete(view, shard, key, versions[position])
            elif is_traced:
                _set_trace(shard, key)
        if not is_traced:
            shard.delete_traces, shard.last_delete_revision = None, shard.revision
        self._history.add_deletions(shard.number, shard.revision, keys)
        if not has_gaps:
            view.hints.runs.append(Run(row_keys, size_bytes))

    def next_revision(self, shard: Shard) -> None:
        shard.revision += 1
        self._shards.mark_dirty(shard)

    def _store(
        self, view: Overlay, shard: Shard, kind: int, key: bytes, value: bytes, ttl_ms: int, expires_ms: int
    ) -> None:
        """Write a value row at the shard's current revision."""
        if shard.retained and key.startswith(shard.retained):
            self._record(view, shard, kind, key)
        if not ttl_ms and not expires_ms and kind == PUT and len(value) < LARGE_BYTES_MIN:
            row = _pack_header(0, shard.revision) + value  # `pack_value`, inlined
            view.put(shard.value_prefix + key, row)
            self._history.add_row(shard.number, key, row)
            return
        self._history.add(shard.number, shard.revision, kind, key, value, ttl_ms)
        self._write_row(view, shard, key, 0, value, ttl_ms, expires_ms)

    def _write_row(
        self, view: Overlay, shard: Shard, key: bytes, kind: int, value: bytes, ttl_ms: int, expires_ms: int
    ) -> None:
        row_key = shard.value_prefix + key
        if not ttl_ms and not expires_ms:
            view.put(row_key, pack_value(shard.revision, value, 0, kind))
            return
        clock_ms = self._shards.clock_ms(shard)
        if ttl_ms:
            expires_ms = min(clock_ms + ttl_ms, NUMBER_MAX)
        before = view.head(row_key)
        # A live value that expires no later than the new one already has an early enough check.
        if before is None or not clock_ms < expiry_of(before) <= expires_ms:
            self.expiry.schedule(view, shard, expires_ms, key)
        view.put(row_key, pack_value(shard.revision, value, expires_ms, kind))

    def _remove(
        self, view: Overlay, shard: Shard, kind: int, key: bytes, row: bytes, summary: bytes | None = None
    ) -> None:
        """Delete a value row at the shard's current revision."""
        if shard.retained:
            self._record(view, shard, kind, key)
        self._history.add(shard.number, shard.revision, kind, key, summary, 0)
        view.delete(shard.value_prefix + key)
        self._trace_delete(view, shard, key, from_bytes(row[VALUE_VERSION_OFFSET:VALUE_HEADER_BYTES]))

    def _record(self, view: Overlay, shard: Shard, kind: int, key: bytes) -> None:
        """Record the row that a change is about to replace, if its key is retained."""
        if key.startswith(shard.retained):
            row_key, needs_value = shard.value_prefix + key, kind != EXPIRE and self._journals.keeps_values
            self._record_row(view, shard, kind, key, view.get(row_key) if needs_value else view.head(row_key))

    def _record_row(self, view: Overlay, shard: Shard, kind: int, key: bytes, row: bytes | None) -> None:
        journals = self._journals
        if row is None:
            journals.record(view, shard, kind, key, WAS_ABSENT, 0, b"", 0)
            return
        was, value, ttl_ms = NOT_KEPT, b"", 0
        if not self.is_live(shard, row):
            was = WAS_EXPIRED
        elif kind_of(row):
            if kind == COLLECTION and not journals.is_in_transaction:  # only a transaction can be split by an undo
                return
            was = WAS_COLLECTION
        elif journals.keeps_values:
            was, expires_ms = WAS_STRING, expiry_of(row)
            value, _ = unpack_value(row)
            ttl_ms = expires_ms and expires_ms - self._shards.clock_ms(shard)
        journals.record(view, shard, kind, key, was, _version_in(row), value, ttl_ms)

    def _trace_delete(self, view: Overlay, shard: Shard, key: bytes, version: int) -> None:
        if self._shards.cluster_version >= COLLECTIONS_VERSION:
            mark_deleted(view, shard, self._shards.count, key, version)
        elif shard.delete_traces is None:  # the shard may have come from a group that was upgraded earlier
            forget_marks(view, shard)
        _set_trace(shard, key)

    # ---- changes of a shard that isn't served; `Shards.change` writes its meta row and loads its expiry index later

    def fill(
        self,
        view: Overlay,
        shards: list[Shard],
        pairs: Sequence[tuple[bytes, bytes, int]],
        kinds: list[int],
        version: int,
    ) -> None:
        """Store each (key, value, ttl_ms) of a backup in its shard, which is closed, and whose clock has stopped.

        `kinds` has their types if they are collections, and is empty otherwise.
        """
        header = pack_value(version, b"", 0)
        for position, (key, value, ttl_ms) in enumerate(pairs):
            shard, kind = shards[position], kinds[position] if kinds else 0
            if ttl_ms:
                expires_ms = min(shard.clock_ms + ttl_ms, NUMBER_MAX)
                view.put(shard.value_prefix + key, pack_value(version, value, expires_ms, kind))
                view.put(expiry_key(shard.expiry_prefix, expires_ms, key), b"")
            elif kind:
                view.put(shard.value_prefix + key, pack_value(version, value, 0, kind))
            else:
                view.put(shard.value_prefix + key, header + value)

    def refill(
        self, view: Overlay, shard: Shard, key: bytes, value: bytes | None, kind: int, expires_ms: int, version: int
    ) -> None:
        """Store or delete one value row of a closed shard. See `unschedule` for the row that this replaces."""
        if value is None:
            view.delete(shard.value_prefix + key)
        elif expires_ms or kind:
            view.put(shard.value_prefix + key, pack_value(version, value, expires_ms, kind))
            if expires_ms:
                view.put(expiry_key(shard.expiry_prefix, expires_ms, key), b"")
        else:
            view.put(shard.value_prefix + key, _pack_header(0, version) + value)

    def unschedule(self, view: Overlay, shard: Shard, key: bytes) -> int:
        """Delete the expiry check that `refill` has stored for a key. Return the generation of its pages, or 0."""
        row = view.head(shard.value_prefix + key)
        if row is None or not row[VALUE_FLAGS_OFFSET]:
            return 0
        if expires_ms := expiry_of(row):
            view.delete(expiry_key(shard.expiry_prefix, expires_ms, key))
        return generation_in(view.get(shard.value_prefix + key)) if kind_of(row) else 0

    def complete_restore(self, view: Overlay, shard: Shard, version: int) -> None:
        """Continue above `version`, that of the restored keys. Absent keys get a version that no restored key has."""
        shard.revision = max(shard.revision, version) + 1
        _reset_traces(view, shard)
        self._journals.load_shard(view, shard)
        self._journals.restart(view, shard, b"", b"")
        self._history.add(shard.number, 0, RESTORED, b"", None, 0)

    def cancel_restore(self, view: Overlay, shard: Shard) -> None:
        """Delete the rows that `fill` has stored."""
        for prefix in (shard.value_prefix, shard.expiry_prefix):
            view.delete_range(prefix, prefix_end(prefix))

    def resume_after_loss(self, shard: Shard, revision: int) -> None:
        """Continue above `revision`, so that no version is reused that a lost group may have assigned."""
        shard.revision = max(shard.revision, revision)


def locate(shard: Shard, key: bytes = b"") -> bytes:
    """Return a key's position in the engine, so that salvage can tell which keys an unreadable range covers."""
    return shard.value_prefix + key


def row_range(shard: Shard, prefix: bytes, low: bytes, high: bytes | None) -> tuple[bytes, bytes]:
    base = shard.value_prefix
    start, end = base + max(prefix, low), prefix_end(base + prefix)
    if high is not None:
        end = min(end, base + high)
    return start, max(start, end)


def key_of(shard: Shard, row_key: bytes) -> bytes:
    return row_key[len(shard.value_prefix) :]


def generation_in(row: bytes | None) -> int:
    """Return the generation of the pages that belong to a value row; 0 if it has none."""
    return generation_of(unpack_value(row)[0]) if row is not None and kind_of(row) else 0


def portable(key: bytes, row: bytes | None, offset_ms: int) -> tuple[bytes, bytes | None, int, int]:
    """Return a value row as a `RestoreRows` has it. The restore's clock is `offset_ms` ahead of the row's shard's."""
    if row is None:
        return key, None, 0, 0
    if not row[VALUE_FLAGS_OFFSET]:
        return key, row[VALUE_HEADER_BYTES:], 0, 0
    expires_ms = expiry_of(row)
    return key, unpack_value(row)[0], kind_of(row), expires_ms and max(1, min(expires_ms + offset_ms, NUMBER_MAX))


def has_keys(view: Overlay, shard: Shard) -> bool:
    """Whether the shard has any value row, even an expired one."""
    return next(view.scan(shard.value_prefix, prefix_end(shard.value_prefix)), None) is not None


def as_string(found: Found) -> Found:
    """Return `found`. Raise WrongType if it is a collection."""
    if found.kind:
        raise errors.WrongType(TYPE_NAMES[found.kind])
    return found


def _version_in(row: bytes) -> int:
    """Compiled, this is several times faster than `from_bytes` of a slice."""
    version = 0
    for at in range(VALUE_VERSION_OFFSET, VALUE_VERSION_OFFSET + 8):
        version = version << 8 | row[at]
    return version


def _set_trace(shard: Shard, key: bytes) -> None:
    """Record that the key was deleted at the shard's current revision."""
    if shard.delete_traces is None:
        shard.delete_traces = [shard.last_delete_revision] * TRACE_BUCKETS
    shard.delete_traces[crc32(key) % TRACE_BUCKETS] = shard.last_delete_revision = shard.revision


def _reset_traces(view: Overlay, shard: Shard) -> None:
    """Record that any key may have been deleted at the shard's current revision."""
    shard.last_delete_revision = shard.revision
    shard.delete_traces = None
    forget_marks(view, shard)
