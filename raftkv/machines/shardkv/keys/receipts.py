"""Rows that are kept for a short time after an operation: receipts of blocking pops, and large replies.

A *receipt* holds an element that was popped for a client. The gateway acknowledges it once it has written the reply,
or requeues it if the client has disconnected. If the gateway dies, it is unknown whether the client got the element.
It is then requeued after RECEIPT_MS, so a job may run twice, but is never lost.

Both kinds of rows are scheduled in the expiry index. They therefore use the shard's clock, and migrate with it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

import msgpack

from raftkv.machines.collections.operations import Operation
from raftkv.machines.collections.pages import Budget
from raftkv.machines.rows import KIND_RECEIPT, KIND_REPLY, expiry_key, prefix_end, split_expiry_key
from raftkv.machines.shardkv.keys.expiry import HELD_MS
from raftkv.protocol import errors

if TYPE_CHECKING:
    from raftkv.machines.shardkv.keys.collection_rows import CollectionRows, Draft
    from raftkv.machines.shardkv.keys.keyspace import Keyspace
    from raftkv.machines.shardkv.shards import Shard, Shards
    from raftkv.storage.engine import Overlay, StorageEngine

# These bounds are part of the state machine, so a change needs a new version (docs/internals/cluster-versions.md).
RECEIPT_MS: Final = 10_000
REPLY_MS: Final = 60_000
"""How long a reply that is too large for its session is kept for retries. A gateway retries for a few seconds."""
REPORTED_MAX: Final = 10_000
"""How many requeued elements are buffered until the daemon collects them."""
_UNDO_ELEMENT: Final = -1
"""The position of the element in the operation that puts it back."""


class Requeued(NamedTuple):
    """An element of `key` was requeued, because its receipt timed out (`is_overdue`) or its client disconnected.

    `is_dropped` says that it was dropped instead, because the key now has another type.
    """

    key: bytes
    is_overdue: bool
    is_dropped: bool


class Receipts:
    """The receipts and reply rows of one group. The daemon collects `requeued` for its log and its metrics."""

    def __init__(self, shards: Shards, keyspace: Keyspace, collections: CollectionRows) -> None:
        self._shards = shards
        self._keyspace = keyspace
        self._collections = collections
        self.requeued: list[Requeued] = []
        keyspace.on_rows_due = self._rows_due

    def issue(self, view: Overlay, shard: Shard, draft: Draft) -> None:
        """Store the receipts of a draft that is being saved. They are per key, like permissions: IDs can be guessed."""
        for receipt, undo in draft.editor.receipts.items():
            self._store(view, shard, KIND_RECEIPT + receipt + draft.key, msgpack.packb([draft.key, undo]), RECEIPT_MS)

    def store_reply(self, view: Overlay, shard: Shard, request: bytes, reply: bytes) -> None:
        self._store(view, shard, KIND_REPLY + request, reply, REPLY_MS)

    def reply(self, view: Overlay, shard: Shard, request: bytes) -> bytes | None:
        return view.get(shard.prefix + KIND_REPLY + request)

    def settle(self, view: Overlay, shard: Shard, key: bytes, receipt: bytes, requeues: bool) -> bool:
        """Delete a receipt of `key`, which must not be locked, and maybe requeue its element. False if it is gone."""
        row_key = shard.prefix + KIND_RECEIPT + receipt + key
        row = view.get(row_key)
        if row is None:
            return False
        if requeues and self._collections.is_entry_full:  # the next `Purge` does it
            self._keyspace.expiry.schedule_row(view, shard, self._shards.clock_ms(shard), KIND_RECEIPT + receipt + key)
            return True
        view.delete(row_key)
        if requeues:
            _, undo = msgpack.unpackb(row)
            self.requeue(view, shard, key, undo, False)
        return True

    def pending(self, rows: Overlay | StorageEngine, shard: Shard, clock_ms: int) -> list[tuple[bytes, Operation]]:
        """Return the key of each receipt and the operation that puts its element back, in the order of `_rows_due`."""
        prefix = shard.prefix + KIND_RECEIPT
        found = {row_key[len(shard.prefix) :]: row for row_key, row in rows.scan(prefix, prefix_end(prefix))}
        if not found:
            return []
        due_ms = dict.fromkeys(found, 0)
        end = expiry_key(shard.expiry_prefix, clock_ms + RECEIPT_MS + 1, b"")
        for index_key, row in rows.scan(shard.expiry_prefix, end):
            at_ms, suffix = split_expiry_key(index_key)
            if row and suffix in found:
                due_ms[suffix] = at_ms
        pending: list[tuple[bytes, Operation]] = []
        for _, suffix in sorted([(at_ms, suffix) for suffix, at_ms in due_ms.items()], reverse=True):
            key, undo = msgpack.unpackb(found[suffix])
            pending.append((key, undo))
        return pending

    def requeue(self, view: Overlay, shard: Shard, key: bytes, undo: Operation, is_overdue: bool) -> None:
        self._collections.entry_work_bytes += len(undo[_UNDO_ELEMENT])
        try:
            draft = self._collections.draft(view, shard, key, self._keyspace.live(view, shard, key), [undo], Budget(4))
        except errors.RaftKVError:
            is_dropped = True
        else:
            is_dropped = type(draft.replies[0]) is str
            if draft.editor.changed_by:
                self._keyspace.next_revision(shard)
                self._collections.save(view, shard, draft)
        if len(self.requeued) < REPORTED_MAX:
            self.requeued.append(Requeued(key, is_overdue, is_dropped))

    def _store(self, view: Overlay, shard: Shard, suffix: bytes, row: bytes, lifetime_ms: int) -> None:
        view.put(shard.prefix + suffix, row)
        self._keyspace.expiry.schedule_row(view, shard, self._shards.clock_ms(shard) + lifetime_ms, suffix)

    def _rows_due(self, view: Overlay, shard: Shard, suffixes: list[bytes]) -> None:
        """The latest receipt is requeued first, so that the elements return to the head of a list in their order."""
        for suffix in reversed(suffixes):
            if not suffix.startswith(KIND_RECEIPT):
                view.head(shard.prefix + suffix)  # the engine reclaims only the space of rows whose size it has seen
                view.delete(shard.prefix + suffix)
            elif not self._requeue_overdue(view, shard, suffix):
                self._keyspace.expiry.schedule_row(view, shard, self._shards.clock_ms(shard) + HELD_MS, suffix)

    def _requeue_overdue(self, view: Overlay, shard: Shard, suffix: bytes) -> bool:
        """Requeue the element of a receipt that has timed out. Return False if that must be retried later."""
        if self._collections.is_entry_full:
            return False
        row = view.get(shard.prefix + suffix)
        if row is not None:
            key, undo = msgpack.unpackb(row)
            if shard.locks.of_write(key, self._shards.cluster_time_ms) is not None:
                return False
            self.requeue(view, shard, key, undo, True)
            view.delete(shard.prefix + suffix)
        return True
