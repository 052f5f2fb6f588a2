"""Shard migration messages, which the destination group's leader sends to the source group's leader.

All use the verb SHARD.

    LIST     [op, shard, to_gid, config_num, attempt]                         → [0, list_id]
    PULL     [op, shard, to_gid, config_num, attempt, list_id, cursor]        → [index, rows, cursor or nil]
    CHANGES  [op, shard, to_gid, config_num, attempt, list_id, since, cursor] → the same, and final or nil,
                                                                                and the clock
    ASK      [op, shard, to_gid, config_num, attempt, list_id, since]         → [0]
    RELEASE  [op, shard, to_gid, config_num]                                  → [0, bool]
    PAGES    [… as CHANGES, bytes, throttle]                                  → [[a reply as to CHANGES, …], pressure]
    ROOM     [op, 0, to_gid, 1]                                               → [free bytes, reserved bytes]

LIST starts a change list at the source group. PULL copies the rows in pages, and CHANGES the rows modified since. ASK
(the handoff request) freezes the shard, so the source group stops serving it. RELEASE deletes the source's rows.

`to_gid` is the destination group, `config_num` the configuration that assigned the shard to it, and `attempt` the
number of its copy attempt. `index` is the log index of the state that was read. `since` is the log index up to which
the destination group already has all changes.

A row is [key suffix, bytes or nil]. The cursor is empty in the request for the first page, and nil in the reply with
the last page. Once the shard is frozen, a CHANGES reply includes `final`: [revision, last-delete revision, minimum
timestamp in ms, cluster time in ms]. It is followed by the shard's clock in ms, which determines when keys expire. The
clock is 0 if no key has an expiry, and earlier releases omit it.

PAGES fetches consecutive pages until they hold `bytes`: those of PULL if `since` is 0, otherwise those of CHANGES.
With `throttle` the source slows the writes to the shard. `pressure` is its clients' queueing delay, in percent of the
tolerated one. Releases before 0.4.0 lack PAGES, so it is sent only after a page whose reply has a sixth item, true.
With ROOM the destination's leader asks its own followers about their disks.

This module must never do I/O or interpret a row.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Any, NamedTuple

from raftkv.protocol.errors import Malformed, show_value
from raftkv.protocol.frames import first_fields
from raftkv.protocol.limits import GID_MAX, KEY_BYTES_MAX, NUMBER_MAX, SHARDS_MAX

ATTEMPT_MAX = 2**32 - 1
"""The greatest number of an attempt to copy a shard. The keys of the copied rows contain it, and have no room for
more."""
CURSOR_BYTES_MAX = KEY_BYTES_MAX + 64
"""The longest cursor, after which the next page of a copy begins. It is the suffix of a row's key, which has at most a
kind and a user's key."""

BATCH_BYTES_MAX = 2 * 1024 * 1024
"""The most that one PAGES request may ask for. Its last page may exceed that."""

Row = tuple[bytes, bytes | None]


class ShardOp(IntEnum):
    LIST = 1
    PULL = 2
    CHANGES = 3
    ASK = 4
    RELEASE = 5
    PAGES = 6
    ROOM = 7


class ShardBody(NamedTuple):
    """One of the requests by which a shard moves (SHARD). Fields that its operation doesn't have are 0 or empty."""

    op: int
    shard: int
    to_gid: int
    config_num: int
    attempt: int = 0
    list_id: int = 0
    since: int = 0
    cursor: bytes = b""
    size_bytes: int = 0
    throttle: bool = False


class ShardPage(NamedTuple):
    """A page of a moving shard's rows, as PULL and CHANGES return it.

    `read_index` is the log index of the state that was read. `cursor` is where the next page begins, None at the end.
    """

    read_index: int
    rows: list[Row]
    cursor: bytes | None
    final: tuple[int, int, int, int] | None = None
    clock_ms: int = 0
    offers_batches: bool = False


class PageBatch(NamedTuple):
    """Consecutive pages, at least one. `pressure` is the source's `Replica.client_pressure`."""

    pages: list[ShardPage]
    pressure: float


class DiskRoom(NamedTuple):
    """A replica's free disk space, and how much of it migrations must leave."""

    free_bytes: int
    reserve_bytes: int


_FIELDS: dict[int, tuple[str, ...]] = {
    ShardOp.LIST: ("attempt",),
    ShardOp.PULL: ("attempt", "list_id", "cursor"),
    ShardOp.CHANGES: ("attempt", "list_id", "since", "cursor"),
    ShardOp.ASK: ("attempt", "list_id", "since"),
    ShardOp.RELEASE: (),
    ShardOp.PAGES: ("attempt", "list_id", "since", "cursor", "size_bytes", "throttle"),
    ShardOp.ROOM: (),
}
"""The fields of each operation that follow [op, shard, to_gid, config_num]."""

_LIMITS = {
    "attempt": (1, ATTEMPT_MAX),
    "list_id": (1, NUMBER_MAX),
    "since": (0, NUMBER_MAX),
    "size_bytes": (1, BATCH_BYTES_MAX),
}
_FINAL_ITEMS = 4


def encode_shard_body(body: ShardBody) -> list[Any]:
    """Return the body of the request as an array of the fields that its operation has."""
    return [*body[:4], *(getattr(body, name) for name in _FIELDS[body.op])]


def decode_shard_body(body: list[Any]) -> ShardBody:
    """Decode the body of a SHARD request. Raise Malformed."""
    (op,) = first_fields(body, 1)
    fields = _FIELDS.get(op) if type(op) is int else None
    if fields is None:
        raise Malformed(f"SHARD: unknown operation {show_value(op)}")
    if len(body) != 4 + len(fields):
        raise Malformed(f"SHARD: {len(body)} items instead of {4 + len(fields)}")
    _, shard, to_gid, config_num, *rest = body
    _require(_is_number(shard, 0, SHARDS_MAX - 1), "shard", shard)
    _require(_is_number(to_gid, 1, GID_MAX), "gid", to_gid)
    _require(_is_number(config_num, 1, NUMBER_MAX), "configuration number", config_num)
    for name, value in zip(fields, rest, strict=True):
        if name == "cursor":
            _require(type(value) is bytes and len(value) <= CURSOR_BYTES_MAX, name, value)
        elif name == "throttle":
            _require(type(value) is bool, name, value)
        else:
            _require(_is_number(value, *_LIMITS[name]), name, value)
    return ShardBody(op, shard, to_gid, config_num, **dict(zip(fields, rest, strict=True)))


def decode_list_reply(body: Any) -> int:
    """Return the id of the old owner's list of changed keys, from its answer to a LIST. Raise Malformed."""
    _, list_id = first_fields(body, 2)
    if not _is_number(list_id, 1, NUMBER_MAX):
        raise Malformed("invalid LIST reply")
    return int(list_id)


def decode_page_reply(body: Any) -> ShardPage:
    """Decode the answer to a PULL or a CHANGES, but ignore items that a later release has appended. Raise Malformed."""
    if type(body) is not list or len(body) < 3:
        raise Malformed("invalid page of shard data")
    defaults: list[Any] = [None, 0, False]
    index, rows, cursor, final, clock_ms, offers_batches = [*body, *defaults[len(body) - 3 :]][:6]
    _require(_is_number(index, 1, NUMBER_MAX), "index", index)
    _require(_are_rows(rows), "rows", rows)
    _require(cursor is None or (type(cursor) is bytes and 0 < len(cursor) <= CURSOR_BYTES_MAX), "cursor", cursor)
    if final is not None:
        good = type(final) is list and len(final) == _FINAL_ITEMS
        _require(good and all(_is_number(count, 0, NUMBER_MAX) for count in final), "counters", final)
    _require(_is_number(clock_ms, 0, NUMBER_MAX), "clock", clock_ms)
    return ShardPage(index, list(map(tuple, rows)), cursor, final and tuple(final), clock_ms, offers_batches is True)


def decode_batch_reply(body: Any) -> PageBatch:
    """Decode the answer to PAGES. Raise Malformed."""
    replies, percent = first_fields(body, 2)
    _require(type(replies) is list and len(replies) > 0, "pages", replies)
    _require(_is_number(percent, 0, NUMBER_MAX), "pressure", percent)
    pages = [decode_page_reply(reply) for reply in replies]
    _require(all(page.cursor is not None for page in pages[:-1]), "cursor", None)
    return PageBatch(pages, percent / 100)


def decode_room_reply(body: Any) -> DiskRoom:
    """Decode the answer to ROOM. Raise Malformed."""
    free_bytes, reserve_bytes = first_fields(body, 2)
    _require(_is_number(free_bytes, 0, NUMBER_MAX) and _is_number(reserve_bytes, 0, NUMBER_MAX), "disk space", body)
    return DiskRoom(free_bytes, reserve_bytes)


def _are_rows(rows: Any) -> bool:
    if type(rows) is not list:
        return False
    for row in rows:
        if type(row) is not list or len(row) != 2:
            return False
        suffix, value = row
        if type(suffix) is not bytes or not suffix or not (value is None or type(value) is bytes):
            return False
    return True


def _is_number(value: Any, low: int, high: int) -> bool:
    return type(value) is int and low <= value <= high


def _require(good: bool, what: str, value: Any) -> None:
    if not good:
        raise Malformed(f"SHARD: bad {what} {show_value(value)}")
