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

This module is the group's side, and `controller/restore_book.py` the controllers'.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

import msgpack

from raftkv.machines.commands.maintenance import RestoreClose, RestoreFill, RestoreOpen, RestorePieces
from raftkv.machines.results import CODE, OK, UNAVAILABLE, Result, bad_request
from raftkv.machines.revisions import revision_after
from raftkv.machines.rows import RESTORE_KEY
from raftkv.machines.shard_states import ShardEvent
from raftkv.machines.shardkv.keys.collection_rows import drop_pages, fill_pages
from raftkv.machines.shardkv.last_leave import holds_data
from raftkv.machines.slots import shard_of
from raftkv.protocol.replies.restores import RESTORE_IS_OVER

if TYPE_CHECKING:
    from raftkv.machines.shardkv.keys.keyspace import Keyspace
    from raftkv.machines.shardkv.shards import Shards
    from raftkv.storage.engine import Overlay, StorageEngine


class Restores:
    """Closes a group's shards for a restore, fills them, and reopens them.

    `closed_for` is the number of the restore for which they are closed, or 0 if they are open.
    """

    def __init__(self, shards: Shards, keyspace: Keyspace) -> None:
        self._shards = shards
        self._keyspace = keyspace
        self.load(None)

    def load(self, engine: StorageEngine | None) -> None:
        row = None if engine is None else engine.get(RESTORE_KEY)
        self.closed_for = 0
        self._last_ended = 0
        self._floor_ms = 0
        if row is not None:
            self.closed_for, self._last_ended, self._floor_ms = msgpack.unpackb(row)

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
            shards.change(view, shard, ShardEvent.CLOSED)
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
            fill_pages(view, shard, piece.key, piece.value, piece.pages)
        return result

    def _fill(self, view: Overlay, restore: int, pairs: Sequence[tuple[bytes, bytes, int]], kinds: list[int]) -> Result:
        if restore != self.closed_for:
            return bad_request(RESTORE_IS_OVER)
        here, count = self._shards.here, self._shards.count
        numbers = [shard_of(key, count) for key, _, _ in pairs]
        if not here.keys() >= set(numbers):
            return bad_request("a key does not belong to this group")
        self._keyspace.fill(view, [here[number] for number in numbers], pairs, kinds, revision_after(self._floor_ms))
        return [OK, len(pairs)]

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
            self._shards.change(view, shard, ShardEvent.OPENED)
        self.closed_for, self._last_ended = 0, command.restore
        self._save(view)
        return [OK, 0]

    def _save(self, view: Overlay) -> None:
        view.put(RESTORE_KEY, msgpack.packb([self.closed_for, self._last_ended, self._floor_ms]))
