"""The revision at which a shard resumes after its data was lost, discarded or restored."""

from __future__ import annotations

from typing import Final

REVISIONS_PER_MS: Final = 1_024
"""An upper bound of a shard's average number of writes per millisecond of cluster time."""


def revision_after(map_time_ms: int) -> int:
    """Return the revision at which a shard resumes after a loss at this cluster time.

    It exceeds all of the shard's earlier revisions, so a version that a client still holds is never reused for another
    value.
    """
    return map_time_ms * REVISIONS_PER_MS
