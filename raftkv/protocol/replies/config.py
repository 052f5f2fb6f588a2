"""The reply to CONFIG, with which the controllers distribute the shard map and the state of the cluster."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, NamedTuple

from msgspec import Meta, Struct, field

from raftkv.protocol.errors import Malformed
from raftkv.protocol.fields import Gid, Number
from raftkv.protocol.messages import RELEASE_CHARACTERS_MAX
from raftkv.protocol.replies.losses import Losses
from raftkv.protocol.replies.restores import Restore
from raftkv.protocol.typed import decode


class ClusterVersionFields(NamedTuple):
    """The fields of a `ClusterVersion`."""

    number: Number
    release: Annotated[str, Meta(min_length=1, max_length=RELEASE_CHARACTERS_MAX)]


class Auth(NamedTuple):
    """The number of the controllers' user table, and its `users.Mode`."""

    users_num: Number
    mode: Number


class ConfigReply(NamedTuple):
    """A controller's answer to a request for the shard map (CONFIG).

        [encoded_map, cluster_time_ms, last_ended_leave, [[gid, [address …]] …],
         [cluster version, release that it needs], [address …], [[gid, [address …]] …], losses, restore,
         [users_num, auth_mode], own addresses]

    `encoded_map` is the shard map, for `ShardMap.decode`. `cluster_time_ms` is the controllers' clock. A group that has
    closed its shards for last leave number `last_ended_leave`, or an earlier one, reopens them. `coordinators` has the
    addresses of each coordinator group, by gid. The cluster version is the controllers', which all groups follow.

    `controllers` are the present addresses of the controllers. `locations` has those of groups that have left the map
    and have moved since they joined, by gid. The latest map itself names the others at their present addresses.
    `losses` says what was given up as lost, and `restore` how far the latest restore of a backup is. The last item is
    for clients, and is sent only if there are unconfirmed groups (`daemons/controller/join_addresses.py`).
    """

    encoded_map: bytes
    cluster_time_ms: Number
    last_ended_leave: Number
    coordinators: Mapping[Gid, tuple[str, ...]]
    cluster_version: ClusterVersionFields
    controllers: tuple[str, ...]
    locations: Mapping[Gid, tuple[str, ...]]
    losses: Losses
    restore: Restore
    auth: Auth


class _AuthHealth(Struct):
    mode: str
    ready: bool


class ControllerHealth(Struct):
    """What a client without a login learns from HEALTH instead. 0.6.0 shows `members` only to those with `monitor`."""

    leader: int | None
    auth: _AuthHealth
    members: dict[str, str | None] = field(default_factory=dict)


def decode_config_reply(body: Any) -> ConfigReply:
    """Raise Malformed."""
    reply = decode(ConfigReply, body)
    loss = reply.losses.loss
    shards = [] if loss is None else [*loss.shards, *(shard for shard, _ in loss.kept)]
    if len(set(shards)) < len(shards):
        raise Malformed("invalid loss in a CONFIG reply: it has a shard twice")
    return reply
