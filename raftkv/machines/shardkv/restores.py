"""Restores a backup into an empty cluster atomically: clients see all of its keys or none.

1. `RestoreBegin`, at the controllers, starts a restore. The shard map can't change while the restore is in progress.
2. `RestoreClose`, at each group, closes the group's shards if they are empty. The shards' clocks stop.
3. `RestoreFill` stores key-value pairs in the shards. It is idempotent, because all keys get the same version.
   `RestorePieces` does the same for collections, whose pages it stores unchanged. `RestoreMark` records the progress at
   the controllers.
4. `RestoreEnd`, at the controllers, is the single entry that decides whether the restore is complete or cancelled.
5. Each leader learns the decision and logs `RestoreOpen`. The shards are served again, either restored or empty.

A restore number never closes a group twice, so a delayed message can't close or overwrite shards in use. On completion,
cluster time jumps to the restore's `floor_ms`, which exceeds all timestamps, txids and versions of the old cluster.

A continuous backup is restored in *steps*, which store a key many times. `RestoreRows` stores the full backup as step
0. The client logs each later step at the controllers (`RestoreStep`), and then sends it to all groups: as `RestoreRows`
or `RestoreClear`. Within a step these are idempotent and commute. A group refuses the steps before its latest, because
a delayed duplicate would bring an old value back. `RestoreEndAt` completes the restore only if no later step has begun.

This module is the group's side, and `controller/restore_book.py` the controllers'.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

import msgpack

from raftkv.machines.collections.editor import generation_of
from raftkv.machines.commands.maintenance import (
    RestoreClear,
    RestoreClose,
    RestoreFill,
    RestoreOpen,
    RestorePieces,
    RestoreRows,
)
from raftkv.machines.results import CODE, OK, UNAVAILABLE, Result, bad_request
from raftkv.machines.revisions import revision_after
from raftkv.machines.rows import RESTORE_KEY
from raftkv.machines.shard_states import ShardEvent
from raftkv.machines.shardkv.keys.collection_rows import drop_pages, fill_pages
from raftkv.machines.shardkv.keys.replayed_rows import ReplayedRows
from raftkv.machines.shardkv.last_leave import holds_data
from raftkv.machines.slots import shard_of
from raftkv.protocol.replies.restores import LATER_STEP, RESTORE_IS_OVER

if TYPE_CHECKING:
    from raftkv.machines.shardkv.keys.keyspace import Keyspace
    from raftkv.machines.shardkv.shards import Shards
    from raftkv.storage.engine import Overlay, StorageEngine

_OTHER_GROUP: Final = "a key does not belong to this group"


class Restores:
    """Closes a group's shards for a restore, fills them, and reopens them.

    `closed_for` is the number of the restore for which they are closed, or 0 if they are open. `step` is its
    latest step.
    """

    def __init__(self, shards: Shards, keyspace: Keyspace) -> None:
        self._shards = shards
        self._keyspace = keyspace
        self.rows = ReplayedRows(shards, keyspace)
        self.load(None)

    def load(self, engine: StorageEngine | None) -> None:
        row = None if engine is None else engine.get(RESTORE_KEY)
        self.closed_for = 0
        self._last_ended = 0
        self._floor_ms = 0
        self.step = 0
        self.rows.plain.clear()
        if row is not None:
            self.closed_for, self._last_ended, self._floor_ms, *step = msgpack.unpackb(row)
            self.step = step[0] if step else 0

    def close(self, view: Overlay, command: RestoreClose, exports: int) -> Result:
        """Return [0, whether the shards are closed]. `exports` is the number that other groups are copying."""
        shards, restore, config_num = self._shards, command.restore, command.config_num
        if restore <= self._last_ended or config_num < shards.config_num:
            return bad_request(RESTORE_IS_OVER)
        if restore == self.closed_for:
            return [OK, True]
        if config_num > shards.config_num or self.closed_for:
            return [UNAVAILABLE, f"group {shards.gid} has not caught up with the controllers yet"]
        if exports or not shards.ours == shards.here.keys() == shards.serving.keys():
            return [UNAVAILABLE, f"shards are migrating to or from group {shards.gid}"]
        if any(holds_data(view, shard) for shard in shards.here.values()):
            return [OK, False]
        for shard in list(shards.here.values()):
            drop_pages(view, shard)  # orphans, which may have the owner ID of a restored collection
            shards.trails.end(view, shard)
            shards.change(view, shard, ShardEvent.CLOSED)
        self.rows.plain = set(shards.here)
        self.closed_for, self._floor_ms = restore, command.floor_ms
        self._save(view)
        return [OK, True]

    def fill(self, view: Overlay, command: RestoreFill) -> Result:
        """Return [0, number of pairs]."""
        return self._fill(view, command.restore, command.pairs, [])

    def fill_pieces(self, view: Overlay, command: RestorePieces) -> Result:
        pieces = command.pieces
        roots = [(piece.key, piece.value, piece.left_ms) for piece in pieces]
        result = self._fill(view, command.restore, roots, [piece.kind for piece in pieces])
        for piece in pieces if result[CODE] == OK else []:
            shard = self._shards.here[shard_of(piece.key, self._shards.count)]
            fill_pages(view, shard, piece.key, generation_of(piece.value), piece.pages)
        return result

    def _fill(self, view: Overlay, restore: int, pairs: Sequence[tuple[bytes, bytes, int]], kinds: list[int]) -> Result:
        if refusal := self._enter_step(view, restore, 0):
            return refusal
        self.rows.plain.clear()
        here, count = self._shards.here, self._shards.count
        numbers = [shard_of(key, count) for key, _, _ in pairs]
        if not here.keys() >= set(numbers):
            return bad_request(_OTHER_GROUP)
        self._keyspace.fill(view, [here[number] for number in numbers], pairs, kinds, revision_after(self._floor_ms))
        return [OK, len(pairs)]

    def store_rows(self, view: Overlay, command: RestoreRows) -> Result:
        """Return [0, the step]."""
        is_new = command.step > self.step
        if refusal := self._enter_step(view, command.restore, command.step):
            return refusal
        if is_new:
            self._floor_ms = max(self._floor_ms, command.floor_ms)
            self._save(view)
            for shard in self._shards.here.values():
                shard.clock_ms = command.clock_ms
                self._shards.mark_dirty(shard)
        is_stored = self.rows.store(view, command, revision_after(self._floor_ms))
        return [OK, self.step] if is_stored else bad_request(_OTHER_GROUP)

    def clear(self, view: Overlay, command: RestoreClear) -> Result:
        """Return [0, the key at which to continue], which is empty at the end."""
        if refusal := self._enter_step(view, command.restore, command.step):
            return refusal
        shard = self._shards.here.get(command.shard)
        return bad_request(_OTHER_GROUP) if shard is None else [OK, self.rows.clear(view, shard, command)]

    def _enter_step(self, view: Overlay, restore: int, step: int) -> Result | None:
        """Make `step` the latest one, or return the refusal of its command."""
        if restore != self.closed_for:
            return bad_request(RESTORE_IS_OVER)
        if step < self.step:
            return bad_request(LATER_STEP)
        if step > self.step:
            self.step = step
            self._save(view)
        return None

    def open(self, view: Overlay, command: RestoreOpen) -> Result:
        if command.restore != self.closed_for:
            return [OK, self.closed_for]
        for _, shard in sorted(self._shards.here.items()):
            if command.is_complete:
                self._keyspace.complete_restore(view, shard, revision_after(self._floor_ms))
                shard.min_timestamp_ms = max(shard.min_timestamp_ms, self._floor_ms)
            else:
                self._keyspace.cancel_restore(view, shard)
                drop_pages(view, shard)
                self.rows.drop_receipts(view, shard)
            self._shards.change(view, shard, ShardEvent.OPENED)
            self.rows.requeue_receipts(view, shard)
        self.closed_for, self._last_ended, self.step = 0, command.restore, 0
        self._save(view)
        return [OK, 0]

    def _save(self, view: Overlay) -> None:
        fields = [self.closed_for, self._last_ended, self._floor_ms]
        view.put(RESTORE_KEY, msgpack.packb([*fields, self.step] if self.step else fields))
