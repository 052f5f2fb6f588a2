"""WATCH requests to a shard group. `protocol/replies/watches.py` has their flags and the constants of their replies.

A *position* is a point in a group's history of changes, and is the same at all replicas
(`machines/shardkv/changes/history.py`).
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated

from msgspec import Meta

from raftkv.protocol.errors import Malformed
from raftkv.protocol.fields import Key, Need, Number, ShardNumber
from raftkv.protocol.limits import SHARDS_MAX, WATCH_LISTED_SHARDS_MAX, WATCH_WAIT_MS_MAX
from raftkv.protocol.messages import Verb
from raftkv.protocol.requests.base import Request
from raftkv.protocol.users import READ, USER, WRITE

WaitMs = Annotated[int, Meta(ge=0, le=WATCH_WAIT_MS_MAX)]
ByShard = Annotated[list[tuple[ShardNumber, Number]], Meta(max_length=SHARDS_MAX)]


class WatchRequest(Request, forbid_unknown_fields=False):
    """In a START or POLL, `key` is a prefix unless the flag EXACT is set."""

    verb = Verb.WATCH
    label = "watch"
    permission = USER

    flags: Number
    key: Key

    def needs(self) -> Iterable[Need]:
        return [(READ, self.key)]


class WatchStart(WatchRequest, tag=1):
    """Reply: [position, config_num, shards]: the current position, and a bitmap of the shards served there."""

    shard: ShardNumber


class WatchPoll(WatchRequest, tag=2):
    """Return the matching changes from `position` on, and wait up to `wait_ms` if there are none.

        shards    a little-endian bitmap of the shards to follow
        offsets   (shard, position) of those that are read from another position
        awaited   (shard, config_num) of shards that have left another group for this one
        unlisted  (shard, after_key) of shards whose pairs the client still has to list

    Reply: [status, ticket, position, config_num, changes, left, arrived, pages], [GONE], or [RESET, reason].

        changes   [[position, shard, revision, kind, key, value or nil, ttl_ms] …]
        left      [[shard, config_num, gid] …]: shards that left for group `gid` after the last of `changes`
        arrived   [[shard, position] …]: where the history of an awaited shard begins
        pages     [[shard, [[key, value, revision] …], more] …], as of the reply's position; a collection also has its
                  type; `more` is a bool, or a key (RESUMES)

    A *ticket* identifies a read barrier that began after the poll which first returned that ticket. The client sends it
    back until a reply is CONFIRMED; 0 requests a new one.

    With the flag STREAMS, a poll may get *interim replies* in the format of its reply. Each is CURRENT, has changes and
    nothing else, and the poll then continues from its position, with the same ticket and deadline.
    """

    wait_ms: WaitMs
    ticket: Number
    position: Number
    config_num: Number
    shards: Annotated[bytes, Meta(max_length=SHARDS_MAX // 8)]
    offsets: ByShard
    awaited: ByShard
    unlisted: Annotated[list[tuple[ShardNumber, Key | None]], Meta(max_length=WATCH_LISTED_SHARDS_MAX)]

    def validate(self) -> None:
        if self.shards.endswith(b"\0"):
            raise Malformed("the bitmap of a poll's shards has trailing zeros")


class WatchTurn(WatchRequest, tag=3):
    """Wait in the queue for a lock's key, until it is probably free. This is only a hint, and changes nothing.

    Reply: [whether the key never expires, or holds a collection].
    """

    label = "lock"

    shard: ShardNumber
    wait_ms: WaitMs

    def needs(self) -> Iterable[Need]:
        return [(WRITE, self.key)]


class WatchChange(WatchRequest, tag=4):
    """Wait until the key holds a collection at another version. This is only a hint, too.

    Reply: [version, type, length], all 0 if the wait has timed out.
    """

    label = "wait"

    shard: ShardNumber
    wait_ms: WaitMs
    version: Number
