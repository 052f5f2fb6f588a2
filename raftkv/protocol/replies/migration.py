"""The replies to the requests of a shard migration (`requests/migration.py`).

A page is [index, rows, cursor, final, clock_ms, true]. Its last item invites a destination of release 0.6.0 to send
PAGES. A row is [key suffix, bytes or nil]. Once the shard is frozen, a page of changes has `final`: [revision,
last-delete revision, minimum timestamp in ms, cluster time in ms]. `clock_ms` is then the shard's clock, which
determines when keys expire, or 0 if no key has an expiry.

This module must never do I/O or interpret a row.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from raftkv.protocol.errors import Malformed, show_value
from raftkv.protocol.frames import first_fields
from raftkv.protocol.limits import KEY_BYTES_MAX, NUMBER_MAX

ATTEMPT_MAX = 2**32 - 1
"""The greatest number of an attempt to copy a shard. The keys of the copied rows contain it, and have no room for
more."""
CURSOR_BYTES_MAX = KEY_BYTES_MAX + 64
"""The longest cursor, after which the next page of a copy begins. It is the suffix of a row's key, which has at most a
kind and a user's key."""

BATCH_BYTES_MAX = 2 * 1024 * 1024
"""The most that one PAGES request may ask for. Its last page may exceed that."""

Row = tuple[bytes, bytes | None]


class ShardPage(NamedTuple):
    """A page of a moving shard's rows, as PAGES, PULL and CHANGES return it.

    `read_index` is the log index of the state that was read. `cursor` is where the next page begins, None at the end.
    """

    read_index: int
    rows: list[Row]
    cursor: bytes | None
    final: tuple[int, int, int, int] | None = None
    clock_ms: int = 0


class PageBatch(NamedTuple):
    """Consecutive pages, at least one. `pressure` is the source's `Replica.client_pressure`."""

    pages: list[ShardPage]
    pressure: float


class DiskRoom(NamedTuple):
    """A replica's free disk space, and how much of it migrations must leave."""

    free_bytes: int
    reserve_bytes: int


_FINAL_ITEMS = 4


def decode_list_reply(body: Any) -> int:
    """Return the id of the old owner's list of changed keys, from its answer to a LIST. Raise Malformed."""
    _, list_id = first_fields(body, 2)
    if not _is_number(list_id, 1, NUMBER_MAX):
        raise Malformed("invalid LIST reply")
    return int(list_id)


def decode_page_reply(body: Any) -> ShardPage:
    """Decode a page, but ignore items that a later release has appended. Raise Malformed."""
    index, rows, cursor, final, clock_ms = first_fields(body, 5)
    _require(_is_number(index, 1, NUMBER_MAX), "index", index)
    _require(_are_rows(rows), "rows", rows)
    _require(cursor is None or (type(cursor) is bytes and 0 < len(cursor) <= CURSOR_BYTES_MAX), "cursor", cursor)
    if final is not None:
        good = type(final) is list and len(final) == _FINAL_ITEMS
        _require(good and all(_is_number(count, 0, NUMBER_MAX) for count in final), "counters", final)
    _require(_is_number(clock_ms, 0, NUMBER_MAX), "clock", clock_ms)
    return ShardPage(index, list(map(tuple, rows)), cursor, final and tuple(final), clock_ms)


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
