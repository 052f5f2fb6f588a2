"""Bounds the cost of decoding untrusted msgpack, by counting its items first.

The size in bytes is no sufficient bound. A one-byte item can become a Python object of 64 bytes, and the decoder
allocates each array for its declared length, at each of 1,024 levels, before it notices that the items are missing.
"""

from __future__ import annotations

from typing import Final

from raftkv.protocol.errors import BadRequest
from raftkv.protocol.runtime.long_work import note_work

ITEMS_MAX: Final = 1024 * 1024
"""The items at all depths. The largest valid request, a batch of operations on a collection, has about half as many."""
UNCOUNTED_BYTES_MAX: Final = 1536
"""Shorter data can't declare ITEMS_MAX items, provided that the decoder limits each array to the data's length."""

_FIRST_TAG: Final = 0xC0
_FIELD_BYTES: Final = bytes.fromhex("00000000 010204 010204 0408 01020408 01020408 0203050911 010204 0204 0204")
"""The size of the number or length that follows each tag from _FIRST_TAG on."""


def check_item_count(data: bytes | memoryview) -> None:
    """Raise BadRequest if `data` declares more than ITEMS_MAX items, or more than it has room for.

    All other errors are left to the decoder.
    """
    if len(data) > UNCOUNTED_BYTES_MAX:
        _count(data, ITEMS_MAX)


def check_total_item_count(pieces: list[bytes]) -> None:
    """Like `check_item_count`, for separately encoded values of one request. They share the limit, however short."""
    if sum([len(piece) for piece in pieces]) > UNCOUNTED_BYTES_MAX:
        items_left = ITEMS_MAX
        for piece in pieces:
            items_left -= _count(piece, items_left)


def _count(data: bytes | memoryview, items_max: int) -> int:
    size = len(data)
    at, seen, declared = 0, 0, 1
    while seen < declared and at < size:
        tag = data[at]
        at += 1
        seen += 1
        if not seen & 15:
            note_work()
        if tag < 0x80 or tag >= 0xE0:  # fixint
            continue
        if tag < 0xA0:  # fixmap, fixarray
            declared += (tag & 15) * (2 if tag < 0x90 else 1)
        elif tag < _FIRST_TAG:  # fixstr
            at += tag & 31
        elif tag == 0xC4 and at < size:  # bin 8, the most common one
            at += 1 + data[at]
        else:
            start = at
            at += _FIELD_BYTES[tag - _FIRST_TAG]
            if tag >= 0xDC:  # array, map
                declared += int.from_bytes(data[start:at]) * (2 if tag >= 0xDE else 1)
            elif tag >= 0xD9 or 0xC5 <= tag <= 0xC6:  # str, bin
                at += int.from_bytes(data[start:at])
            elif tag >= 0xD4 or 0xC7 <= tag <= 0xC9:  # each would cost the decoder a Python call
                raise BadRequest("msgpack extension types are not supported")
        if declared > items_max:
            raise BadRequest(f"a request is limited to {ITEMS_MAX} msgpack items")
    if declared > size:
        raise BadRequest("the msgpack data is truncated")
    return declared
