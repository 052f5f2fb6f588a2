"""Delete marks: for recently deleted keys, the version of the value that was deleted.

Redis' WATCH on an absent key must notice if the key is created and deleted again, and must not fail because of other
keys. The marks answer that in bounded space. They are rows, so they survive restarts and migrations.

A shard's keys are hashed into buckets, each of which is one row: a *floor*, and the last MARKS_MAX marks. An evicted
mark raises the floor. So an answer is never too low, and is exact until MARKS_MAX other keys of the bucket have been
written and deleted. One more row has the floor of the whole shard; without it, no mark is valid.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import TYPE_CHECKING, Final

from raftkv.machines.rows import KIND_MARKS, pack_u64, unpack_u64

if TYPE_CHECKING:
    from raftkv.machines.shardkv.shards import Shard
    from raftkv.storage.engine import Overlay, RowSource

# These bounds are part of the state machine, so a change needs a new version (docs/internals/cluster-versions.md).
BUCKETS_MAX: Final = 32_768
"""The buckets of all shards together. They take at most 6 MB."""
MARKS_MAX: Final = 12
MARKED_KEYS_MAX: Final = 32
"""A `DeleteSlice` marks only its most recently written keys, and raises the shard's floor to cover the others. A mark
costs more than the deletion itself, and the floor affects only a WATCH that is older than all of those writes."""

_FLOOR: Final = 8
_TAG: Final = 6
_MARK: Final = _TAG + 8


def mark_deleted(view: Overlay, shard: Shard, shards: int, key: bytes, version: int) -> None:
    """Call this before the shard's `last_delete_revision` is advanced."""
    if not shard.has_marks:
        shard.has_marks = True
        if view.get(shard.prefix + KIND_MARKS) is None:
            view.put(shard.prefix + KIND_MARKS, pack_u64(shard.last_delete_revision))
    row_key, tag = _locate(shard, shards, key)
    row = view.get(row_key) or bytes(_FLOOR)
    at = _find(row, tag)
    if at:
        row = row[:at] + row[at + _MARK :]
    elif len(row) == _FLOOR + MARKS_MAX * _MARK:
        row = max(row[:_FLOOR], row[_FLOOR + _TAG : _FLOOR + _MARK]) + row[_FLOOR + _MARK :]
    view.put(row_key, row + tag + pack_u64(version))


def raise_floor(view: Overlay, shard: Shard, version: int) -> None:
    """Cover deleted keys whose versions are at most `version`. Call this before `last_delete_revision` is advanced."""
    floor = view.get(shard.prefix + KIND_MARKS) or pack_u64(shard.last_delete_revision)
    view.put(shard.prefix + KIND_MARKS, max(floor, pack_u64(version)))


def forget_marks(view: Overlay, shard: Shard) -> None:
    """Call this when keys were deleted without marks."""
    if view.get(shard.prefix + KIND_MARKS) is not None:
        view.delete(shard.prefix + KIND_MARKS)
    shard.has_marks = False


def last_deleted_version(engine: RowSource, shard: Shard, shards: int, key: bytes) -> int:
    """Return an upper bound of the versions that an absent key has had."""
    floor = engine.get(shard.prefix + KIND_MARKS)
    if floor is None:
        return shard.last_delete_revision
    row_key, tag = _locate(shard, shards, key)
    row = engine.get(row_key) or bytes(_FLOOR)
    at = _find(row, tag)
    return unpack_u64(max(floor, row[at + _TAG : at + _MARK] if at else row[:_FLOOR]))


def marks_key(shard: Shard, shards: int, key: bytes) -> bytes:
    """Return the engine key of the bucket that has the key's mark."""
    row_key, _ = _locate(shard, shards, key)
    return row_key


def _locate(shard: Shard, shards: int, key: bytes) -> tuple[bytes, bytes]:
    digest = blake2b(key, digest_size=_TAG + 4).digest()
    bucket = int.from_bytes(digest[_TAG:]) % max(1, BUCKETS_MAX // shards)
    return shard.prefix + KIND_MARKS + bucket.to_bytes(2), digest[:_TAG]


def _find(row: bytes, tag: bytes) -> int:
    """Return the offset of the mark with this tag; 0 if there is none."""
    at = row.find(tag, _FLOOR)
    while at > 0 and (at - _FLOOR) % _MARK:
        at = row.find(tag, at + 1)
    return max(at, 0)
