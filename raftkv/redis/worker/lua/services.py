"""Python helper functions that the Lua modules call by name, through `run.ask`."""

from __future__ import annotations

import hashlib
import math
import os
import struct
from collections.abc import Callable
from typing import Any, Final, NoReturn

from raftkv.redis.table import find

_FLOAT_FORMATS: Final = {4: ">f", 8: ">d"}


def _sha1hex(data: bytes) -> bytes:
    return hashlib.sha1(data, usedforsecurity=False).hexdigest().encode()


def _is_command(name: bytes) -> bool:
    return find(name) is not None


def _random_48_bits() -> int:
    return int.from_bytes(os.urandom(6))


def _converted(number: float, size_bytes: int) -> float:
    """Quiet a signalling NaN, as C does between float and double. From Python 3.14 on, `struct` preserves it."""
    return number * 1.0 if size_bytes == 4 else number


def _pack_float(number: float, negative: bool, size_bytes: int) -> bytes:
    """Return a number in big-endian IEEE 754. Its sign comes separately, because lupa turns -0.0 into the integer 0."""
    if number == 0 and negative:
        number = -0.0
    try:
        return struct.pack(_FLOAT_FORMATS[size_bytes], _converted(number, size_bytes))
    except OverflowError:
        return struct.pack(_FLOAT_FORMATS[size_bytes], math.copysign(math.inf, number))


def _unpack_float(data: bytes) -> float:
    return _converted(struct.unpack(_FLOAT_FORMATS[len(data)], data)[0], len(data))


def _out_of_memory() -> NoReturn:
    raise MemoryError


BY_NAME: Final[dict[bytes, Callable[..., Any]]] = {
    b"sha1hex": _sha1hex,
    b"is_command": _is_command,
    b"random_48_bits": _random_48_bits,
    b"pack_float": _pack_float,
    b"unpack_float": _unpack_float,
    b"out_of_memory": _out_of_memory,
}
