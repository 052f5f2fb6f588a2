"""Message framing: a 4-byte big-endian length, followed by one msgpack array of that size.

This module does no I/O. Invalid input raises only `Malformed`, and a parser never buffers more than the size limit of
one frame. This is a hot path: many small frames arrive in one read, so they are sliced out of the buffer without a
streaming decoder.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Any, Final

import msgpack
from msgspec import Raw
from msgspec.msgpack import Encoder

from raftkv.protocol.errors import BadRequest, Malformed, TooLarge
from raftkv.protocol.item_count import UNCOUNTED_BYTES_MAX, check_item_count
from raftkv.protocol.limits import ARRAY_LEN_MAX, FRAME_BYTES_MAX, MAP_LEN_MAX
from raftkv.protocol.runtime.long_work import note_work

KIND: Final = 0
"""The position of a message's kind in its array."""

LENGTH: Final = struct.Struct(">I")
LENGTH_BYTES: Final = LENGTH.size
LARGE_BYTES_MIN: Final = 16 * 1024
"""A frame of this size that arrives in pieces is decoded in the buffer that collects them, which saves two copies."""

TLS_RECORDS: Final = (0x1503, 0x1603)
"""The first two bytes of an alert and of a hello of TLS (RFC 8446, 5.1). They show that the other end speaks TLS: as a
frame's length they exceed every limit."""

_pack_length: Final = LENGTH.pack
_unpack_length: Final = LENGTH.unpack_from
_unpack: Final = msgpack.unpackb
pack: Final = Encoder(enc_hook=lambda value: Raw(msgpack.packb(value))).encode
"""For the protocol's types, this returns the same bytes as `msgpack.packb`, several times faster. The hook encodes
subclasses of bytes, str and int, which programs may pass and msgspec doesn't support."""


def encode_body(array: Sequence[object]) -> bytes:
    """Return the array as msgpack, without the length that a frame begins with: so a command can be put into a frame.

    Use this for our own values only, because it checks nothing.
    """
    body = pack(array)
    note_work(len(body))
    return body


def encode_frame(array: Sequence[object]) -> bytes:
    """Return the array as one frame. Raise TooLarge if the body exceeds FRAME_BYTES_MAX."""
    body = pack(array)
    if len(body) > FRAME_BYTES_MAX:
        raise TooLarge("a message", FRAME_BYTES_MAX)
    return _pack_length(len(body)) + body


def decode_body(body: bytes | memoryview, is_request: bool = False) -> list[Any]:
    """Return the array in `body`, with msgpack's bin as bytes and its str as str. Raise Malformed for anything else.

    Only a request's items are limited in total. A reply, such as the user table, may have more.
    """
    try:
        if len(body) <= UNCOUNTED_BYTES_MAX:
            array = _unpack(body, max_ext_len=0)  # by default, the body's length limits arrays and maps
        else:
            if is_request:
                check_item_count(body)
            array = _unpack(body, max_array_len=ARRAY_LEN_MAX, max_map_len=MAP_LEN_MAX, max_ext_len=0)
            note_work(len(body))
    except BadRequest as refusal:
        raise Malformed(refusal.reason) from None
    except (ValueError, TypeError, OverflowError, RecursionError) as error:
        # ValueError is the root of all that msgpack raises: incomplete, extra data, bad format, too
        # deep, over a limit, and str that is not UTF-8.
        raise Malformed(f"not msgpack: {str(error) or type(error).__name__}") from None
    if type(array) is not list or not array:
        raise Malformed(f"a message must be a non-empty array, not {type(array).__name__}")
    return array


def exact_fields(value: Any, count: int) -> list[Any]:
    """Return a decoded array of exactly `count` items. For any other value return as many Nones, to fail validation."""
    return value if type(value) is list and len(value) == count else [None] * count


def first_fields(value: Any, count: int) -> list[Any]:
    """Like `exact_fields`, but ignore further items, which a later release may have appended."""
    return value[:count] if type(value) is list and len(value) >= count else [None] * count


class FrameParser:
    """Cuts a byte stream into decoded frames.

    The frames before a bad one are always returned, however the stream was cut into pieces. After a bad frame `error`
    is set, and `feed` raises it when it is called again, because the stream can't be resumed. `first_bytes_max` limits
    the body of the first frame: the hello of a stranger must be small.
    """

    __slots__ = ("_bytes_max", "_bytes_max_later", "_rest", "_wanted_bytes", "error", "reads_requests")

    def __init__(self, frame_bytes_max: int = FRAME_BYTES_MAX, first_bytes_max: int | None = None) -> None:
        self.error: Malformed | None = None
        self.reads_requests = False
        self._bytes_max = frame_bytes_max if first_bytes_max is None else first_bytes_max
        self._bytes_max_later = frame_bytes_max
        self._rest = bytearray()
        self._wanted_bytes = LENGTH_BYTES

    @property
    def held_bytes(self) -> int:
        """The number of bytes that are kept of a frame that isn't complete yet."""
        return len(self._rest)

    def feed(self, data: bytes) -> list[list[Any]]:
        """Return the frames that `data` completes, in order. Raise Malformed if `error` is set already."""
        if self.error is not None:
            raise self.error
        frames: list[list[Any]] = []
        if self._rest:
            missing = self._wanted_bytes - len(self._rest)
            if len(data) < missing:
                self._rest += data
                return frames
            if self._wanted_bytes < LARGE_BYTES_MIN:
                data = b"".join((self._rest, data))
            else:
                self._rest += memoryview(data)[:missing]
                try:
                    frames.append(decode_body(memoryview(self._rest)[LENGTH_BYTES:], self.reads_requests))
                except Malformed as error:
                    self._fail(error)
                    return frames
                self._bytes_max = self._bytes_max_later
                data = data[missing:]
            self._rest = bytearray()
        position = 0
        size = len(data)
        self._wanted_bytes = LENGTH_BYTES
        try:
            while size - position >= LENGTH_BYTES:
                start = position + LENGTH_BYTES
                (length,) = _unpack_length(data, position)
                if length > self._bytes_max:
                    if length >> 16 in TLS_RECORDS:
                        raise Malformed(
                            "received TLS data, but TLS is not enabled on this side (--tls-cert, --tls-key, --tls-ca)"
                        )
                    raise Malformed(f"a frame of {length} bytes exceeds the limit of {self._bytes_max}")
                if start + length > size:
                    self._wanted_bytes = LENGTH_BYTES + length
                    break
                position = start + length
                frames.append(decode_body(data[start:position], self.reads_requests))
                self._bytes_max = self._bytes_max_later
        except Malformed as error:
            self._fail(error)
            return frames
        if position < size:
            self._rest += data[position:] if position else data
        return frames

    def _fail(self, error: Malformed) -> None:
        error.__context__ = None  # its traceback, like this one's, holds the frame and this parser
        self.error = error.with_traceback(None)
        self._rest = bytearray()
