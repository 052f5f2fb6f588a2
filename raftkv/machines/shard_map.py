"""The shard map as a value: the owner of each shard, and the addresses of each group.

A `ShardMap` is one numbered configuration. It is immutable: a change creates the next configuration.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import msgpack

from raftkv.machines.slots import SLOTS

NO_GROUP = 0
"""The gid of a shard without an owner. In a map without groups, no shard has one."""
GROUPS_MAX = 1024
ADDRESSES_MAX = 16
"""The most groups in a map, and the most addresses of a group. They keep an encoded map far below the message limit."""


@dataclass(frozen=True, slots=True)
class ShardMap:
    """Configuration `num` of the cluster: the owner of each shard, and the groups' addresses.

    `owners[shard]` is a gid of `groups`, or 0 when there are no groups. `groups` maps gid to the addresses of its
    replicas, in the order they were given; gids ascend.

    If `given_up_ms` isn't 0, all shards and their data were discarded at that cluster time. A shard's next owner starts
    with an empty shard, and refuses requests that were first sent before that time.
    """

    num: int
    owners: tuple[int, ...]
    groups: Mapping[int, tuple[str, ...]] = field(hash=False)
    given_up_ms: int = 0

    @classmethod
    def initial(cls, shards: int) -> ShardMap:
        """Return configuration 0, which has no groups, and no owner for any shard."""
        return cls(0, (NO_GROUP,) * shards, {})

    @property
    def shards(self) -> int:
        return len(self.owners)

    def owner(self, shard: int) -> int:
        """Return the gid of the shard's owner, 0 if it has none. Raise IndexError if there is no such shard."""
        if shard < 0:
            raise IndexError(f"shard {shard}")
        return self.owners[shard]

    def shards_of(self, gid: int) -> list[int]:
        return [shard for shard, owner in enumerate(self.owners) if owner == gid]

    def encode(self) -> bytes:
        """Return a msgpack array: [num, [owner of each shard], [[gid, [address, …]], …] by gid, given_up_ms].

        The last item is left out if it is 0.
        """
        groups = [[gid, list(self.groups[gid])] for gid in sorted(self.groups)]
        given_up = [self.given_up_ms] if self.given_up_ms else []
        encoded: bytes = msgpack.packb([self.num, self.owners, groups, *given_up])
        return encoded

    @classmethod
    def decode(cls, encoded: bytes) -> ShardMap:
        """The inverse of `encode`. Raise ValueError if `encoded` is malformed."""
        try:
            unpacked = msgpack.unpackb(encoded)
        except (ValueError, TypeError, msgpack.UnpackException) as error:
            raise ValueError(f"not an encoded shard map: {type(error).__name__}") from error
        problem = _problem(unpacked)
        if problem is not None:
            raise ValueError(f"not an encoded shard map: {problem}")
        num, owners, groups, *given_up = unpacked
        return cls(num, tuple(owners), {gid: tuple(addresses) for gid, addresses in groups}, *given_up)

    def __str__(self) -> str:
        owners = " ".join(map(str, self.owners))
        groups = " ".join(f"{gid}:[{' '.join(self.groups[gid])}]" for gid in sorted(self.groups))
        return f"{{Num:{self.num} Shards:[{owners}] Groups:map[{groups}]}}"


def _problem(unpacked: Any) -> str | None:
    """Return what is wrong with the shape of a shard map that was unpacked, or None."""
    if type(unpacked) is not list or len(unpacked) not in (3, 4):
        return "not three or four items"
    num, owners, groups, *given_up = unpacked
    if type(num) is not int or num < 0:
        return "bad number"
    if type(owners) is not list or not 0 < len(owners) <= SLOTS:
        return "bad number of shards"
    if type(groups) is not list:
        return "groups are not an array"
    gids: list[int] = []
    for group in groups:
        if type(group) is not list or len(group) != 2:
            return "bad group"
        gid, addresses = group
        if type(gid) is not int or gid <= NO_GROUP:
            return "bad group"
        if type(addresses) is not list or not all(type(address) is str for address in addresses):
            return "bad addresses"
        gids.append(gid)
    if gids != sorted(set(gids)):
        return "gids are not in ascending order"
    if given_up and (gids or not all(type(at_ms) is int and at_ms > 0 for at_ms in given_up)):
        return "shards are marked as discarded, but groups remain or the timestamp is invalid"
    allowed = set(gids) if gids else {NO_GROUP}
    if not all(type(owner) is int and owner in allowed for owner in owners):
        return "a shard's owner is not a group of the map"
    return None
