"""What a follower reads from the shards' trails (`machines/shardkv/changes/trails.py`), and tells the controllers."""

from __future__ import annotations

from enum import IntEnum
from typing import Final, NamedTuple

from msgspec import Struct

from raftkv.protocol.fields import Number, ShardNumber
from raftkv.protocol.limits import ID_BYTES

NO_CHAIN: Final = b""
_TIME_BYTES: Final = 8
NONCE_BYTES: Final = ID_BYTES - _TIME_BYTES

KeySpan = tuple[bytes, bytes | None]
"""The keys from the first up to but excluding the second, which is None if there is no upper bound."""


def chain_id(cluster_time_ms: int, nonce: bytes = bytes(NONCE_BYTES)) -> bytes:
    """Return the ID of a chain that begins at this time. The IDs of a cluster's chains sort by age."""
    return cluster_time_ms.to_bytes(_TIME_BYTES) + nonce


def chain_time_ms(chain: bytes) -> int:
    return int.from_bytes(chain[:_TIME_BYTES])


def is_within(key: bytes, span: KeySpan) -> bool:
    low, high = span
    return low <= key and (high is None or key < high)


class Pages(Struct, array_like=True, gc=False):
    """Changed pages of one generation of a collection, by their numbers."""

    generation: int
    rows: dict[int, bytes | None]


class Changes(Struct, array_like=True, gc=False):
    """The difference between two states of one shard: first the `cleared` keys are deleted, then the rows are stored.

    Rows are as `machines/rows.py` defines them, and None deletes one. `values` and `pages` are by key, and `receipts`
    by their ID followed by the key. Increments store this record, so its fields must never change.
    """

    cleared: list[KeySpan] = []
    values: dict[bytes, bytes | None] = {}
    pages: dict[bytes, Pages] = {}
    receipts: dict[bytes, bytes | None] = {}


class TrailPage(NamedTuple):
    """A shard's encoded `Changes` up to `position`, or nothing. `clock_ms` is the time by which its keys expire."""

    shard: ShardNumber
    position: Number
    end: Number
    clock_ms: Number
    changes: bytes


class TrailPages(NamedTuple):
    """The reply to a `ReadTrails`. The shards in `broken` haven't recorded all changes since the requested position.

    `users_num` is the number of the group's user table, and `rules` has (prefix, `keep_ms`) of the retention rules.
    """

    pages: list[TrailPage]
    broken: list[ShardNumber]
    users_num: Number
    rules: list[tuple[bytes, Number]]


class ChainState(IntEnum):
    """The controllers' answer to a follower's report."""

    CURRENT = 0
    REPLACED = 1
    """Another follower has begun a chain, or is further in this one."""
    UNFOLLOWED = 2


class Coverage(NamedTuple):
    """What a continuous backup can restore. The cluster time of its latest cut is `cut_ms`.

    `oldest_unix_ms` and `latest_unix_ms` are the first and the last time that can be restored. All are 0 until a chain
    has a full backup.
    """

    cut_ms: Number = 0
    oldest_unix_ms: Number = 0
    latest_unix_ms: Number = 0
