"""Encodes replies and errors, in RESP2 and RESP3.

A reply is a Python value: bytes (a bulk string), Status (a simple string), int, None (nil), a list, NO_ARRAY (the nil
of EXEC), a Refusal, or Encoded (pre-encoded bytes). A dict is a map, and a Push is an out-of-band message;
in RESP2 both are flat arrays. A float is a double, which is a bulk string in RESP2.
"""

from __future__ import annotations

import re
from typing import Any, Final

from raftkv.protocol.credentials import SECRET_PREFIX
from raftkv.protocol.runtime.long_work import note_work


class Status(bytes):
    """A simple string: one line without data, such as OK."""


class Encoded(bytes):
    """A reply, or several, as they are written to the client."""


class Push(list[Any]):
    """What a subscriber is told: a message, or a change of its subscriptions."""


class Members(list[Any]):
    """A set; in RESP2 an array."""


class Pairs(list[Any]):
    """A flat list of pairs. In RESP3 each pair is an array of its own."""


class NamedArrays(list[Any]):
    """A list of [name, array]. In RESP3 it is a map."""


class Refusal(Exception):
    """An error reply; its text begins with the error's code in capitals."""


NO_ARRAY: Final = object()
"""The reply of an EXEC that did nothing, because a watched key has changed; and of a wait that has timed out."""

OK: Final = Status(b"OK")
PONG: Final = Status(b"PONG")
QUEUED: Final = Status(b"QUEUED")

SYNTAX: Final = "ERR syntax error"
NOT_AN_INT: Final = "ERR value is not an integer or out of range"
NOT_A_FLOAT: Final = "ERR value is not a valid float"
NOT_FINITE: Final = "ERR increment would produce NaN or Infinity"
WRONG_TYPE: Final = "WRONGTYPE Operation against a key holding the wrong kind of value"

SHOWN_BYTES: Final = 128
"""How many bytes of a client's argument an error shows."""

OK_BYTES: Final = b"+OK\r\n"
NIL_BYTES: Final = {False: b"$-1\r\n", True: b"_\r\n"}
"""The bytes of nil, by whether the client speaks RESP3."""


def encode(value: Any, resp3: bool) -> bytes:
    pieces: list[bytes] = []
    _encode(value, resp3, pieces.append)
    return pieces[0] if len(pieces) == 1 else b"".join(pieces)


def _encode(value: Any, resp3: bool, put: Any) -> None:
    if type(value) is bytes:
        put(b"$%d\r\n%b\r\n" % (len(value), value))
    elif value is None:
        put(NIL_BYTES[resp3])
    elif type(value) is int:
        put(b":%d\r\n" % value)
    elif type(value) is Status:
        put(b"+%b\r\n" % bytes(value))
    elif type(value) is Encoded:
        put(bytes(value))
    elif type(value) is float:
        text = format_double(value)
        put(b",%b\r\n" % text if resp3 else b"$%d\r\n%b\r\n" % (len(text), text))
    elif resp3 and type(value) is Pairs:
        _encode([value[at : at + 2] for at in range(0, len(value), 2)], resp3, put)
    elif resp3 and type(value) is NamedArrays:
        put(b"%%%d\r\n" % len(value))
        for name, array in value:  # a name may occur twice
            _encode(name, resp3, put)
            _encode(array, resp3, put)
    elif isinstance(value, (list, tuple)):
        mark = b">" if type(value) is Push else b"~" if type(value) is Members else b"*"
        put(b"%b%d\r\n" % (mark if resp3 else b"*", len(value)))
        for item in value:
            _encode(item, resp3, put)
            note_work(len(item) if type(item) is bytes else 0)
    elif type(value) is dict:
        put(b"%%%d\r\n" % len(value) if resp3 else b"*%d\r\n" % (2 * len(value)))
        for key, item in value.items():
            _encode(key, resp3, put)
            _encode(item, resp3, put)
    elif isinstance(value, Refusal):
        put(error_line(str(value)))
    elif value is NO_ARRAY:
        put(b"_\r\n" if resp3 else b"*-1\r\n")
    else:
        raise TypeError(f"{value!r} is not a valid reply")


def format_double(number: float) -> bytes:
    return format(number, ".17g").encode()


def error_line(text: str) -> bytes:
    """The bytes of an error reply. Line ends within the text become blanks, because one would end the reply."""
    line = text.encode("utf-8", "surrogateescape").translate(_ONE_LINE)
    return b"-%b\r\n" % line


_ONE_LINE = bytes(32 if byte in b"\r\n\0" else byte for byte in range(256))
_SECRET = re.compile(SECRET_PREFIX.encode() + rb"[0-9a-f]{64}")


def without_secrets(word: bytes) -> bytes:
    """Return a client's argument for the text of an error. A mistyped AUTH must not echo its secret."""
    return _SECRET.sub(b"(secret)", word)


def shown(word: bytes) -> str:
    """Return a client's argument, or its beginning, for the text of an error."""
    return without_secrets(word[: 2 * SHOWN_BYTES])[:SHOWN_BYTES].decode("utf-8", "surrogateescape")
