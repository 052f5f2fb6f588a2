"""Decodes nested named tuples from msgpack arrays, checking every field against its annotation.

msgpack encodes a named tuple as an array, so there is no encoder. A record may gain fields at its end if they have
defaults: missing ones get the default, and unknown ones are ignored. This is too slow for the request path.

msgspec can't replace this module: it refuses a named tuple with further items, and a `Struct` has no typed `_replace`.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import IntEnum
from functools import cache
from types import UnionType
from typing import Any, TypeVar, cast, get_args, get_origin, get_type_hints

import msgpack

from raftkv.protocol.errors import Malformed, show_value
from raftkv.protocol.limits import NUMBER_MAX

T = TypeVar("T")
Decoder = Callable[[Any], Any]


def decode(kind: type[T], value: Any) -> T:
    """Return `value`, as msgpack has decoded it, as a `kind`. Raise Malformed."""
    return cast("T", _decoder(cast("Any", kind))(value))


def unpack(kind: type[T], encoded: bytes) -> T:
    """Like `decode`, from bytes."""
    try:
        value = msgpack.unpackb(encoded)
    except (ValueError, TypeError, msgpack.UnpackException):
        raise Malformed(f"{kind.__name__} is not valid msgpack") from None
    return decode(kind, value)


def encodable(text: str) -> str:
    """Escape what msgpack can't encode: a text with a file name has surrogates if that isn't UTF-8."""
    return text.encode(errors="backslashreplace").decode()


@cache
def _decoder(kind: Any) -> Decoder:
    if get_origin(kind) is UnionType:  # X | None
        present = _decoder(get_args(kind)[0])
        return lambda value: None if value is None else present(value)
    if get_origin(kind) is tuple:  # tuple[X, ...]
        item = _decoder(get_args(kind)[0])
        return lambda value: tuple(map(item, _checked(list, value)))
    if issubclass(kind, IntEnum):
        return lambda value: kind(_require(_checked(int, value) in list(kind), kind, value))
    if issubclass(kind, tuple):
        return _record_decoder(kind)
    if kind is int:
        return lambda value: _require(-1 <= _checked(int, value) <= NUMBER_MAX, kind, value)
    return lambda value: _checked(kind, value)


def _record_decoder(kind: Any) -> Decoder:
    fields = [_decoder(hint) for hint in get_type_hints(kind).values()]
    required = len(fields) - len(kind._field_defaults)

    def decode_record(value: Any) -> Any:
        _require(type(value) is list and len(value) >= required, kind, value)
        return kind(*[field(item) for field, item in zip(fields, value, strict=False)])

    return decode_record


def _checked(kind: type, value: Any) -> Any:
    return _require(type(value) is kind, kind, value)


def _require(is_valid: bool, kind: type, value: Any) -> Any:
    if not is_valid:
        raise Malformed(f"expected {kind.__name__}, found {show_value(value)}")
    return value
