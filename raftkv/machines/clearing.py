"""The command CLEAR, which deletes all keys of a shard that have a prefix. Its time doesn't grow with their number.

Few keys are deleted one by one, and many as a range of the engine. The list of changed keys that a moving shard keeps
knows nothing of ranges, so it is dropped then, and the next owner copies the shard again.

A key that a transaction holds must stay as it is. The result names such keys, for the sender to delete them as any
other. If the command waited until none is held, it might wait for ever in a busy shard.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftkv.machines.results import LOCKED, OK, Result
from raftkv.machines.rows import prefix_end

if TYPE_CHECKING:
    from raftkv.machines.exports import Exports
    from raftkv.machines.shards import Shard, Shards
    from raftkv.storage.engine import Overlay

# These bounds are part of the state machine: other values need a new level (docs/upgrading.md).
FEW_KEYS_MAX: Final = 1_000
FEW_BYTES_MAX: Final = 1024 * 1024
"""Up to FEW_KEYS_MAX keys with so many bytes are deleted one by one: each deleted range slows the engine down."""
HELD_BYTES_MAX: Final = 4 * 1024
"""How many bytes of held keys a result may name, since it is kept in the session. With more the command is refused."""


def clear(
    view: Overlay, shards: Shards, exports: Exports, shard: Shard, prefix: bytes, spared: bytes, map_time_ms: int
) -> Result:
    """Delete the keys that begin with `prefix`, and return [0, those that stay because they are held, revision].

    Unless `spared` is empty, it is a longer prefix, whose keys aren't meant.
    """
    locks = shard.locks
    held = [
        key
        for key in sorted({*locks.writers, *locks.readers, *locks.explicit})
        if key.startswith(prefix) and not (spared and key.startswith(spared)) and locks.of_write(key, map_time_ms)
    ]
    if sum(len(key) for key in held) > HELD_BYTES_MAX:
        return [LOCKED, locks.of_write(held[0], map_time_ms)]
    values = shard.value_prefix
    gaps = [(values + key, values + key + b"\x00") for key in held]
    if spared:
        gaps.append((values + spared, prefix_end(values + spared)))
    ranges = _around(sorted(gaps), values + prefix, prefix_end(values + prefix))
    rows = _few_rows(view, ranges)
    if rows is None:
        for start, end in ranges:
            view.delete_range(start, end)
        exports.range_deleted(view, shard)
        shard.count_from(shard.revision + 1)
        shards.counted(shard)
    elif rows:
        shard.revision += 1
        for row_key in rows:
            view.delete(row_key)
            shard.deleted(row_key[len(values) :])
        shards.counted(shard)
    return [OK, held, shard.revision]


def _around(gaps: list[tuple[bytes, bytes]], start: bytes, end: bytes) -> list[tuple[bytes, bytes]]:
    """Return the ranges that are left of [start, end) without the `gaps`, which are ascending ranges inside it."""
    starts = [start, *(behind for _, behind in gaps)]
    ends = [*(first for first, _ in gaps), end]
    return [(low, high) for low, high in zip(starts, ends, strict=True) if low < high]


def _few_rows(view: Overlay, ranges: list[tuple[bytes, bytes]]) -> list[bytes] | None:
    """Return the engine's keys in these ranges; None if they are too many to be deleted one by one."""
    found: list[bytes] = []
    size_bytes = 0
    for start, end in ranges:
        for row_key, row in view.scan(start, end):
            found.append(row_key)
            size_bytes += len(row_key) + len(row)
            if len(found) > FEW_KEYS_MAX or size_bytes > FEW_BYTES_MAX:
                return None
    return found
