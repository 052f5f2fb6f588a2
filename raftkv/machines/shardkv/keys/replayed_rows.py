"""Stores the rows of a continuous backup in shards that are closed for its restore (`../restores.py`).

Nothing purges or reaps a closed shard, and a restore may go on for long. So replacing a value row also deletes its row
in the expiry index, and the pages of its old generation.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, final

import msgpack

from raftkv.machines.collections.editor import generation_of
from raftkv.machines.commands.maintenance import RestoreClear, RestoreRows
from raftkv.machines.rows import KIND_OWNER, KIND_PAGE, KIND_RECEIPT, SHARD_PREFIX_BYTES, owner_id, prefix_end
from raftkv.machines.shardkv.keys.collection_rows import REAPED_PAGES_MAX, fill_pages
from raftkv.machines.shardkv.keys.keyspace import key_of
from raftkv.machines.slots import shard_of

if TYPE_CHECKING:
    from raftkv.machines.shardkv.keys.keyspace import Keyspace
    from raftkv.machines.shardkv.shards import Shard, Shards
    from raftkv.storage.engine import Overlay

# These bounds are part of the state machine, so a change needs a new version (docs/internals/cluster-versions.md).
CLEARED_ROWS_MAX: Final = 2_048
CLEARED_BYTES_MAX: Final = 4 * 1024 * 1024
"""The maximum number and total size of the rows that one `RestoreClear` examines."""
RELEASED_BYTES_MAX: Final = 4 * 1024 * 1024
RELEASED_PAGE_BYTES_MIN: Final = 2 * 1024
"""The size of the old pages that one command deletes, and the least that each counts. A `RestoreClear` ends there. A
`RestoreRows` leaves the others as orphans, which are reaped once the shard is open."""


@final
class ReplayedRows:
    """`plain` has closed shards that are known to hold only strings without a TTL, which are replaced unread.

    It only saves reads, so it may be empty after a restart.
    """

    def __init__(self, shards: Shards, keyspace: Keyspace) -> None:
        self._shards = shards
        self._keyspace = keyspace
        self.plain: set[int] = set()
        self._released_bytes = 0

    def store(self, view: Overlay, command: RestoreRows, version: int) -> bool:
        """Return False, and store nothing, if a key belongs to another group."""
        here, count = self._shards.here, self._shards.count
        numbers = [shard_of(key, count) for key, _, _, _ in command.values]
        others = [key for key, _, _ in command.pages] + [key for key, _, _ in command.receipts]
        if not here.keys() >= {*numbers, *[shard_of(key, count) for key in others]}:
            return False
        self._released_bytes = 0
        for position, (key, value, kind, expires_ms) in enumerate(command.values):
            shard = here[numbers[position]]
            if command.step and shard.number not in self.plain:  # the backup itself has each key once
                self._release(view, shard, key, generation_of(value) if kind and value else 0)
            if kind or expires_ms:
                self.plain.discard(shard.number)
            self._keyspace.refill(view, shard, key, value, kind, expires_ms, version)
        for key, generation, pages in command.pages:
            fill_pages(view, here[shard_of(key, count)], key, generation, pages)
        for key, receipt, undo in command.receipts:
            row_key = here[shard_of(key, count)].prefix + KIND_RECEIPT + receipt + key
            if undo is None:
                view.delete(row_key)
            else:
                view.put(row_key, msgpack.packb([key, *msgpack.unpackb(undo)]))
        return True

    def clear(self, view: Overlay, shard: Shard, command: RestoreClear) -> bytes:
        """Delete some of the keys. Return the key at which to continue, or nothing at the end of the range."""
        sources, size_bytes = set(command.source_shards), 0
        self._released_bytes = 0
        for count, (row_key, row) in enumerate(self._keyspace.rows(view, shard, b"", command.low, command.high)):
            key = key_of(shard, row_key)
            if count == CLEARED_ROWS_MAX or size_bytes >= CLEARED_BYTES_MAX or self._is_spent():
                return key
            size_bytes += len(row_key) + len(row)
            if shard_of(key, command.source_count) in sources:
                if shard.number not in self.plain:
                    self._release(view, shard, key, 0)
                self._keyspace.refill(view, shard, key, None, 0, 0, 0)
        return b""

    def _release(self, view: Overlay, shard: Shard, key: bytes, generation: int) -> None:
        """Delete what depends on the key's row. Its pages stay if the next row has the same `generation`."""
        old_generation = self._keyspace.unschedule(view, shard, key)
        if old_generation in (0, generation) or self._is_spent():
            return
        owner = owner_id(key, old_generation)
        view.delete(shard.prefix + KIND_OWNER + owner)
        start = shard.prefix + KIND_PAGE + owner
        row_keys: list[bytes] = []
        for row_key, page in view.scan(start, prefix_end(start)):
            if len(row_keys) == REAPED_PAGES_MAX or self._is_spent():  # each range delete slows the engine down
                view.delete_range(start, prefix_end(start))
                return
            row_keys.append(row_key)
            self._released_bytes += max(len(page), RELEASED_PAGE_BYTES_MIN)
        for row_key in row_keys:
            view.delete(row_key)

    def _is_spent(self) -> bool:
        return self._released_bytes >= RELEASED_BYTES_MAX

    def requeue_receipts(self, view: Overlay, shard: Shard) -> None:
        """Have the next `Purge` put back the elements of a reopened shard's receipts: their gateways are gone."""
        prefix = shard.prefix + KIND_RECEIPT
        for row_key, _ in view.scan(prefix, prefix_end(prefix)):
            self._keyspace.expiry.schedule_row(view, shard, self._shards.clock_ms(shard), row_key[SHARD_PREFIX_BYTES:])

    def drop_receipts(self, view: Overlay, shard: Shard) -> None:
        prefix = shard.prefix + KIND_RECEIPT
        for row_key, _ in view.scan(prefix, prefix_end(prefix)):
            view.delete(row_key)
