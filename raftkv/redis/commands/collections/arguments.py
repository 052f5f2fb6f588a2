"""Parses the arguments that commands on several types share, and converts their common replies."""

from __future__ import annotations

import math
import random
import re
from collections.abc import Callable
from functools import partial
from typing import Any, Final, TypeVar

from raftkv.machines.collections.operations import LENGTH, OPERATIONS, Operation
from raftkv.protocol.runtime.long_work import note_work
from raftkv.redis.commands.expiry import INT_MAX, unix_ms
from raftkv.redis.commands.strings import integer
from raftkv.redis.execution.command import wrong_arity
from raftkv.redis.execution.plans import Plan
from raftkv.redis.wire.globs import Glob, scan_options
from raftkv.redis.wire.parser import Request, parse_int
from raftkv.redis.wire.replies import NOT_A_FLOAT, OK, SYNTAX, Refusal, format_double

T = TypeVar("T")

NOT_POSITIVE: Final = "ERR value is out of range, must be positive"
FOREVER: Final = float("inf")

_DECIMAL: Final = re.compile(rb"[-+]?((\d+(\.\d*)?|\.\d+)(e[-+]?\d+)?|inf(inity)?)", re.IGNORECASE)
_HEXADECIMAL: Final = re.compile(rb"[-+]?0x(?=\.?[\da-f])[\da-f]*(\.[\da-f]*)?(p[-+]?\d+)?", re.IGNORECASE)
_NUMBER_BYTES_MAX: Final = 5 * 1024
_CURSOR: Final = re.compile(rb"[-+]?\d{1,20}|")
_SEEDS: Final = random.SystemRandom()


def parse_double(text: bytes) -> float | None:
    """Return the number as C's `strtod` reads it; None unless that is all of the text, and a number."""
    note_work()
    if len(text) > _NUMBER_BYTES_MAX:
        return None
    if text.isdigit() or _DECIMAL.fullmatch(text):
        return float(text)
    try:
        return float.fromhex(text.decode()) if _HEXADECIMAL.fullmatch(text) else None
    except OverflowError:
        return -FOREVER if text.startswith(b"-") else FOREVER


def double(text: bytes, error: str = NOT_A_FLOAT) -> float:
    """Like `parse_double`, but raise Refusal, also if the number is too large or too small for a double."""
    number = parse_double(text)
    if number is None or (math.isinf(number) and b"inf" not in text.lower()):
        raise Refusal(error)
    if not number and re.split(b"p" if b"x" in text.lower() else b"e", text.lower())[0].strip(b"+-0.x"):
        raise Refusal(error)
    return number


def not_negative(text: bytes, error: str = NOT_POSITIVE) -> int:
    number = parse_int(text)
    if number is None or number < 0:
        raise Refusal(error)
    return number


def timeout_s(text: bytes) -> float:
    """Parse the timeout of a blocking pop, in seconds."""
    return wait_s(math.ceil(max(-1, min(1000 * double(text, "ERR timeout is not a float or out of range"), INT_MAX))))


def wait_s(timeout_ms: int) -> float:
    if timeout_ms < 0:
        raise Refusal("ERR timeout is negative")
    if timeout_ms > INT_MAX - unix_ms():
        raise Refusal("ERR timeout is out of range")
    return timeout_ms / 1000 or FOREVER


def check_pairs(args: Request, start: int) -> None:
    """Raise Refusal unless the arguments from `start` on are at least one pair."""
    if len(args) <= start or (len(args) - start) % 2:
        raise wrong_arity(args[0].decode().lower())


def seed() -> int:
    return _SEEDS.getrandbits(63)


def first(items: list[T] | None) -> T | None:
    return items[0] if items else None


def ok(reply: Any) -> Any:
    return OK


def length(kind: int, args: Request) -> Plan:
    """Plan HLEN, SCARD and so on."""
    return Plan([LENGTH, kind])


def refused_if_present(lookup: Operation, refusal: Refusal, if_absent: Any) -> Plan:
    """Plan a command with an invalid argument that Redis parses only if it has found the key, with the right type."""
    text = str(refusal)
    return Plan(lookup, lambda found: Refusal(text) if found else if_absent)


def scan(number: int, step: int, args: Request) -> Plan:
    """Plan HSCAN, SSCAN or ZSCAN, whose elements have `step` items each."""
    if not _CURSOR.fullmatch(args[2]) or abs(int(args[2] or 0)) >> 64:
        raise Refusal("ERR invalid cursor")
    try:
        pattern, count, kind = scan_options(args[1:])
        if kind is not None:
            raise Refusal(SYNTAX)
    except Refusal as refusal:
        return refused_if_present([LENGTH, OPERATIONS[number].kind], refusal, [b"0", []])
    return Plan([number, int(args[2] or 0) % (1 << 64), count], partial(_scanned, Glob(pattern), step))


def _scanned(glob: Glob, step: int, reply: list[Any]) -> Any:
    cursor, items = reply
    found = [item for at in range(0, len(items), step) if glob.matches(items[at]) for item in items[at : at + step]]
    return [b"%d" % cursor, [format_double(item) if type(item) is float else item for item in found]]


def sample(number: int, option: bytes, with_option: Callable[[Any], Any], args: Request) -> Plan:
    """Plan HRANDFIELD or ZRANDMEMBER. `option` asks for the values, too."""
    if len(args) == 2:
        return Plan([number, seed(), 1], first)
    count = sample_count(args[2])
    if len(args) == 3:
        return Plan([number, seed(), count], members_of)
    if len(args) > 4 or args[3].upper() != option:
        raise Refusal(SYNTAX)
    if abs(count) > INT_MAX // 2:
        raise Refusal("ERR value is out of range")
    return Plan([number, seed(), count], with_option)


def sample_count(text: bytes) -> int:
    count = integer(text)
    if count < -INT_MAX:
        raise Refusal(f"ERR value is out of range, value must between {-INT_MAX} and {INT_MAX}")
    return count


def members_of(pairs: list[object]) -> list[object]:
    return pairs[::2]
