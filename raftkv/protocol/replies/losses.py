"""The groups and shards that were declared lost: a field of the controllers' CONFIG reply to groups.

    [loss or nil, [[gid, config_num] …], [[coordinators' gid, map_time_ms] …]]

    loss     [map_time_ms, gids, shards, [[shard, gid] …]]: what the requested configuration declares lost

The second item lists every group declared lost, with the last configuration that declared it. The third lists every
coordinator group declared lost, with the cluster time of the declaration.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from raftkv.protocol.errors import Malformed
from raftkv.protocol.limits import GID_MAX, NUMBER_MAX, SHARDS_MAX


class Loss(NamedTuple):
    """What one configuration gives up: the groups `gids`, whose disks are gone, and all that was in `shards`.

    These shards begin again, empty, and refuse requests that were first sent before `map_time_ms`. `kept` has [shard,
    gid] of each shard that group `gid` had frozen for a lost one, and that it has to serve again: nobody else has it.
    """

    map_time_ms: int
    gids: list[int]
    shards: list[int]
    kept: list[tuple[int, int]]


NO_LOSS = Loss(0, [], [], [])


class Losses(NamedTuple):
    """The field that this module describes, as a controller sends it with a configuration."""

    loss: Loss | None = None
    groups: Mapping[int, int] = {}
    coordinators: Mapping[int, int] = {}

    def for_group(self, gid: int, config_num: int) -> Loss | None:
        """Return what group `gid` has to take as lost with this configuration, whose number is `config_num`.

        A group that a later configuration gives up has nothing in the earlier ones. If it was founded anew since then,
        it would otherwise serve the lost shards, as empty ones, until it has taken that later configuration.
        """
        if self.groups.get(gid, 0) <= config_num:
            return self.loss
        loss = self.loss or NO_LOSS
        return loss._replace(gids=sorted({*loss.gids, gid}))


NOTHING_LOST = Losses()


def encode_losses(losses: Losses) -> list[object]:
    return [losses.loss, list(losses.groups.items()), list(losses.coordinators.items())]


def decode_losses(value: Any) -> Losses:
    """Decode the field. Raise Malformed."""
    if type(value) is not list or len(value) < 3 or not (_are_pairs(value[1]) and _are_pairs(value[2])):
        raise Malformed("invalid losses field in a CONFIG reply")
    loss, groups, coordinators, *_ = value
    if loss is not None and (type(loss) is not list or _loss_problem(*loss[:4]) is not None):
        raise Malformed("invalid loss in a CONFIG reply")
    return Losses(None if loss is None else loss_from_wire(*loss[:4]), dict(groups), dict(coordinators))


def loss_from_wire(map_time_ms: int, gids: list[int], shards: list[int], kept: list[list[int]]) -> Loss:
    return Loss(map_time_ms, gids, shards, [(shard, gid) for shard, gid in kept])


def _loss_problem(map_time_ms: Any = None, gids: Any = None, shards: Any = None, kept: Any = None) -> str | None:
    """Return what is wrong with the items of a loss, or None."""
    if type(map_time_ms) is not int or not 0 <= map_time_ms <= NUMBER_MAX:
        return "the cluster time is not a number"
    if type(gids) is not list or not all(type(gid) is int and 0 < gid <= GID_MAX for gid in gids):
        return "the lost groups are not an array of gids"
    if not _are_pairs(kept) or not all(0 < gid <= GID_MAX for _, gid in kept):
        return "the shards that are kept are not an array of [shard, gid]"
    if type(shards) is not list:
        return "the lost shards are not an array"
    named = [*shards, *(shard for shard, _ in kept)]
    good = all(type(shard) is int and 0 <= shard < SHARDS_MAX for shard in named) and len(set(named)) == len(named)
    return None if good else "the shards are not numbers, each once"


def _are_pairs(value: Any) -> bool:
    """Whether the value is an array of pairs of numbers."""
    if type(value) is not list or not all(type(pair) is list and len(pair) == 2 for pair in value):
        return False
    return all(type(number) is int and 0 <= number <= NUMBER_MAX for pair in value for number in pair)
