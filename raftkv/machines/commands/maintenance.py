"""A shard group's other commands: configurations, garbage collection, journals, the last leave, and restores."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Final, NamedTuple

from msgspec import Meta

from raftkv.machines.collections.operations import HASH, STREAM
from raftkv.machines.commands.base import Command
from raftkv.protocol.fields import Bound, Gid, Id, Key, Number, Positive, ShardNumber, Shards, Value
from raftkv.protocol.limits import SHARDS_MAX, VALUE_BYTES_MAX
from raftkv.protocol.replies.journals import UnixUs

FLOOR_MS_MAX: Final = 1 << 48
"""The latest cluster time at which a restored cluster may open. Its versions stay below the bits that mark versions."""
ROOT_BYTES_MIN: Final = 9
"""A collection's value has a generation of 8 bytes, and a root page."""

FloorMs = Annotated[int, Meta(ge=1, le=FLOOR_MS_MAX)]


class ApplyConfig(Command, tag=32):
    """Apply the next configuration of the shard map."""

    label = "config"

    encoded_map: bytes


class ApplyConfigWithLoss(Command, tag=47):
    """Apply the next configuration, which declares groups lost. `replies.losses.Loss` describes the other fields."""

    label = "config_lost"
    since = 1

    encoded_map: bytes
    cluster_time_ms: Number
    gids: list[Gid]
    shards: list[ShardNumber]
    kept: list[tuple[ShardNumber, Gid]]


class Purge(Command, tag=45):
    """Examine up to `rows_max` keys that are due, and delete those that have expired."""

    shard: Number
    rows_max: Number


class Reap(Command, tag=62):
    """Delete some pages of a deleted collection. `shardkv/keys/collection_rows.py` defines the owner ID."""

    since = 2

    shard: Number
    owner: Id


# ---- journals (`shardkv/changes/journals.py`)


class WallTime(Command, tag=110):
    """The leader's Unix time at this entry, and its estimate of cluster time, which is 0 if it has none."""

    since = 5

    unix_us: UnixUs
    cluster_ms: Number


class Trim(Command, tag=111):
    """Delete some of a journal's oldest records: those whose retention time has ended at cluster time `cluster_ms`."""

    since = 5

    shard: Number
    prefix: Key
    cluster_ms: Number


# ---- the last leave (`shardkv/last_leave.py`)


class StopServing(Command, tag=43):
    """Close the shards, if they are empty and the group is at configuration `config_num`."""

    leave_num: Positive
    config_num: Positive


class ServeAgain(Command, tag=44):
    """Reopen the shards, because the group stays."""

    leave_num: Positive


# ---- restores (`shardkv/restores.py`)


class RestoreCommand(Command):
    """A command that a client sends in a RESTORE request. `restore` is the number of the restore."""

    since = 1

    restore: Positive


class RestoreClose(RestoreCommand, tag=54):
    """Close the shards, if they are empty. The restored cluster opens at cluster time `floor_ms`."""

    config_num: Positive
    floor_ms: FloorMs


class RestoreFill(RestoreCommand, tag=55):
    """Store keys and values, each with its remaining time to live in ms, or 0."""

    pairs: Sequence[tuple[Key, Value, Number]]


class Piece(NamedTuple):
    """A collection's `records.Root`, and some of its pages with their numbers."""

    key: Key
    value: Annotated[bytes, Meta(min_length=ROOT_BYTES_MIN, max_length=VALUE_BYTES_MAX)]
    left_ms: Number
    kind: Annotated[int, Meta(ge=HASH, le=STREAM)]
    pages: list[tuple[Positive, bytes]]


class RestorePieces(RestoreCommand, tag=63):
    """Store collections. A large one comes in several pieces, in any order."""

    since = 2

    pieces: list[Piece]


class RestoreRows(RestoreCommand, tag=114):
    """Store rows of a continuous backup, or delete those that are None.

    The first command of a step after step 0 also raises the restore's `floor_ms`, and sets the clocks of all shards.

    - `values` has (key, value, type, time of expiry by that clock or 0).
    - `pages` has (key, generation, [(number, page) …]).
    - `receipts` has (key, ID, the encoded list of the one operation that puts the element back).
    """

    since = 6

    step: Number
    floor_ms: FloorMs
    clock_ms: FloorMs
    values: list[tuple[Key, Value | None, Annotated[int, Meta(ge=0, le=STREAM)], Number]]
    pages: list[tuple[Key, Positive, list[tuple[Positive, bytes | None]]]]
    receipts: list[tuple[Key, Id, bytes | None]]


class RestoreClear(RestoreCommand, tag=115):
    """Delete the first of a shard's keys from `low` up to but excluding `high`, if they were in `source_shards`.

    The cluster that was backed up had `source_count` shards.
    """

    since = 6

    step: Positive
    shard: ShardNumber
    low: Bound
    high: Bound | None
    source_count: Annotated[int, Meta(ge=1, le=SHARDS_MAX)]
    source_shards: Shards


class RestoreOpen(Command, tag=56):
    """Serve the shards again: with the restored keys if the restore `is_complete`, and otherwise empty."""

    since = 1

    restore: Positive
    is_complete: bool
