"""Redis glob patterns for key and channel names, and the options with which SCAN filters keys."""

from __future__ import annotations

import re
from typing import NamedTuple

from raftkv.protocol.runtime.long_work import note_work
from raftkv.redis.wire.parser import Request, parse_int
from raftkv.redis.wire.replies import NOT_AN_INT, SYNTAX, Refusal

PATTERN_BYTES_MAX = 16 * 1024
"""How long a pattern may be: twice the longest key."""
WILD_BYTES_MAX = 256
"""How long a part of a pattern between two stars may be, if ? or [ is in it. The time to find such a part grows with
its length multiplied by that of the key."""
SLOW_BYTES = 16
"""If a part with ? or [ is longer than this, the pattern is slow to match: others are served before each key that is
compared with it."""
PASS_BYTES = 8
"""In the worst case, the search for this many literal bytes takes as long as that for one ? or [."""
PARSE_WORK_BYTES = 256
"""What each byte of a pattern counts as long work."""
COUNT_DEFAULT = 10
"""How many keys a SCAN without COUNT looks at, as in Redis."""
COUNT_MAX = 10_000
"""How many keys a SCAN looks at at most, whatever COUNT says."""

_LITERAL = re.compile(rb"(?:[^*?[\\]|\\.?)*+", re.DOTALL)
_STARS = re.compile(rb"\*+")
_ESCAPED = re.compile(rb"\\(.)", re.DOTALL)


def literal_prefix(pattern: bytes) -> bytes:
    """Return the pattern's `Glob.prefix`, without compiling it."""
    literal = _LITERAL.match(pattern, 0, PATTERN_BYTES_MAX)
    assert literal is not None
    return _ESCAPED.sub(rb"\1", literal[0])


def scan_options(args: Request) -> tuple[bytes, int, bytes | None]:
    """Parse the options of a SCAN: return (pattern, count, type). Raise Refusal if they are wrong."""
    pattern, count, kind = b"*", COUNT_DEFAULT, None
    if len(args) % 2:
        raise Refusal(SYNTAX)
    for option, value in zip(args[2::2], args[3::2], strict=True):
        match option.upper():
            case b"MATCH":
                pattern = value
            case b"TYPE":
                kind = value.lower()
            case b"COUNT":
                number = parse_int(value)
                if number is None:
                    raise Refusal(NOT_AN_INT)
                if number < 1:
                    raise Refusal(SYNTAX)
                count = min(number, COUNT_MAX)
            case _:
                raise Refusal(SYNTAX)
    return pattern, count, kind


class Glob:
    """A pattern in Redis' form: * ? [a-z] [^x], and \\ before a character that is meant literally.

    The parts between the stars are searched for one after the other, each as early in the key as possible. A search
    may take time in proportion to the key's length times the part's. That is much slower with ? or [, so the length of
    such a part is limited.
    """

    def __init__(self, pattern: bytes) -> None:
        """Parse `pattern`. Raise Refusal if it, or a part of it with ? or [, is too long."""
        if len(pattern) > PATTERN_BYTES_MAX:
            raise Refusal(f"ERR the pattern is longer than {PATTERN_BYTES_MAX} bytes")
        self._parts = _parts(pattern)
        first = self._parts[0]
        self.prefix = first.literal
        """All matching keys begin with this."""
        self.infix = max((part.literal for part in self._parts), key=len)[-PASS_BYTES:]
        """All matching keys have this somewhere. It is short, so that a search for it is one pass."""
        self.is_slow = any(part.pattern is not None and part.size > SLOW_BYTES for part in self._parts)
        """Whether it may take a millisecond to match one key with the pattern."""
        self.cost = sum(part.size if part.pattern else 1 + part.size // PASS_BYTES for part in self._parts[1:-1])
        """Bounds the time of a match, in passes over the key. Only the parts between two stars are searched for."""

    def matches(self, key: bytes) -> bool:
        first, *between = self._parts
        if not first.stands_at(key, 0):
            return False
        if not between:
            return len(key) == first.size
        *between, last = between
        at = first.size
        for part in between:
            start = part.find(key, at)
            if start < 0:
                return False
            at = start + part.size
        start = len(key) - last.size
        return start >= at and last.stands_at(key, start)


class Part(NamedTuple):
    """A part of a pattern between two stars, which matches strings of `size` bytes.

    `literal` is its beginning up to the first ? or [. `pattern` is the regular expression for all of it, or None if the
    part has neither ? nor [.
    """

    size: int
    literal: bytes
    pattern: re.Pattern[bytes] | None

    def stands_at(self, key: bytes, start: int) -> bool:
        if self.pattern is None:
            return key.startswith(self.literal, start)
        return self.pattern.match(key, start) is not None

    def find(self, key: bytes, start: int) -> int:
        """The first position from `start` on where the part matches; -1 if there is none."""
        if self.pattern is not None or self.size > PASS_BYTES:
            note_work(self.size * (len(key) - start))
        if self.pattern is None:
            return key.find(self.literal, start)
        found = self.pattern.search(key, start)
        return -1 if found is None else found.start()


def _parts(pattern: bytes) -> list[Part]:
    """Split a pattern at its stars. Raise Refusal if a part has ? or [ and is too long."""
    parts: list[Part] = []
    note_work(PARSE_WORK_BYTES * len(pattern))
    expressions: list[bytes] = []
    literal = bytearray()
    is_literal = True
    at, size = 0, len(pattern)

    def end_part() -> None:
        if not is_literal and len(expressions) > WILD_BYTES_MAX:
            raise Refusal(
                f"ERR a pattern with ? or [ can have at most {WILD_BYTES_MAX} characters between two asterisks"
            )
        compiled = None if is_literal else re.compile(b"".join(expressions), re.DOTALL)
        parts.append(Part(len(expressions), bytes(literal), compiled))

    while at < size:
        byte = pattern[at : at + 1]
        at += 1
        if byte == b"*":
            if not parts or expressions:
                end_part()
            expressions.clear()
            literal.clear()
            is_literal = True
            stars = _STARS.match(pattern, at)
            at = at if stars is None else stars.end()
        elif byte == b"?":
            expressions.append(b".")
            is_literal = False
        elif byte == b"[":
            members, at = _set(pattern, at)
            expressions.append(members)
            is_literal = False
        else:
            if byte == b"\\" and at < size:
                byte = pattern[at : at + 1]
                at += 1
            expressions.append(_literal(byte[0]))
            if is_literal:
                literal += byte
    end_part()
    return parts


def _set(pattern: bytes, at: int) -> tuple[bytes, int]:
    """Parse a set of bytes in brackets; `at` is the position behind the opening one. The closing one may be missing, as
    in Redis.

    Return (the regular expression for the set, the position behind it).
    """
    size = len(pattern)
    negated = at < size and pattern[at] == ord("^")
    at += negated
    members: list[bytes] = []
    while at < size and pattern[at] != ord("]"):
        if pattern[at] == ord("\\") and at + 1 < size:
            members.append(_literal(pattern[at + 1]))
            at += 2
        elif at + 2 < size and pattern[at + 1] == ord("-"):
            low, high = sorted((pattern[at], pattern[at + 2]))
            members.append(_literal(low) + b"-" + _literal(high))
            at += 3
        else:
            members.append(_literal(pattern[at]))
            at += 1
    if not members:
        return b"." if negated else b"(?!)", min(at + 1, size)
    return b"[%b%b]" % (b"^" * negated, b"".join(members)), min(at + 1, size)


def _literal(byte: int) -> bytes:
    return b"\\x%02x" % byte
