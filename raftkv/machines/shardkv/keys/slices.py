"""Plans `DeleteSlice`, which deletes a bounded number of a shard's keys with a given prefix.

The client sends slices until the shard is done. Each begins where the last one ended, so the engine never searches the
deleted rows again. The session stores each result, which keeps the count exact under retries. The leader sets
`high` if earlier deletions have left many such rows, because a command can't depend on its replica's engine.

A locked key must not change. The result lists such keys, and the client deletes them one by one, which waits for the
locks. These include keys that a prepared transaction inserts: its commit may have been acknowledged already.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from raftkv.machines.shardkv.keys.clearing import HELD_BYTES_MAX
from raftkv.machines.shardkv.keys.keyspace import key_of
from raftkv.protocol.limits import SLICE_BYTES_MAX

if TYPE_CHECKING:
    from raftkv.machines.shardkv.keys.keyspace import Keyspace
    from raftkv.machines.shardkv.shards import Shard
    from raftkv.storage.engine import Overlay


class Slice(NamedTuple):
    """The `rows` to delete and the `locked` keys below `resume`, where the next slice begins; None at the end.

    `has_gaps` says that rows which remain may lie between those to delete.
    """

    rows: list[tuple[bytes, bytes]]
    locked: list[bytes]
    resume: bytes | None
    has_gaps: bool


def plan_slice(
    keyspace: Keyspace,
    view: Overlay,
    shard: Shard,
    prefix: bytes,
    low: bytes,
    high: bytes | None,
    rows_max: int,
    cluster_time_ms: int,
) -> Slice:
    """Examine up to `rows_max` keys in [low, high). Expired keys are left to `Purge`, which reports them as expired."""
    locks, is_free = shard.locks, shard.locks.is_free
    rows: list[tuple[bytes, bytes]] = []
    locked = {key for key in locks.writers if key.startswith(prefix) and key >= low}
    resume = high
    examined, bytes_left = 0, SLICE_BYTES_MAX
    for row_key, row in keyspace.rows(view, shard, prefix, low, high):
        if examined == rows_max or bytes_left <= 0:
            resume = key_of(shard, row_key)
            break
        examined += 1
        bytes_left -= len(row_key) + len(row)
        is_live = keyspace.is_live(shard, row)
        if not is_free:
            key = key_of(shard, row_key)
            if locks.of_write(key, cluster_time_ms) if is_live else locks.of_prepared(key, b""):
                locked.add(key)
                continue
        if is_live:
            rows.append((row_key, row))
    listed: list[bytes] = []
    listed_bytes = 0
    for key in sorted(locked):
        if resume is not None and key >= resume:
            break
        if listed_bytes >= HELD_BYTES_MAX:
            return Slice([(row_key, row) for row_key, row in rows if key_of(shard, row_key) < key], listed, key, True)
        listed.append(key)
        listed_bytes += len(key)
    return Slice(rows, listed, resume, len(rows) < examined)
