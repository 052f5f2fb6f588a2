"""Locates a shard from this group's state: served here, migrating, or at another group. This module is read-only."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftkv.machines.results import WRONG_GROUP, Result
from raftkv.machines.shard_map import NO_GROUP
from raftkv.machines.shard_states import ShardState
from raftkv.protocol import errors

if TYPE_CHECKING:
    from raftkv.machines.shardkv.last_leave import LastLeave
    from raftkv.machines.shardkv.migration.exports import Exports
    from raftkv.machines.shardkv.migration.imports import Imports
    from raftkv.machines.shardkv.restores import Restores
    from raftkv.machines.shardkv.shards import Shard, Shards


class Placement:
    """Combines the shard map with any migration, last leave or restore in progress."""

    def __init__(
        self, shards: Shards, imports: Imports, exports: Exports, last_leave: LastLeave, restores: Restores
    ) -> None:
        self._shards = shards
        self._imports = imports
        self._exports = exports
        self._last_leave = last_leave
        self._restores = restores

    def served(self, number: int) -> Shard:
        """Return the shard. Raise WrongGroup unless it is served here."""
        shard = self._shards.serving.get(number)
        if shard is None:
            raise self.wrong_group(number)
        return shard

    def wrong_group(self, number: int) -> errors.WrongGroup:
        """Return the error for a request to a shard that isn't served here."""
        return errors.WrongGroup(self._shards.config_num, self.holder(number))

    def refusal(self, number: int) -> Result:
        """Return `wrong_group` as the result of a command."""
        return [WRONG_GROUP, self._shards.config_num, self.holder(number)]

    def holder(self, number: int) -> int:
        """Return the gid of the group to ask for a shard that isn't served here; -1 if none is known.

        For a migrating shard that is the source or the destination. Otherwise it is the shard's last owner, or the
        previous one if the last is this group.
        """
        importing, exporting = self._imports.progress.get(number), self._exports.change_lists.get(number)
        last, before, _ = self._shards.owner(number)
        if self._last_leave.is_closed(number):
            gid = NO_GROUP
        elif importing is not None:
            gid = importing.source_gid
        elif exporting is not None:
            gid = exporting.to_gid
        else:
            gid = before if last == self._shards.gid else last
        return -1 if gid == NO_GROUP else gid

    def held_shards(self) -> list[list[int]]:
        """Return [shard, state, gid, since] of every shard that isn't absent, ascending, in wire form.

        For a migrating shard, `gid` is the other group of the migration and `since` the configuration that reassigned
        the shard; otherwise both are 0.
        """
        found = []
        for number, shard in sorted(self._shards.here.items()):
            gid = since = 0
            if shard.state is ShardState.IMPORTING:
                gid, since = self._imports.progress[number].source_gid, shard.incarnation.config_num
            elif shard.state is ShardState.EXPORTING:
                gid, since = self._exports.change_lists[number].to_gid, self._exports.change_lists[number].config_num
            found.append([number, int(shard.state), gid, since])
        return found

    def awaited_shards(self) -> list[int]:
        """Return the shards that the map has assigned to this group and that it doesn't serve yet, ascending."""
        if self._restores.closed_for:
            return []
        absent = self._shards.ours.difference(self._shards.serving)
        return sorted(number for number in absent if not (self._last_leave.num and self._last_leave.is_closed(number)))
