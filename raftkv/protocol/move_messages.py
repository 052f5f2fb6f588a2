"""Shard migration messages, which the destination group's leader sends to the source group's leader.

All use the verb SHARD.

    LIST     [op, shard, to_gid, config_num, attempt]                         → [0, list_id]
    PULL     [op, shard, to_gid, config_num, attempt, list_id, cursor]        → [index, rows, cursor or nil]
    CHANGES  [op, shard, to_gid, config_num, attempt, list_id, since, cursor] → the same, and final or nil,
                                                                                and the clock
    ASK      [op, shard, to_gid, config_num, attempt, list_id, since]         → [0]
    RELEASE  [op, shard, to_gid, config_num]                                  → [0, bool]

LIST starts a change list at the source group. PULL copies the rows in pages, and CHANGES the rows modified since. ASK
(the handoff request) freezes the shard, so the source group stops serving it. RELEASE deletes the source's rows.

`to_gid` is the destination group, `config_num` the configuration that assigned the shard to it, and `attempt` the
number of its copy attempt. `index` is the log index of the state that was read. `since` is the log index up to which
the destination group already has all changes.

A row is [key suffix, bytes or nil]. The cursor is empty in the request for the first page, and nil in the reply with
the last page. Once the shard is frozen, a CHANGES reply includes `final`: [revision, last-delete revision, minimum
timestamp in ms, cluster time in ms]. It is followed by the shard's clock in ms, which determines when keys expire. The
clock is 0 if no key has an expiry, and earlier releases omit it.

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

Row = list[Any]


class ShardOp(IntEnum):
    LIST = 1
    PULL = 2
    CHANGES = 3
    ASK = 4
    RELEASE = 5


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


class ShardPage(NamedTuple):
    """A page of a moving shard's rows, as PULL and CHANGES return it.

    `read_index` is the log index of the state that was read. `cursor` is where the next page begins, None at the end.
    """

    read_index: int
    rows: list[Row]
    cursor: bytes | None
    final: list[int] | None = None
    clock_ms: int = 0


_FIELDS: dict[int, tuple[str, ...]] = {
    ShardOp.LIST: ("attempt",),
    ShardOp.PULL: ("attempt", "list_id", "cursor"),
    ShardOp.CHANGES: ("attempt", "list_id", "since", "cursor"),
    ShardOp.ASK: ("attempt", "list_id", "since"),
    ShardOp.RELEASE: (),
}
"""The fields of each operation that follow [op, shard, to_gid, config_num]."""

_LIMITS = {"attempt": (1, ATTEMPT_MAX), "list_id": (1, NUMBER_MAX), "since": (0, NUMBER_MAX)}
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
    defaults: list[Any] = [None, 0]
    index, rows, cursor, final, clock_ms = [*body, *defaults[len(body) - 3 :]][:5]
    _require(_is_number(index, 1, NUMBER_MAX), "index", index)
    _require(type(rows) is list and all(map(_is_row, rows)), "rows", rows)
    _require(cursor is None or (type(cursor) is bytes and 0 < len(cursor) <= CURSOR_BYTES_MAX), "cursor", cursor)
    if final is not None:
        good = type(final) is list and len(final) == _FINAL_ITEMS
        _require(good and all(_is_number(count, 0, NUMBER_MAX) for count in final), "counters", final)
    _require(_is_number(clock_ms, 0, NUMBER_MAX), "clock", clock_ms)
    return ShardPage(index, rows, cursor, final, clock_ms)


def _is_row(row: Any) -> bool:
    if type(row) is not list or len(row) != 2:
        return False
    suffix, value = row
    return type(suffix) is bytes and suffix != b"" and (value is None or type(value) is bytes)


def _is_number(value: Any, low: int, high: int) -> bool:
    return type(value) is int and low <= value <= high


def _require(good: bool, what: str, value: Any) -> None:
    if not good:
        raise Malformed(f"SHARD: bad {what} {show_value(value)}")
