"""Key expiry for Redis clients: the options of SET and GETEX, and commands such as EXPIRE and TTL.

The log stores a time to live, which the shard's clock counts down. A client may also set (EXPIREAT) or query
(EXPIRETIME) an absolute time. This daemon converts those with its wall clock; nothing else in the store depends on one.
"""

from __future__ import annotations

import time
from collections.abc import Collection
from typing import Any, Final, NamedTuple

from raftkv.protocol.limits import NUMBER_MAX
from raftkv.redis.execution.view import NO_EXPIRY, View
from raftkv.redis.wire.parser import Request, parse_int
from raftkv.redis.wire.replies import NOT_AN_INT, SYNTAX, Refusal

INT_MIN, INT_MAX = -(1 << 63), (1 << 63) - 1
"""The range of Redis' integers."""

_UNITS: Final = {b"EX": (1000, False), b"PX": (1, False), b"EXAT": (1000, True), b"PXAT": (1, True)}
"""The options that set an expiry: (how many ms their unit is, whether they name a time of day)."""


def unix_ms() -> int:
    """The wall clock's time, in ms since 1970."""
    return time.time_ns() // 1_000_000


def time_of_day() -> list[bytes]:
    """The reply to TIME: the wall clock's seconds since 1970, and its microseconds."""
    return [b"%d" % part for part in divmod(time.time_ns() // 1_000, 1_000_000)]


class Options(NamedTuple):
    """The options of a SET or GETEX.

    `flags` are the options without a number. `unit` is the option of `_UNITS` that sets an expiry, and `text` is its
    number; both are empty if no option sets one.
    """

    flags: frozenset[bytes]
    unit: bytes
    text: bytes

    def ttl_ms(self, command: str) -> int | None:
        """Return how many ms the value has left by these options: 0 or less if the time is past, None if no option sets
        an expiry.

        Raise Refusal if the option's number is invalid.
        """
        return left_ms(command, self.text, *_UNITS[self.unit], least=1) if self.unit else None


def options_of(args: Request, known: Collection[bytes], lasting: bytes) -> Options:
    """Parse the options in `args`. Raise Refusal if they are wrong.

    `known` are the allowed flags. `lasting` is the flag that can't be combined with an option that sets an expiry, such
    as KEEPTTL.
    """
    flags: set[bytes] = set()
    unit = text = b""
    rest = iter(args)
    for word in rest:
        option = word.upper()
        number = next(rest, None) if option in _UNITS else None
        if option in _UNITS and number is not None and unit in (b"", option) and lasting not in flags:
            unit, text = option, number
        elif option in known and not (option == lasting and unit):
            flags.add(option)
        else:
            raise Refusal(SYNTAX)
    return Options(frozenset(flags), unit, text)


def left_ms(command: str, text: bytes, unit_ms: int, is_time_of_day: bool, *, least: int = INT_MIN) -> int:
    """Return the remaining time in ms that the number `text` stands for, in units of `unit_ms`. Errors name `command`.

    Raise Refusal if `text` is no number, less than `least`, or beyond what Redis can count.
    """
    number = parse_int(text)
    if number is None:
        raise Refusal(NOT_AN_INT)
    now_ms = unix_ms()
    at_ms = number * unit_ms + (0 if is_time_of_day else now_ms)
    if number < least or number * unit_ms < INT_MIN or at_ms > INT_MAX:
        raise Refusal(f"ERR invalid expire time in '{command}' command")
    return min(at_ms - now_ms, NUMBER_MAX)


# ---- commands


def getex(view: View, args: Request) -> Any:
    options = options_of(args[2:], (b"PERSIST",), b"PERSIST")
    value = view.send(args[1])
    if value is None:
        return None
    ttl_ms = options.ttl_ms("getex")
    if ttl_ms is not None:
        view.expire(args[1], ttl_ms)
    elif options.flags and view.expiry(args[1]) != NO_EXPIRY:
        view.expire(args[1], None)
    return value


def ttl(view: View, args: Request) -> int:
    left = pttl(view, args)
    return left if left < 0 else (left + 500) // 1000


def pttl(view: View, args: Request) -> int:
    if not view.has(args[1]):
        return -2
    left = view.left_ms(args[1])
    return -1 if left is None else left


def expiretime(view: View, args: Request) -> int:
    at_ms = pexpiretime(view, args)
    return at_ms if at_ms < 0 else (at_ms + 500) // 1000


def pexpiretime(view: View, args: Request) -> int:
    left = pttl(view, args)
    return left if left < 0 else unix_ms() + left


def persist(view: View, args: Request) -> int:
    if not view.has(args[1]) or view.expiry(args[1]) == NO_EXPIRY:
        return 0
    view.expire(args[1], None)
    return 1


_EXPIRE: Final = {"expire": b"EX", "pexpire": b"PX", "expireat": b"EXAT", "pexpireat": b"PXAT"}


def expire(view: View, args: Request) -> int:
    """Execute EXPIRE, PEXPIRE, EXPIREAT or PEXPIREAT."""
    name = args[0].decode().lower()
    conditions = {word.upper() for word in args[3:]}
    for word in args[3:]:
        if word.upper() not in (b"NX", b"XX", b"GT", b"LT"):
            raise Refusal(f"ERR Unsupported option {word.decode('utf-8', 'surrogateescape')}")
    if b"NX" in conditions and len(conditions) > 1:
        raise Refusal("ERR NX and XX, GT or LT options at the same time are not compatible")
    if conditions >= {b"GT", b"LT"}:
        raise Refusal("ERR GT and LT options at the same time are not compatible")
    ttl_ms = left_ms(name, args[2], *_UNITS[_EXPIRE[name]])
    if not view.has(args[1]):
        return 0
    left = view.left_ms(args[1])  # None: the key doesn't expire, which counts as longer than any time
    if (
        (b"NX" in conditions and left is not None)
        or (b"XX" in conditions and left is None)
        or (b"GT" in conditions and (left is None or ttl_ms <= left))
        or (b"LT" in conditions and left is not None and ttl_ms >= left)
    ):
        return 0
    view.expire(args[1], ttl_ms)
    return 1
