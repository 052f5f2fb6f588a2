"""How a coordinator locates a shard: by the shard map, then by redirects, then by trying earlier owners."""

from __future__ import annotations

from raftkv.daemons.coordinator.locations import MAPS_MAX, ShardLocations
from raftkv.machines.shard_map import ShardMap
from tests.machines.support import addresses_of


def a_map(num: int, *owners: int, given_up_ms: int = 0) -> ShardMap:
    groups = {gid: tuple(addresses_of(gid)) for gid in sorted(set(owners) - {0})}
    return ShardMap(num, owners, groups, given_up_ms)


def test_no_group_is_known_before_the_first_map() -> None:
    locations = ShardLocations()
    assert (
        locations.latest is None
        and locations.group_of(3) == 0
        and locations.missing() == []
        and locations.groups() == []
    )


def test_the_owner_is_tried_first_then_the_redirect_then_earlier_owners() -> None:
    locations = ShardLocations()
    for num, owners in enumerate([(1, 1), (2, 1), (3, 1)], 1):
        locations.take(a_map(num, *owners))
    assert locations.by_group([0, 1]) == {3: [0], 1: [1]}
    locations.not_here(0, 3, 2)
    assert locations.group_of(0) == 2
    locations.not_here(0, 3, 1)
    assert locations.group_of(0) == 2, "a redirect from a group that is no longer the candidate is ignored"
    locations.not_here(0, 2)
    assert locations.group_of(0) == 1
    locations.not_here(0, 1)
    assert locations.group_of(0) == 3, "the search wraps around"
    locations.not_here(0, 3, 99)
    assert locations.group_of(0) == 2, "group 99 has no known address"
    locations.take(a_map(4, 1, 1))
    assert locations.group_of(0) == 1, "a new map restarts the search"
    assert locations.groups() == [1, 3, 2] and locations.is_member(1) and not locations.is_member(3)
    assert locations.addresses_of(3) == tuple(addresses_of(3)) and locations.addresses_of(99) == ()


def test_unowned_and_nonexistent_shards_have_no_group() -> None:
    locations = ShardLocations()
    locations.take(a_map(1, 0, 0))
    assert locations.by_group([0, 1, 7]) == {0: [0, 1, 7]}
    locations.not_here(0, 0)
    assert locations.group_of(0) == 0
    locations.take(a_map(2, 0, 0, given_up_ms=77))
    assert locations.given_up_ms == 77
    locations.take(a_map(3, 1, 1))
    assert locations.given_up_ms == 77


def test_only_the_latest_maps_are_kept() -> None:
    locations = ShardLocations()
    locations.take(a_map(100, 1))
    wanted = locations.missing()
    assert wanted == list(range(99, 100 - MAPS_MAX, -1))
    for num in wanted:
        locations.take(a_map(num, 2))
    assert locations.missing() == [] and locations.latest is not None and locations.latest.num == 100
    locations.take(a_map(101, 1))
    assert locations.missing() == []
    locations.take(a_map(300, 1))
    assert locations.groups() == [1]
