"""Restores a backup into an empty cluster atomically: clients see all of its keys or none.

1. RESTORE_BEGIN, at the controllers, starts a restore. The shard map can't change while the restore is in progress.
2. RESTORE_CLOSE, at each group, closes the group's shards if they are empty. The shards' clocks stop.
3. RESTORE_FILL stores key-value pairs in the shards. It is idempotent, because all keys get the same version.
   RESTORE_PIECES does the same for collections, whose pages it stores unchanged. RESTORE_MARK records the progress at
   the controllers.
4. RESTORE_END, at the controllers, is the single entry that decides whether the restore is complete or cancelled.
5. Each leader learns the decision and logs RESTORE_OPEN. The shards are served again, either restored or empty.

A restore number never closes a group twice, so a delayed message can't close or overwrite shards in use. On completion,
cluster time jumps to the restore's `floor_ms`, which exceeds all timestamps, txids and versions of the old cluster.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import msgpack

from raftkv.machines.collections.operations import HASH, STREAM
from raftkv.machines.commands import (
    BACKED_UP,
    RESTORE_BEGIN,
    RESTORE_CLOSE,
    RESTORE_END,
    RESTORE_FILL,
    RESTORE_MARK,
    RESTORE_OPEN,
    RESTORE_PIECES,
)
from raftkv.machines.control.losses import revision_after
from raftkv.machines.group.collection_rows import drop_pages, fill_pages
from raftkv.machines.group.drains import holds_data
from raftkv.machines.results import OK, UNAVAILABLE, Result, bad_request
from raftkv.machines.rows import RESTORE_KEY
from raftkv.machines.sessions import SESSION_LIFETIME_MS
from raftkv.machines.shard_states import ShardEvent
from raftkv.machines.slots import shard_of
from raftkv.protocol.limits import ID_BYTES, KEY_BYTES_MAX, NUMBER_MAX, VALUE_BYTES_MAX
from raftkv.protocol.restores import NO_RESTORE, Restore

if TYPE_CHECKING:
    from raftkv.machines.group.keyspace import Keyspace
    from raftkv.machines.group.shards import Shards
    from raftkv.storage.engine import Overlay, StorageEngine

FLOOR_MS_MAX: Final = 1 << 48
"""The latest map time at which a restored cluster may open. Its versions stay below the bits that mark versions."""
MARK_BYTES_MAX: Final = 16_384
BACKUP_OPS: Final = frozenset(
    (RESTORE_CLOSE, RESTORE_FILL, RESTORE_PIECES, RESTORE_OPEN, RESTORE_BEGIN, RESTORE_MARK, RESTORE_END, BACKED_UP)
)
_GENERATION_BYTES: Final = 8
_OVER: Final = "the restore has been completed or cancelled by another client"


class RestoreBook:
    """What the controllers know of restores and backups.

    `ahead_ms` is how far map time is ahead of their replicated time. `backed_up_ms` is the map time of the last backup
    that was completed, 0 if there is none.
    """

    def __init__(self) -> None:
        self.load(None)

    def load(self, engine: StorageEngine | None) -> None:
        row = None if engine is None else engine.get(RESTORE_KEY)
        self.latest = NO_RESTORE
        self.ahead_ms = 0
        self.backed_up_ms = 0
        if row is not None:
            latest, self.ahead_ms, self.backed_up_ms = msgpack.unpackb(row)
            self.latest = Restore(*latest)

    def begin(self, view: Overlay, backup_id: bytes, floor_ms: int, map_time_ms: int) -> Result:
        """Begin to restore a backup, unless that is going on already. Return [0, the restore's number]."""
        latest = self.latest
        if not latest.is_on:
            floor_ms = min(max(floor_ms, map_time_ms + SESSION_LIFETIME_MS), FLOOR_MS_MAX)
            self._keep(view, Restore(latest.number + 1, backup_id, b"", floor_ms, latest.completed))
        elif latest.backup_id != backup_id:
            return bad_request(
                "another backup is being restored; resume that restore, or run `raftkv-ctl Restore --cancel`"
            )
        return [OK, self.latest.number]

    def mark(self, view: Overlay, restore: int, mark: bytes) -> Result:
        if not self._is_on(restore):
            return bad_request(_OVER)
        self._keep(view, self.latest._replace(mark=mark))
        return [OK, restore]

    def end(self, view: Overlay, number: int, is_complete: bool, map_time_ms: int) -> Result:
        """End a restore, unless it is over. Return [0, the number of the last one that is complete]."""
        if self._is_on(number):
            latest = self.latest._replace(backup_id=b"", mark=b"")
            if is_complete:
                latest = latest._replace(completed=number)
                self.ahead_ms += max(0, latest.floor_ms - map_time_ms)
                self.backed_up_ms = 0
            self._keep(view, latest)
        return [OK, self.latest.completed]

    def backed_up(self, view: Overlay, map_time_ms: int) -> Result:
        self.backed_up_ms = max(self.backed_up_ms, map_time_ms)
        self._keep(view, self.latest)
        return [OK, self.backed_up_ms]

    def _is_on(self, number: int) -> bool:
        return self.latest.is_on and self.latest.number == number

    def _keep(self, view: Overlay, latest: Restore) -> None:
        self.latest = latest
        view.put(RESTORE_KEY, msgpack.packb([latest, self.ahead_ms, self.backed_up_ms]))


class Refill:
    """Closes the shards of a group for a restore, fills them, and opens them again.

    `closed_for` is the number of the restore for which they are closed, or 0 if they are open.
    """

    def __init__(self, shards: Shards, keyspace: Keyspace) -> None:
        self._shards = shards
        self._keyspace = keyspace
        self.load(None)

    def load(self, engine: StorageEngine | None) -> None:
        row = None if engine is None else engine.get(RESTORE_KEY)
        self.closed_for = 0
        self._over = 0
        self._floor_ms = 0
        if row is not None:
            self.closed_for, self._over, self._floor_ms = msgpack.unpackb(row)

    def close(self, view: Overlay, restore: int, config_num: int, floor_ms: int, lists: int) -> Result:
        """Close all shards, unless one has data. Return [0, whether they are closed].

        `config_num` is the configuration that the restore began with, and `lists` the number of shards that other
        groups are copying.
        """
        shards = self._shards
        if restore <= self._over or config_num < shards.config_num:
            return bad_request(_OVER)
        if restore == self.closed_for:
            return [OK, True]
        if config_num > shards.config_num or self.closed_for:
            return [UNAVAILABLE, f"group {shards.gid} has not caught up with the controllers yet"]
        if lists or not shards.ours == shards.here.keys() == shards.serving.keys():
            return [UNAVAILABLE, f"shards are migrating to or from group {shards.gid}"]
        if any(holds_data(view, shard) for shard in shards.here.values()):
            return [OK, False]
        for shard in list(shards.here.values()):
            drop_pages(view, shard)  # orphans, which may have the owner ID of a restored collection
            shards.change(view, shard, ShardEvent.CLOSED)
        self.closed_for, self._floor_ms = restore, floor_ms
        self._keep(view)
        return [OK, True]

    def fill(self, view: Overlay, restore: int, pairs: list[Any]) -> Result:
        """Store `pairs`, which are [key, value, remaining time in ms or 0] each. Return [0, how many they are]."""
        if restore != self.closed_for:
            return bad_request(_OVER)
        here, count = self._shards.here, self._shards.count
        numbers = [shard_of(pair[0], count) for pair in pairs]
        if not here.keys() >= set(numbers):
            return bad_request("a key does not belong to this group")
        self._keyspace.fill(view, [here[number] for number in numbers], pairs, revision_after(self._floor_ms))
        return [OK, len(pairs)]

    def fill_pieces(self, view: Overlay, restore: int, pieces: list[Any]) -> Result:
        """Like `fill`, for collections. A large one comes in several pieces, in any order."""
        result = self.fill(view, restore, pieces)
        if result[0] == OK:
            for key, value, _, _, pages in pieces:
                fill_pages(view, self._shards.here[shard_of(key, self._shards.count)], key, value, pages)
        return result

    def open(self, view: Overlay, restore: int, is_complete: bool) -> Result:
        """Serve the shards again: with what was stored if the restore is complete, and else empty."""
        if restore != self.closed_for:
            return [OK, self.closed_for]
        for _, shard in sorted(self._shards.here.items()):
            if is_complete:
                self._keyspace.complete_restore(view, shard, revision_after(self._floor_ms))
                shard.stamp_floor_ms = max(shard.stamp_floor_ms, self._floor_ms)
            else:
                self._keyspace.cancel_restore(view, shard)
                drop_pages(view, shard)
            self._shards.change(view, shard, ShardEvent.OPENED)
        self.closed_for, self._over = 0, restore
        self._keep(view)
        return [OK, 0]

    def _keep(self, view: Overlay) -> None:
        view.put(RESTORE_KEY, msgpack.packb([self.closed_for, self._over, self._floor_ms]))


def refuse_backup_fields(op: int, fields: list[Any]) -> Result | None:
    """Refuse one of the BACKUP_OPS whose fields, those behind a session's header if it has one, are malformed."""
    first, last = fields[0], fields[-1]
    if op == RESTORE_BEGIN:
        good = type(first) is bytes and len(first) == ID_BYTES and _is_within(last, 1, FLOOR_MS_MAX)
    elif not _is_within(first, 1, NUMBER_MAX):
        good = False
    elif op == RESTORE_CLOSE:
        good = _is_within(fields[1], 1, NUMBER_MAX) and _is_within(last, 1, FLOOR_MS_MAX)
    elif op == RESTORE_FILL:
        good = type(last) is list and all(_is_pair(pair) for pair in last)
    elif op == RESTORE_PIECES:
        good = type(last) is list and all(_is_piece(piece) for piece in last)
    elif op == RESTORE_MARK:
        good = type(last) is bytes and len(last) <= MARK_BYTES_MAX
    else:
        good = op == BACKED_UP or type(last) is bool
    return None if good else bad_request("a field of the command has the wrong type or is out of range")


def _is_pair(pair: Any) -> bool:
    if type(pair) is not list or len(pair) != 3:
        return False
    items: list[Any] = pair  # compiled code indexes a list faster than it unpacks an object
    key, value, left_ms = items[0], items[1], items[2]
    if type(key) is not bytes or type(value) is not bytes:
        return False
    return len(key) <= KEY_BYTES_MAX and len(value) <= VALUE_BYTES_MAX and _is_within(left_ms, 0, NUMBER_MAX)


def _is_piece(piece: Any) -> bool:
    if type(piece) is not list or len(piece) != 5:
        return False
    key, value, left_ms, kind, pages = piece
    if not _is_pair([key, value, left_ms]) or not _is_within(kind, HASH, STREAM) or type(pages) is not list:
        return False
    return len(value) > _GENERATION_BYTES and all(_is_page(page) for page in pages)


def _is_page(page: Any) -> bool:
    return type(page) is list and len(page) == 2 and _is_within(page[0], 1, NUMBER_MAX) and type(page[1]) is bytes


def _is_within(number: Any, least: int, most: int) -> bool:
    return type(number) is int and least <= number <= most
