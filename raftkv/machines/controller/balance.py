"""Rebalancing: distributes the shards evenly over the groups, with as few migrations as possible.

The result must never depend on the order of the gids, because all controllers must compute the same shard map.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from raftkv.machines.shard_map import NO_GROUP


def rebalance(owners: Sequence[int], gids: Iterable[int]) -> tuple[int, ...]:
    """Return new owners for the shards, so that the groups' shard counts differ by at most one.

    `owners` are the current owners. A shard that has none (0), or whose owner isn't among `gids`, must be reassigned;
    any other only if the balance requires it. With n shards and g groups, n mod g groups own one extra shard. These are
    the groups that already own the most, which minimizes the number of migrations.

    Ties go to the lower gid. A group with too many shards loses its highest ones. Free shards are assigned in ascending
    order to gids in ascending order.
    """
    members = sorted(set(gids))
    assert not members or members[0] > NO_GROUP, members
    if not members:
        return (NO_GROUP,) * len(owners)
    held: dict[int, list[int]] = {gid: [] for gid in members}
    free: list[int] = []
    for shard, owner in enumerate(owners):
        held.get(owner, free).append(shard)
    least, with_one_more = divmod(len(owners), len(members))
    by_most_held = sorted(members, key=lambda gid: (-len(held[gid]), gid))
    target = {gid: least + (rank < with_one_more) for rank, gid in enumerate(by_most_held)}
    for gid in members:
        free += held[gid][target[gid] :]
    free.sort()
    balanced = list(owners)
    unplaced = iter(free)
    for gid in members:
        for _ in range(target[gid] - len(held[gid])):
            balanced[next(unplaced)] = gid
    assert next(unplaced, None) is None
    return tuple(balanced)


def moves(before: Sequence[int], after: Sequence[int]) -> list[tuple[int, int, int]]:
    """Return the shards whose owner differs between `before` and `after`, as (shard, old gid, new gid), ascending."""
    assert len(before) == len(after)
    return [(shard, old, new) for shard, (old, new) in enumerate(zip(before, after, strict=True)) if old != new]
