"""The *last leave*, which removes the last group. No group can take its shards, so they must be and stay empty.

1. `BeginLastLeave`, at the controllers, numbers the leave and ties it to the latest configuration.
2. `StopServing`, at the group, closes the shards if the group is at that configuration and all shards are empty.
3. `FinishLastLeave`, at the controllers, removes the group and discards all shards, if the leave is still active.

A leave ends when the shard map changes, on `CancelLastLeave`, or after `LAST_LEAVE_MAX_MS`. A group reopens its shards
when it applies a later configuration, or when the controllers report that the leave has ended. Leave numbers only
increase, so a delayed message can't be mistaken for one of the current leave.

This module is the group's side, and `controller/last_leave_book.py` the controllers'.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftkv.machines.commands.maintenance import ServeAgain, StopServing
from raftkv.machines.results import DRAIN_OVER, LAST_GROUP, OK, UNAVAILABLE, Result
from raftkv.machines.rows import (
    KIND_LOCK,
    KIND_PREPARED,
    KIND_RECEIPT,
    LAST_LEAVE_KEY,
    pack_u64,
    prefix_end,
    unpack_u64,
)
from raftkv.machines.shard_states import ShardEvent, ShardState
from raftkv.machines.shardkv.keys.keyspace import has_keys

if TYPE_CHECKING:
    from raftkv.machines.shardkv.shards import Shard, Shards
    from raftkv.storage.engine import Overlay, StorageEngine


class LastLeave:
    """Closes the shards of a last group that is about to leave, and reopens them if it stays.

    `num` is the number of the last leave that closed the shards, or 0 if they are open.
    """

    def __init__(self, shards: Shards) -> None:
        self._shards = shards
        self.load(None)

    def load(self, engine: StorageEngine | None) -> None:
        row = None if engine is None else engine.get(LAST_LEAVE_KEY)
        self.num = 0 if row is None else unpack_u64(row)

    def stop_serving(self, view: Overlay, command: StopServing, exports: int) -> Result:
        """Reject the command if a shard has data or is migrating, or if the group is at another configuration.

        `exports` is the number of shards that other groups are copying.
        """
        shards, num, config_num = self._shards, command.leave_num, command.config_num
        if config_num > shards.config_num:
            return [UNAVAILABLE, f"group {shards.gid} has not applied configuration {config_num} yet"]
        if config_num < shards.config_num or num < self.num:
            return [DRAIN_OVER]
        if not self.num:
            if exports or not shards.ours == shards.here.keys() == shards.serving.keys():
                return [UNAVAILABLE, f"shards are migrating to or from group {shards.gid}"]
            if any(holds_data(view, shard) for shard in shards.here.values()):
                return [LAST_GROUP, shards.gid]
            for shard in list(shards.here.values()):
                shards.change(view, shard, ShardEvent.STOPPED)
        self._save(view, num)
        return [OK, num]

    def serve_again(self, view: Overlay, command: ServeAgain) -> Result:
        """Return [0, number of the last leave for which the shards remain closed, or 0 if they are open]."""
        if command.leave_num == self.num:
            self._reopen(view)
        return [OK, self.num]

    def on_config(self, view: Overlay) -> None:
        """Reopen the shards: a new configuration ends the last leave. Call this before it is applied."""
        if self.num:
            self._reopen(view)

    def _reopen(self, view: Overlay) -> None:
        for shard in list(self._shards.here.values()):
            self._shards.change(view, shard, ShardEvent.RESUMED)
        self._save(view, 0)

    def is_closed(self, number: int) -> bool:
        return self._shards.state(number) == ShardState.DRAINED

    def _save(self, view: Overlay, num: int) -> None:
        self.num = num
        view.put(LAST_LEAVE_KEY, pack_u64(num))


def holds_data(view: Overlay, shard: Shard) -> bool:
    """Whether the shard has any key, lock or receipt, which prevents a last leave or a restore.

    Sessions and transaction outcomes don't count, and may be lost: the recreated shard rejects all requests below its
    minimum timestamp, so it needn't recognize a retry.
    """
    prefixes = [shard.prefix + kind for kind in (KIND_LOCK, KIND_PREPARED, KIND_RECEIPT)]
    return has_keys(view, shard) or any(True for prefix in prefixes for _ in view.scan(prefix, prefix_end(prefix)))
