"""Redis string commands. Each is a function of its arguments and a view of its keys.

A function reads and writes the view and returns the reply. It never blocks and is unaware of groups, so the same
function works on this replica, through the SDK, and inside EXEC. The caller provides atomicity. For an invalid command
the function raises Refusal without having written to the view.
"""

from __future__ import annotations

from typing import Any

from raftkv.machines import floats
from raftkv.machines.collections.operations import STRING, TYPE_NAMES
from raftkv.machines.records import Item
from raftkv.protocol.limits import NUMBER_MAX
from raftkv.redis.commands.expiry import INT_MAX, INT_MIN, left_ms, options_of
from raftkv.redis.execution.view import NO_EXPIRY, View, Write, check_value
from raftkv.redis.wire.parser import Request, parse_int
from raftkv.redis.wire.replies import NOT_A_FLOAT, NOT_AN_INT, NOT_FINITE, OK, SYNTAX, Refusal, Status

_SET_OPTIONS = (b"NX", b"XX", b"GET", b"KEEPTTL")
_TIMES_OF_DAY = frozenset((b"EXAT", b"PXAT"))
"""Options that name the time at which a value expires, not how long it lives."""


def set_options(args: Request) -> tuple[frozenset[bytes], int | None]:
    """Parse the options of a SET. Raise Refusal if they are wrong.

    Return (which of NX, XX, GET and KEEPTTL it has, the value's remaining time in ms or None).
    """
    if len(args) == 3:
        return frozenset(), None
    options = options_of(args[3:], _SET_OPTIONS, b"KEEPTTL")
    if options.flags >= {b"NX", b"XX"}:
        raise Refusal(SYNTAX)
    return options.flags, options.ttl_ms("set")


def blind_set(args: Request) -> Write | None:
    """Return the write of a SET, SETEX or PSETEX, unless it is invalid or has to read the key first.

    EXAT and PXAT are not blind: their TTL depends on the wall clock when the command runs.
    """
    if len(args) == 3:
        return Write(args[1], Item(args[2]))
    try:
        if args[0].upper() != b"SET":
            value, ttl_ms = args[3], _setex_ms(args)
        elif not _TIMES_OF_DAY.isdisjoint(word.upper() for word in args[3:]):
            return None
        else:
            flags, option_ms = set_options(args)
            value, ttl_ms = args[2], 0 if flags else option_ms or 0
    except Refusal:
        return None
    return Write(args[1], Item(value, ttl_ms)) if 0 < ttl_ms < NUMBER_MAX else None


def blind_delete(args: Request) -> Write | None:
    return Write(args[1], None) if len(args) == 2 else None


def _setex_ms(args: Request) -> int:
    is_short = args[0].upper() == b"PSETEX"
    return left_ms("psetex" if is_short else "setex", args[2], 1 if is_short else 1000, False, least=1)


def integer(text: bytes) -> int:
    """Return the number in an argument or a value. Raise Refusal unless Redis would accept it."""
    number = parse_int(text)
    if number is None:
        raise Refusal(NOT_AN_INT)
    return number


# ---- one key


def get(view: View, args: Request) -> Any:
    return view.send(args[1])


def set_(view: View, args: Request) -> Any:
    options, ttl_ms = set_options(args)
    key, value = args[1], args[2]
    check_value(value)
    exists = bool(options) and view.has(key)  # for a SET without options the key may not have been read
    answer = view.send(key) if b"GET" in options else OK
    if (b"NX" in options and exists) or (b"XX" in options and not exists):
        return answer if b"GET" in options else None
    if ttl_ms is not None:
        view.put_for(key, value, ttl_ms)
    else:
        view.put(key, value, view.expiry(key) if b"KEEPTTL" in options else NO_EXPIRY)
    return answer


def setex(view: View, args: Request) -> Status:
    """Execute SETEX or PSETEX."""
    ttl_ms = _setex_ms(args)
    check_value(args[3])
    view.put_for(args[1], args[3], ttl_ms)
    return OK


def setnx(view: View, args: Request) -> int:
    check_value(args[2])
    if view.has(args[1]):
        return 0
    view.put(args[1], args[2])
    return 1


def getset(view: View, args: Request) -> Any:
    check_value(args[2])
    before = view.send(args[1])
    view.put(args[1], args[2])
    return before


def getdel(view: View, args: Request) -> Any:
    before = view.send(args[1])
    if before is not None:
        view.delete(args[1])
    return before


def append(view: View, args: Request) -> int:
    return view.append(args[1], args[2])  # an empty suffix is written, too: as in Redis, it ends a WATCH of the key


def strlen(view: View, args: Request) -> int:
    return len(view.get(args[1]) or b"")


def _add(view: View, key: bytes, delta: int, overflow: str = "increment or decrement would overflow") -> int:
    before = view.get(key)
    number = (0 if before is None else integer(before)) + delta
    if not INT_MIN <= number <= INT_MAX:
        raise Refusal(f"ERR {overflow}")
    view.put(key, b"%d" % number, view.expiry(key))
    return number


def incr(view: View, args: Request) -> int:
    return _add(view, args[1], 1)


def decr(view: View, args: Request) -> int:
    return _add(view, args[1], -1)


def incrby(view: View, args: Request) -> int:
    return _add(view, args[1], integer(args[2]))


def decrby(view: View, args: Request) -> int:
    delta = integer(args[2])
    if delta == INT_MIN:
        raise Refusal("ERR decrement would overflow")
    return _add(view, args[1], -delta)


def incrbyfloat(view: View, args: Request) -> bytes:
    value = view.get(args[1])
    try:
        total = floats.added(b"0" if value is None else value, args[2])
    except ValueError:
        raise Refusal(NOT_A_FLOAT) from None
    if total is None:
        raise Refusal(NOT_FINITE)
    view.put(args[1], total, view.expiry(args[1]))
    return total


def type_(view: View, args: Request) -> Status:
    return Status(TYPE_NAMES[view.kind(args[1])].encode() if view.has(args[1]) else b"none")


# ---- several keys


def exists(view: View, args: Request) -> int:
    return sum(view.has(key) for key in args[1:])


def delete(view: View, args: Request) -> int:
    there = [key for key in dict.fromkeys(args[1:]) if view.has(key)]
    for key in there:
        view.delete(key)
    return len(there)


def mget(view: View, args: Request) -> list[bytes | None]:
    return [view.send(key) if view.kind(key) == STRING else None for key in args[1:]]


def _pairs_of(args: Request) -> dict[bytes, bytes]:
    """Return the values that an MSET or MSETNX writes, by key. If a key is there twice, its last value counts.

    Raise Refusal if a key has no value, or if a value is too long.
    """
    if len(args) % 2 == 0:
        raise Refusal(f"ERR wrong number of arguments for '{args[0].decode('latin-1').lower()}' command")
    pairs = dict(zip(args[1::2], args[2::2], strict=True))
    for value in pairs.values():
        check_value(value)
    return pairs


def mset(view: View, args: Request) -> Status:
    for key, value in _pairs_of(args).items():
        view.put(key, value)
    return OK


def msetnx(view: View, args: Request) -> int:
    pairs = _pairs_of(args)
    if any(view.has(key) for key in pairs):
        return 0
    for key, value in pairs.items():
        view.put(key, value)
    return 1
