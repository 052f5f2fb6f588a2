"""The arguments and replies of INSPECT SIZES (`inspect_messages.py`).

    []                      → `RoomReply`
    [shard, page, index]    → `SizeReply`, once the replica has applied entry `index` and scanned the shard for a moment

Page 0 starts a scan, and each following page continues it. The replica keeps the position with the connection, because
a cursor would reveal a key. It answers Unavailable if it has lost the scan, or doesn't serve the shard. Bytes are
uncompressed keys and values, including the pages of collections. This module must never do I/O.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple, TypedDict

from raftkv.protocol.errors import Malformed

LARGEST_KEYS: Final = 10
"""How many of a shard's largest keys a reply lists."""


class SizeRequest(NamedTuple):
    shard: int
    page: int
    applied_index: int


class RoomReply(TypedDict):
    """The replica's free disk space, and how much of it migrations must leave."""

    free_bytes: int
    reserve_bytes: int


class SizeReply(TypedDict):
    """The totals of the scan so far. `tag` and `largest` are filled only when it is `done`."""

    done: bool
    keys: int
    size_bytes: int
    tag: tuple[bytes | None, int, int, bool] | None  # the largest hash tag: (name, keys, bytes, are these exact)
    largest: list[tuple[bytes | None, int]]  # (key, bytes), descending


def decode_size_request(body: list[Any]) -> SizeRequest:
    """Raise Malformed."""
    if len(body) != len(SizeRequest._fields) or not all(type(number) is int and number >= 0 for number in body):
        raise Malformed("INSPECT SIZES takes a shard, a page number and a log index")
    return SizeRequest(*body)
