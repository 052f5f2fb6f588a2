"""Versions of keys: the bits that mark them, and the revision at which a shard resumes after a loss or a restore."""

from __future__ import annotations

from typing import Final

ABSENT_MARK: Final = 1 << 60
EXPIRED_MARK: Final = 1 << 61
"""`ABSENT_MARK` marks the versions of absent keys, once any key in the group can expire, and `EXPIRED_MARK` those of
expired keys. Both are higher than any revision, and a marked version still fits into a message."""
REVISIONS_PER_MS: Final = 1_024
"""An upper bound of a shard's average number of writes per millisecond of cluster time."""


def revision_after(cluster_time_ms: int) -> int:
    """Return the revision at which a shard resumes after a loss at this cluster time.

    It exceeds all of the shard's earlier revisions, so a version that a client still holds is never reused for another
    value.
    """
    return cluster_time_ms * REVISIONS_PER_MS


def is_as_read(version: int, found: int) -> bool:
    """Whether a key that a transaction read at `version`, and that is at `found` now, counts as unchanged.

    A key that was absent and is absent again counts as unchanged, whatever it was in between. That suffices for a
    logged commit, which takes effect atomically. A read-only transaction isn't logged, so it needs equal versions.
    """
    return found == version or (found >= ABSENT_MARK and version >= ABSENT_MARK)
