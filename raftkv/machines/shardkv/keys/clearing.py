"""Plans the `Clear` command, which deletes a shard's keys with a given prefix in time independent of their number.

`Keyspace.clear` deletes a few keys individually, and many keys with range deletes. The change list of a migrating shard
can't record range deletes, so it is dropped in that case, and the destination group copies the shard again.

A key that a transaction has locked must not change. The result lists such keys, and the sender deletes them one by one.
Waiting until no key is locked could starve the command in a busy shard.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftkv.machines.rows import prefix_end

if TYPE_CHECKING:
    from raftkv.machines.shardkv.transactions.locks import ShardLocks
    from raftkv.storage.engine import Overlay

# These bounds are part of the state machine, so a change needs a new version (docs/internals/cluster-versions.md).
FEW_KEYS_MAX: Final = 1_000
FEW_BYTES_MAX: Final = 1024 * 1024
"""Keys within both limits are deleted individually, because each range delete slows the engine down."""
HELD_BYTES_MAX: Final = 4 * 1024
"""The maximum size of the locked keys in a result, which the session stores. With more, `Clear` is refused."""


def held_keys(locks: ShardLocks, prefix: bytes, spared: bytes, cluster_time_ms: int) -> list[bytes]:
    """Return the locked keys that begin with `prefix`, ascending. `spared` is empty, or a longer prefix to skip."""
    return [
        key
        for key in sorted({*locks.writers, *locks.readers, *locks.explicit})
        if key.startswith(prefix) and not (spared and key.startswith(spared)) and locks.of_write(key, cluster_time_ms)
    ]


def fit_in_result(held: list[bytes]) -> bool:
    return sum(len(key) for key in held) <= HELD_BYTES_MAX


def ranges_to_clear(base: bytes, prefix: bytes, spared: bytes, held: list[bytes]) -> list[tuple[bytes, bytes]]:
    """Return the engine's ranges of the keys with `prefix`, except spared and held ones. `base` precedes each key."""
    gaps = [(base + key, base + key + b"\x00") for key in held]
    if spared:
        gaps.append((base + spared, prefix_end(base + spared)))
    gaps.sort()
    starts = [base + prefix, *(end for _, end in gaps)]
    ends = [*(start for start, _ in gaps), prefix_end(base + prefix)]
    return [(start, end) for start, end in zip(starts, ends, strict=True) if start < end]


def few_rows(view: Overlay, ranges: list[tuple[bytes, bytes]]) -> list[bytes] | None:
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
