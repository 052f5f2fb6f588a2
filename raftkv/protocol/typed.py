"""Decodes named tuples from msgpack arrays. msgspec checks every field against its annotation.

A named tuple is encoded as an array, so there is no encoder. A record may gain fields at its end if they have defaults:
missing ones get the default, and unknown ones are ignored. A `Mapping` is an array of pairs, without records in them.
A plain `int` is from -1 to NUMBER_MAX; annotate it for any other range.

msgspec refuses a named tuple with further items, so those are removed first, which is too slow for the request path.
mypyc reduces annotations to plain classes, so declare records in modules that it doesn't compile.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import cache
from types import UnionType
from typing import Any, TypeVar, Union, cast, get_args, get_origin, get_type_hints

import msgpack
import msgspec

from raftkv.protocol.errors import Malformed, show_value
from raftkv.protocol.limits import NUMBER_MAX

T = TypeVar("T")


def decode(kind: type[T], value: Any) -> T:
    """Return `value`, as msgpack has decoded it, as a `kind`. Raise Malformed."""
    try:
        return msgspec.convert(_adapter(cast("Any", kind))(value), kind, builtin_types=(bytes,))
    except msgspec.ValidationError as error:
        raise Malformed(f"invalid {getattr(kind, '__name__', 'value')}: {error}") from None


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
def _adapter(kind: Any) -> Callable[[Any], Any]:
    """Return a function that gives a value the shape in which msgspec expects a `kind`."""
    origin, arguments = get_origin(kind), get_args(kind)
    if origin in (Union, UnionType):  # X | None
        present = _adapter(arguments[0])
        return lambda value: None if value is None else present(value)
    if origin in (list, Sequence) or ... in arguments:
        item = _adapter(arguments[0])
        return lambda value: list(map(item, _array(value)))
    if origin is Mapping:
        pairs = list[tuple[arguments[0], Any]]  # type: ignore[valid-type]
        return lambda value: dict(decode(pairs, value))
    if origin is None and issubclass(kind, tuple):
        fields = [_adapter(hint) for hint in get_type_hints(kind, include_extras=True).values()]
        return lambda value: [field(item) for field, item in zip(fields, _array(value), strict=False)]
    return _number if kind is int else lambda value: value


def _array(value: Any) -> list[Any]:
    if type(value) is not list:
        raise msgspec.ValidationError(f"expected an array, found {show_value(value)}")
    return value


def _number(value: Any) -> Any:
    if type(value) is int and not -1 <= value <= NUMBER_MAX:
        raise msgspec.ValidationError(f"{value} is out of range")
    return value
