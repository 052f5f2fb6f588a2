"""The flags and reply codes of watches (`requests/watches.py`), and a replica's form of a poll."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, final

if TYPE_CHECKING:
    from raftkv.protocol.requests.watches import WatchPoll


EXACT: Final = 16
"""The flag of a watch on one key instead of a prefix. A READ's FOLLOWER_OK and KEYS_ONLY apply, too."""
RESUMES: Final = 64
"""The client accepts a key as a page's `more`, and resumes the listing after it. Such a page may be empty: it ends
where the engine would have to skip too many deleted rows."""
STREAMS: Final = 256
"""The client accepts interim replies to this poll."""

PUT: Final = 0
TTL: Final = 1
DELETE: Final = 2
EXPIRE: Final = 3
COLLECTION: Final = 4
"""The kinds of changes. In place of a value, COLLECTION has a *summary*, even with KEYS_ONLY: a byte for the type, then
one for each event (`machines/collections/events.py`). So does the DELETE of a collection that was emptied, with type 0.
"""

CURRENT: Final = 0
"""A reply's status: it has all that the replica has applied, but the replica may be stale."""
CONFIRMED: Final = 1
"""The client now has every change that was acknowledged before it sent the poll that first returned the ticket."""
PARTIAL: Final = 2
"""More is available immediately."""
GONE: Final = 3
"""This replica no longer has the position. Another one may."""
RESET: Final = 4
"""No replica can continue from the position."""


@final
class Filter:
    """The keys that a request is about."""

    __slots__ = ("flags", "is_exact", "prefix")

    def __init__(self, flags: int, prefix: bytes) -> None:
        self.flags = flags
        self.prefix = prefix
        self.is_exact = flags & EXACT != 0

    def matches(self, key: bytes) -> bool:
        return key == self.prefix if self.is_exact else key.startswith(self.prefix)

    def overlaps(self, prefix: bytes, spared: bytes) -> bool:
        """Whether a matching key can begin with `prefix`, but not with `spared`, which is empty or a longer prefix."""
        if spared and self.prefix.startswith(spared):
            return False
        return self.prefix.startswith(prefix) or (not self.is_exact and prefix.startswith(self.prefix))


@final
class PollQuery:
    """A `WatchPoll` as compiled code matches it against each change. Interim replies advance `position`."""

    __slots__ = ("awaited", "config_num", "filter", "offsets", "position", "shards", "unlisted")

    def __init__(self, request: WatchPoll) -> None:
        self.filter = Filter(request.flags, request.key)
        self.position = request.position
        self.config_num = request.config_num
        self.shards = request.shards
        self.offsets = dict(request.offsets)
        self.awaited = request.awaited
        self.unlisted = request.unlisted

    def follows(self, shard: int) -> bool:
        return shard >> 3 < len(self.shards) and self.shards[shard >> 3] >> (shard & 7) & 1 == 1


def bitmap(shards: int) -> bytes:
    """Encode a set of shards, given as the bits of an integer."""
    return shards.to_bytes((shards.bit_length() + 7) // 8, "little")
