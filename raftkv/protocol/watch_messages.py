"""Watch messages. All use the verb WATCH, and begin with [op, flags, prefix or key].

    START  […, shard]                        → [position, config_num, shards]
    POLL   […, wait_ms, ticket, position, config_num, shards, offsets, awaited, unlisted]
                                             → [status, ticket, position, config_num, changes, left, arrived, pages],
                                               [GONE], or [RESET, reason]
    TURN   […, shard, wait_ms]               → [whether the key never expires, or holds a collection]
    CHANGE […, shard, wait_ms, version]      → [version, type, length], all 0 if the wait has ended

A *position* is a point in a group's history of changes, and is the same at all replicas (`machines/group/history.py`).
START returns the current position and the shards that the group serves there. `shards` is a little-endian bitmap.

POLL returns the matching changes in `shards` from `position` on, and waits up to `wait_ms` if there are none.

    offsets   [[shard, position] …]            shards that are read from another position
    awaited   [[shard, config_num] …]          shards that have left another group for this one
    unlisted  [[shard, after_key or nil] …]    shards whose pairs the client still has to list
    changes   [[position, shard, revision, kind, key, value or nil, ttl_ms] …]
    left      [[shard, config_num, gid] …]     shards that left for group `gid` after the last of `changes`
    arrived   [[shard, position] …]            where the history of an awaited shard begins
    pages     [[shard, [[key, value, revision] …], more] …], as of the reply's position; a collection also has its type;
              `more` is a bool, or a key (RESUMES)

A *ticket* identifies a read barrier that began after the poll which first returned that ticket. The client sends it
back until a reply is CONFIRMED; 0 requests a new one.

With the flag STREAMS, a poll may get *interim replies* in the format of its reply. Each is CURRENT, has changes and
nothing else, and the poll then continues from its position, with the same ticket and deadline.

TURN waits in the queue for a lock's key, until the key is probably free. It is only a hint, and changes nothing.
So is CHANGE, which waits until the key holds a collection at another version.

This module must never do I/O.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Any, Final, final

from raftkv.protocol.errors import Malformed
from raftkv.protocol.limits import KEY_BYTES_MAX, NUMBER_MAX, SHARDS_MAX, WATCH_LISTED_SHARDS_MAX, WATCH_WAIT_MS_MAX

EXACT: Final = 16
"""The flag of a watch on one key instead of a prefix. `messages.FOLLOWER_OK` and `KEYS_ONLY` apply, too."""
RESUMES: Final = 64
"""The client accepts a key as a page's `more`, and resumes the listing after it. Such a page may be empty: it ends
where the engine would have to skip too many deleted rows."""
STREAMS: Final = 256
"""The client accepts interim replies to this poll. Release 0.3.0 ignores the flag."""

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

Pairs = list[list[Any]]


class WatchOp(IntEnum):
    START = 1
    POLL = 2
    TURN = 3
    CHANGE = 4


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
class PollBody:
    """A decoded POLL."""

    __slots__ = ("awaited", "config_num", "filter", "offsets", "position", "shards", "ticket", "unlisted", "wait_ms")

    def __init__(self, body: list[Any]) -> None:
        """Raise Malformed."""
        self.filter = decode_filter(body, 11)
        wait_ms, ticket, position, config_num, shards, offsets, awaited, unlisted = body[3:11]
        self.wait_ms = number(wait_ms, WATCH_WAIT_MS_MAX)
        self.ticket = number(ticket, NUMBER_MAX)
        self.position = number(position, NUMBER_MAX)
        self.config_num = number(config_num, NUMBER_MAX)
        if type(shards) is not bytes or len(shards) > SHARDS_MAX // 8 or shards.endswith(b"\0"):
            raise Malformed("WATCH: the shards are not a bitmap without trailing zeros")
        self.shards: bytes = shards
        self.offsets: dict[int, int] = {}
        for shard, offset in _by_shard(offsets, SHARDS_MAX):
            self.offsets[shard] = number(offset, NUMBER_MAX)
        self.awaited = _by_shard(awaited, SHARDS_MAX)
        for _, awaited_num in self.awaited:
            number(awaited_num, NUMBER_MAX)
        self.unlisted = _by_shard(unlisted, WATCH_LISTED_SHARDS_MAX)
        for _, after_key in self.unlisted:
            if after_key is not None:
                _key(after_key)

    def follows(self, shard: int) -> bool:
        return shard >> 3 < len(self.shards) and self.shards[shard >> 3] >> (shard & 7) & 1 == 1


def decode_filter(body: list[Any], length: int) -> Filter:
    """Check that the body has at least `length` items, and decode the common ones. Raise Malformed."""
    if len(body) < length:
        raise Malformed("WATCH: too few fields")
    _, flags, prefix = body[:3]
    return Filter(number(flags, NUMBER_MAX), _key(prefix))


def number(value: Any, most: int) -> int:
    if type(value) is not int or not 0 <= value <= most:
        raise Malformed("WATCH: a field is not a number, or is out of range")
    return value


def bitmap(shards: int) -> bytes:
    """Encode a set of shards, given as the bits of an integer."""
    return shards.to_bytes((shards.bit_length() + 7) // 8, "little")


def _key(value: Any) -> bytes:
    if type(value) is not bytes or len(value) > KEY_BYTES_MAX:
        raise Malformed("WATCH: a key or prefix is not a bin, or is too long")
    return value


def _by_shard(value: Any, length_max: int) -> Pairs:
    if type(value) is not list or len(value) > length_max:
        raise Malformed("WATCH: a list of shards is not an array, or is too long")
    for pair in value:
        if type(pair) is not list or len(pair) != 2:
            raise Malformed("WATCH: an item of a list of shards is not a pair")
        shard, _ = pair
        number(shard, SHARDS_MAX - 1)
    return value
