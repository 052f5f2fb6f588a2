"""A coordinator's cache of which group serves each shard, built from recent configurations and groups' replies.

The cache may be stale. A group rejects requests for a shard that it doesn't serve, and the coordinator tries another.
This module must never do I/O.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence

from raftkv.machines.shard_map import NO_GROUP, ShardMap

MAPS_MAX = 64
"""How many of the latest shard maps are kept. A group that has left the cluster since then may still hold a shard."""


class ShardLocations:
    """Knows which group to ask for each shard, as far as this coordinator can know."""

    def __init__(self) -> None:
        self.latest: ShardMap | None = None
        """The latest shard map; None before the first one has come."""
        self.given_up_ms = 0
        """The cluster time at which the cluster last gave up all that was in its shards; 0 if it never did."""
        self.moved: Mapping[int, tuple[str, ...]] = {}
        """The present addresses of groups that have left the latest map and live elsewhere since then, by gid."""
        self.coordinators_lost: Mapping[int, int] = {}
        """When groups of coordinators were given up as lost, by gid, in cluster time."""
        self.on_change: Callable[[], None] = lambda: None
        """Called when `group_of` may have changed for some shard."""
        self._maps: dict[int, ShardMap] = {}
        self._elsewhere: dict[int, int] = {}
        """For shards that aren't at their owner by the latest map: the gid of the group to ask instead, by shard."""

    @property
    def config_num(self) -> int:
        """The number of the latest configuration; 0 before the first one."""
        return 0 if self.latest is None else self.latest.num

    def take(self, shard_map: ShardMap) -> None:
        """Add a shard map. If it is the latest one, forget what groups have answered before about where shards are."""
        self._maps[shard_map.num] = shard_map
        self.given_up_ms = max(self.given_up_ms, shard_map.given_up_ms)
        if self.latest is None or shard_map.num > self.latest.num:
            self.latest = shard_map
            self._elsewhere.clear()
            self.on_change()
            for num in [num for num in self._maps if num <= shard_map.num - MAPS_MAX]:
                del self._maps[num]

    def missing(self) -> list[int]:
        """Return the numbers of the maps that still have to be fetched, among the last MAPS_MAX, the latest first."""
        if self.latest is None:
            return []
        last = self.latest.num
        return [num for num in range(last - 1, max(0, last - MAPS_MAX), -1) if num not in self._maps]

    def groups(self) -> list[int]:
        """Return the gids of all groups in the known maps, those of the latest map first."""
        by_age = sorted(self._maps.values(), key=lambda shard_map: -shard_map.num)
        return list(dict.fromkeys(gid for shard_map in by_age for gid in sorted(shard_map.groups)))

    def is_member(self, gid: int) -> bool:
        """Whether the group is in the latest map."""
        return self.latest is not None and gid in self.latest.groups

    def addresses_of(self, gid: int) -> tuple[str, ...]:
        """Return the latest known addresses of a group; an empty tuple if it is in no known map."""
        if gid in self.moved and not self.is_member(gid):
            return self.moved[gid]
        for num in sorted(self._maps, reverse=True):
            if gid in self._maps[num].groups:
                return self._maps[num].groups[gid]
        return ()

    def group_of(self, shard: int) -> int:
        """Return the gid of the group to ask for the shard now; NO_GROUP if no owner is known."""
        elsewhere = self._elsewhere.get(shard)
        if elsewhere is not None:
            return elsewhere
        return NO_GROUP if self.latest is None or shard >= self.latest.shards else self.latest.owner(shard)

    def by_group(self, shards: Iterable[int]) -> dict[int, list[int]]:
        """Sort these shards into lists, by the gid of the group to ask for them."""
        groups: dict[int, list[int]] = {}
        for shard in shards:
            groups.setdefault(self.group_of(shard), []).append(shard)
        return groups

    def not_here(self, shard: int, gid: int, holder: int = NO_GROUP) -> None:
        """Choose another group to ask for the shard, because `gid` has answered that it doesn't serve it.

        The new one is `holder`, the group that the answer names, if its addresses are known. Otherwise it is the
        shard's owner before `gid`; after the oldest owner comes the latest again.
        """
        if self.group_of(shard) != gid:
            return  # another group has been chosen since
        if holder > NO_GROUP and holder != gid and self.addresses_of(holder):
            self.redirect(shard, holder)
            return
        owners = self._owners(shard)
        if owners:
            self.redirect(shard, owners[(owners.index(gid) + 1) % len(owners)] if gid in owners else owners[0])

    def redirect(self, shard: int, gid: int) -> None:
        """Ask this group for the shard from now on."""
        self._elsewhere[shard] = gid
        self.on_change()

    def detours(self) -> Iterable[int]:
        """Return the groups that are asked for some shard instead of its owner."""
        return self._elsewhere.values()

    def _owners(self, shard: int) -> Sequence[int]:
        """Return the gids of all groups that own the shard in one of the known maps, the latest owner first."""
        by_age = sorted(self._maps.values(), key=lambda shard_map: -shard_map.num)
        owners = dict.fromkeys(shard_map.owner(shard) for shard_map in by_age if shard < shard_map.shards)
        owners.pop(NO_GROUP, None)
        return list(owners)
