"""Applies the controllers' configurations to a shard group, in order.

The group keeps serving a reassigned shard until the destination group requests the handoff. Only a configuration that
discards shards stops this group from serving them immediately.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING

from raftkv.machines.commands.maintenance import ApplyConfig, ApplyConfigWithLoss
from raftkv.machines.results import OK, UNAVAILABLE, Result, bad_request
from raftkv.machines.revisions import revision_after
from raftkv.machines.rows import Incarnation, ShardMeta
from raftkv.machines.shard_map import ShardMap
from raftkv.machines.shard_states import ShardEvent, ShardState
from raftkv.protocol.cluster_versions import FENCES_VERSION, TRAILS_VERSION
from raftkv.protocol.replies.losses import NO_LOSS, Loss
from raftkv.protocol.replies.restores import CLOSED

if TYPE_CHECKING:
    from raftkv.machines.shardkv.last_leave import LastLeave
    from raftkv.machines.shardkv.migration.exports import Exports
    from raftkv.machines.shardkv.migration.imports import Imports
    from raftkv.machines.shardkv.restores import Restores
    from raftkv.machines.shardkv.shards import Shards
    from raftkv.machines.shardkv.transactions.participants import Participants
    from raftkv.storage.engine import Overlay


class Configs:
    """Both commands return [0, number of the latest configuration], and ignore a duplicate."""

    def __init__(
        self,
        shards: Shards,
        imports: Imports,
        exports: Exports,
        last_leave: LastLeave,
        restores: Restores,
        participants: Participants,
    ) -> None:
        self._shards = shards
        self._imports = imports
        self._exports = exports
        self._last_leave = last_leave
        self._restores = restores
        self._participants = participants

    def apply(self, view: Overlay, command: ApplyConfig) -> Result:
        return self._apply(view, command.encoded_map, NO_LOSS)

    def apply_with_loss(self, view: Overlay, command: ApplyConfigWithLoss) -> Result:
        loss = Loss(command.cluster_time_ms, command.gids, command.shards, command.kept)
        return self._apply(view, command.encoded_map, loss)

    def _apply(self, view: Overlay, encoded_map: bytes, loss: Loss) -> Result:
        try:
            config = ShardMap.decode(encoded_map)
        except ValueError:
            return bad_request("the configuration can't be decoded")
        shards = self._shards
        if config.num <= shards.config_num:
            return [OK, shards.config_num]
        if config.num != shards.config_num + 1:
            return bad_request("this group has not applied the previous shard map configuration yet")
        if shards.count not in (0, config.shards):
            return bad_request("the configuration has a different number of shards")
        lost = frozenset(loss.shards)
        if max([*lost, *(number for number, _ in loss.kept)], default=0) >= config.shards:
            return bad_request("the configuration declares a nonexistent shard lost")
        if self._restores.closed_for:  # the restore is over, but the leader must log its outcome first
            return [UNAVAILABLE, CLOSED]
        self._last_leave.on_config(view)
        if config.given_up_ms or shards.gid in loss.gids:
            self._discard(view, range(config.shards))
        elif loss.gids:
            self._discard(view, lost)
            kept = [number for number, gid in loss.kept if gid == shards.gid]
            self._exports.on_destinations_lost(view, loss.gids, kept, revision_after(loss.cluster_time_ms))
            thawed = [shards.serving[number] for number in kept if number in shards.serving]
            self._participants.seal_votes(view, thawed)
            for shard in thawed if shards.cluster_version >= TRAILS_VERSION else []:
                shards.trails.thawed(view, shard, loss.cluster_time_ms)
            self._imports.on_sources_lost(view, loss.gids)
        for number in shards.apply_config(view, config, encoded_map, loss):
            floor_ms = shards.floor_ms
            revision = revision_after(floor_ms) if shards.cluster_version >= FENCES_VERSION else 0
            if number in lost:
                revision, floor_ms = revision_after(loss.cluster_time_ms), loss.cluster_time_ms
            meta = ShardMeta(ShardState.SERVING, Incarnation(config.num, 0), revision, revision, floor_ms)
            shards.arrive(view, number, ShardEvent.FIRST_ASSIGNED, meta)
        self._imports.on_config(view)
        self._exports.on_config(view)
        return [OK, config.num]

    def _discard(self, view: Overlay, numbers: Collection[int]) -> None:
        """Delete these shards with their imports and exports."""
        self._imports.discard(view, numbers)
        self._exports.discard(view, numbers)
        self._shards.discard(view, numbers)
