"""Finds the previous owners of shards in earlier configurations.

A previous owner keeps a shard's data until the new owner has fetched it, even after leaving the shard map.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable
from dataclasses import dataclass, field
from typing import Protocol

from raftkv.client.tasks import gather_ordered
from raftkv.machines.shard_map import ShardMap

LOOK_BACK_MAX = 20
"""At most this many earlier configurations are read to find the earlier owners of shards."""
QUERIES_AT_ONCE = 32


class Queried(Protocol):
    """The part of `Controllers` that is used here."""

    async def query(self, num: int | None = None) -> ShardMap: ...


@dataclass(slots=True)
class Past:
    """The earlier owners of some shards, as the earlier configurations name them.

    `owners[shard]` are the gids of its earlier owners, the latest first. `since[shard]` is the number of the
    configuration that gave the shard to its present owner, or of the earliest one read. `addresses` are the last known
    ones of each earlier owner. `is_whole` is False if there were more configurations than are read.
    """

    owners: dict[int, list[int]] = field(default_factory=dict)
    since: dict[int, int] = field(default_factory=dict)
    addresses: dict[int, tuple[str, ...]] = field(default_factory=dict)
    is_whole: bool = True


async def look_back(client: Queried, latest: ShardMap, shards: Iterable[int]) -> Past:
    """Find the earlier owners of the `shards`, in at most LOOK_BACK_MAX configurations before the `latest`.

    It stops at a configuration in which all data was given up, because no earlier owner counts then. Raises what
    `query` raises.
    """
    past = Past(owners={shard: [] for shard in shards})
    past.since = dict.fromkeys(past.owners, latest.num)
    known = dict(latest.groups)
    settled: set[int] = set()
    oldest = max(0, latest.num - LOOK_BACK_MAX)
    for num in range(latest.num - 1, oldest - 1, -1):
        config = await client.query(num)
        known = {**config.groups, **known}
        for shard, owners in past.owners.items():
            gid = config.owner(shard)
            if gid != latest.owner(shard):
                settled.add(shard)
                if gid and gid not in owners:
                    owners.append(gid)
            elif shard not in settled:
                past.since[shard] = num
        if config.given_up_ms:
            break
    else:
        past.is_whole = oldest == 0
    asked = {gid for owners in past.owners.values() for gid in owners}
    past.addresses = {gid: known[gid] for gid in sorted(asked)}
    return past


async def all_configs(client: Queried, latest: ShardMap) -> AsyncIterator[ShardMap]:
    """Yield the configurations from `latest` back to number 1. An old cluster has too many to fetch one by one."""
    yield latest
    for first in range(latest.num - 1, 0, -QUERIES_AT_ONCE):
        numbers = range(first, max(0, first - QUERIES_AT_ONCE), -1)
        for config in await gather_ordered(map(client.query, numbers), QUERIES_AT_ONCE):
            yield config
