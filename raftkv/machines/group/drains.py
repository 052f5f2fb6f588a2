"""Drains: the protocol by which the last group leaves. No group can take its shards, so they must be and stay empty.

A *drain* has three steps:

1. DRAIN, at the controllers, starts the drain. It gets a number and is tied to the latest configuration.
2. STOP_SERVING, at the group, closes the shards if the group is at that configuration and all shards are empty.
3. LEAVE_DRAINED, at the controllers, removes the group if the drain is still active. The new configuration discards
   all shards.

A drain ends when the shard map changes, when the client cancels it (LIFT), or after `DRAIN_MAX_MS`. A group reopens its
closed shards when it applies a later configuration, or when the controllers report that the drain has ended. Drain
numbers only increase, so a delayed message can't be mistaken for one of the current drain.

This module is the group's side, and `control/drain_book.py` the controllers'.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftkv.machines.commands.maintenance import ServeAgain, StopServing
from raftkv.machines.group.keyspace import has_keys
from raftkv.machines.results import DRAIN_OVER, LAST_GROUP, OK, UNAVAILABLE, Result
from raftkv.machines.rows import DRAIN_KEY, KIND_LOCK, KIND_PREPARED, KIND_RECEIPT, pack_u64, prefix_end, unpack_u64
from raftkv.machines.shard_states import ShardEvent, ShardState

if TYPE_CHECKING:
    from raftkv.machines.group.shards import Shard, Shards
    from raftkv.storage.engine import Overlay, StorageEngine


class Drain:
    """Closes the shards of a last group that is about to leave, and reopens them if it stays.

    `num` is the number of the drain for which the shards are closed, or 0 if they are open.
    """

    def __init__(self, shards: Shards) -> None:
        self._shards = shards
        self.load(None)

    def load(self, engine: StorageEngine | None) -> None:
        row = None if engine is None else engine.get(DRAIN_KEY)
        self.num = 0 if row is None else unpack_u64(row)

    def stop_serving(self, view: Overlay, command: StopServing, exports: int) -> Result:
        """Close all shards of this group, so that it can leave.

        This is rejected if a shard has data or is migrating, or if the command is for another configuration than this
        group's latest. `exports` is the number of shards that other groups are copying.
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
                shards.change(view, shard, ShardEvent.DRAINED)
        self._save(view, num)
        return [OK, num]

    def serve_again(self, view: Overlay, command: ServeAgain) -> Result:
        """Return [0, number of the last leave for which the shards remain closed, or 0 if they are open]."""
        if command.leave_num == self.num:
            self._reopen(view)
        return [OK, self.num]

    def on_config(self, view: Overlay) -> None:
        """Reopen the shards, because a new configuration ends the drain. Call this before it is applied."""
        if self.num:
            self._reopen(view)

    def _reopen(self, view: Overlay) -> None:
        for shard in list(self._shards.here.values()):
            self._shards.change(view, shard, ShardEvent.LIFTED)
        self._save(view, 0)

    def is_drained(self, number: int) -> bool:
        return self._shards.state(number) == ShardState.DRAINED

    def _save(self, view: Overlay, num: int) -> None:
        self.num = num
        view.put(DRAIN_KEY, pack_u64(num))


def holds_data(view: Overlay, shard: Shard) -> bool:
    """Whether the shard has any key, lock or receipt, and so can't be drained or restored.

    Sessions and transaction outcomes don't count, and may be lost: the recreated shard rejects all requests below its
    minimum timestamp, so it needn't recognize a retry.
    """
    prefixes = [shard.prefix + kind for kind in (KIND_LOCK, KIND_PREPARED, KIND_RECEIPT)]
    return has_keys(view, shard) or any(True for prefix in prefixes for _ in view.scan(prefix, prefix_end(prefix)))
