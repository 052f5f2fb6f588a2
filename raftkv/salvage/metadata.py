"""Reconstructs what a shard group's engine needs to be loaded, after a hole has hit the rows that describe it.

A row's key names its shard and incarnation, and configurations are the same in all groups. A shard's state and clock
can't be derived, so the report must say that they were assumed.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from raftkv.machines import rows
from raftkv.machines.rows import Incarnation, prefix_end
from raftkv.machines.shard_map import ShardMap
from raftkv.machines.shard_states import ShardState
from raftkv.salvage.holes import Holes
from raftkv.storage.engine import Overlay, Range, StorageEngine
from raftkv.storage.store import CLUSTER_VERSION_KEY

METADATA: Range = (b"", rows.META_END)
USERS: Range = (rows.USER_PREFIX, prefix_end(rows.AUTH_KEY))
_CONFIGS: Range = (rows.CONFIG_PREFIX, prefix_end(rows.CONFIG_PREFIX))


def reconstruct(
    view: Overlay, holes: Holes, others: Sequence[StorageEngine], cluster_version: bytes, time_ms: int
) -> bool:
    """Complete the metadata in `view`, with the configurations of `others`. Return False if some are still lost."""
    for other in others:
        view.changes.update(other.scan(*_CONFIGS))
    incarnations = dict(_incarnations(view))
    owners: list[rows.OwnerHistory] = []
    num = 0
    while encoded := view.get(rows.config_key(num + 1)):
        num += 1
        gids = ShardMap.decode(encoded).owners
        owners = [known.then(gid, num) for known, gid in zip(owners or [rows.NO_OWNER] * len(gids), gids, strict=True)]
    # The group's own number tells whether this directory predates a loss, so it must not be taken from the others.
    stored = rows.unpack_u64(view.get(rows.CONFIG_NUM_KEY) or rows.pack_u64(1))
    own = max([stored, *(each.config_num for each in incarnations.values())])
    if num < own:
        return False
    view.put(rows.CONFIG_NUM_KEY, rows.pack_u64(own))
    view.put(rows.HISTORY_KEY, view.get(rows.HISTORY_KEY) or rows.pack_history(owners))
    view.put(rows.TIME_KEY, max(view.get(rows.TIME_KEY) or b"", rows.pack_u64(time_ms)))
    view.put(CLUSTER_VERSION_KEY, cluster_version)
    if holes.within(*USERS):  # an older row may hold a revoked credential
        view.delete_range(*USERS)
    for number in range(len(owners)):
        _reconstruct_shard(view, number, incarnations.get(number))
    return True


def _reconstruct_shard(view: Overlay, number: int, incarnation: Incarnation | None) -> None:
    key = rows.meta_key(number)
    meta = rows.unpack_meta(row) if (row := view.get(key)) else None
    if meta is None or (incarnation is not None and incarnation > meta.incarnation):
        view.delete_range(key, prefix_end(key))
        if incarnation is not None:
            view.put(key, rows.pack_meta(ShardState.SERVING, incarnation, 0, 0, 0, 0))


def gid_of(engine: StorageEngine) -> int | None:
    """Return the group to which the configurations have assigned the engine's shards."""
    gids = {
        ShardMap.decode(encoded).owners[number]
        for number, incarnation in _incarnations(engine)
        if number != rows.CONTROLLER_SHARD and (encoded := engine.get(rows.config_key(incarnation.config_num)))
    }
    return gids.pop() if len(gids) == 1 else None


def have_same_configs(one: StorageEngine, other: StorageEngine) -> bool:
    return all(other.get(key) in (None, encoded) for key, encoded in one.scan(*_CONFIGS))


def _incarnations(view: Overlay | StorageEngine) -> Iterator[tuple[int, Incarnation]]:
    start = rows.DATA_PREFIX
    while pair := next(view.scan(start, rows.DATA_END), None):
        key = pair[0]
        found = int.from_bytes(key[1:3]), Incarnation(int.from_bytes(key[3:11]), int.from_bytes(key[11:15]))
        yield found
        start = prefix_end(rows.shard_prefix(*found))
