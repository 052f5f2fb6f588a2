"""Garbage collection of the rows that record transaction outcomes, at groups and at coordinators.

The key of such a row is a prefix followed by a txid. A txid begins with its timestamp, so the oldest rows sort first.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final

from raftkv.machines.rows import OUTCOME_CURSOR_KEY, pack_u64, prefix_end
from raftkv.protocol.cluster_versions import VOTES_VERSION

if TYPE_CHECKING:
    from raftkv.storage.engine import Overlay

SWEEP_ROWS_MAX: Final = 1_000
"""How many rows one sweep examines at most. This limits the time that one entry takes."""


def sweep(
    view: Overlay,
    prefixes: Sequence[bytes],
    horizon_ms: int,
    cluster_version: int,
    is_garbage: Callable[[bytes, bytes], bool],
) -> bool:
    """Delete the rows for which `is_garbage(txid, row)` holds, continuing where the last sweep stopped.

    Return whether this sweep stopped at its limit. `prefixes` must be ascending. From VOTES_VERSION on, rows with txids
    from `horizon_ms` on aren't examined.
    """
    cursor = view.get(OUTCOME_CURSOR_KEY) or b""
    stopped_at: bytes | None = None
    garbage: list[bytes] = []
    left = SWEEP_ROWS_MAX
    for prefix in prefixes:
        start = max(prefix, cursor)
        end = prefix + pack_u64(max(0, horizon_ms)) if cluster_version >= VOTES_VERSION else prefix_end(prefix)
        if end <= start or stopped_at is not None:
            continue
        for key, row in view.scan(start, end):
            if left == 0:
                stopped_at = key
                break
            left -= 1
            if is_garbage(key[len(prefix) :], row):
                garbage.append(key)
    for key in garbage:
        view.delete(key)
    if stopped_at is not None:
        view.put(OUTCOME_CURSOR_KEY, stopped_at)
    elif cursor:
        view.delete(OUTCOME_CURSOR_KEY)
    return stopped_at is not None
