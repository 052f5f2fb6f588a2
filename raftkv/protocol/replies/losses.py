"""The groups and shards that were declared lost: a field of the controllers' CONFIG reply to groups.

    [loss or nil, [[gid, config_num] …], [[coordinators' gid, cluster_time_ms] …]]

    loss     [cluster_time_ms, gids, shards, [[shard, gid] …]]: what the requested configuration declares lost

The second item lists every group declared lost, with the last configuration that declared it. The third lists every
coordinator group declared lost, with the cluster time of the declaration.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from raftkv.protocol.fields import Gid, Number, ShardNumber


class Loss(NamedTuple):
    """What one configuration gives up: the groups `gids`, whose disks are gone, and all that was in `shards`.

    These shards begin again, empty, and refuse requests that were first sent before `cluster_time_ms`. `kept` has
    [shard, gid] of each shard that group `gid` had frozen for a lost one, and that it has to serve again: nobody else
    has it.
    """

    cluster_time_ms: Number
    gids: list[Gid]
    shards: list[ShardNumber]
    kept: list[tuple[ShardNumber, Gid]]


NO_LOSS = Loss(0, [], [], [])


class Losses(NamedTuple):
    """The field that this module describes, as a controller sends it with a configuration."""

    loss: Loss | None
    groups: Mapping[Number, Number]
    coordinators: Mapping[Number, Number]

    def for_group(self, gid: int, config_num: int) -> Loss | None:
        """Return what group `gid` has to take as lost with this configuration, whose number is `config_num`.

        A group that a later configuration declares lost has nothing in the earlier ones. If it was bootstrapped again
        since then, it would otherwise serve the lost shards, as empty ones, until it has taken that later
        configuration.
        """
        if self.groups.get(gid, 0) <= config_num:
            return self.loss
        loss = self.loss or NO_LOSS
        return loss._replace(gids=sorted({*loss.gids, gid}))


NOTHING_LOST = Losses(None, {}, {})


def encode_losses(losses: Losses) -> list[object]:
    return [losses.loss, list(losses.groups.items()), list(losses.coordinators.items())]


def loss_from_wire(cluster_time_ms: int, gids: list[int], shards: list[int], kept: list[list[int]]) -> Loss:
    return Loss(cluster_time_ms, gids, shards, [(shard, gid) for shard, gid in kept])
