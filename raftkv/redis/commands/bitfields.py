"""BITFIELD and BITFIELD_RO: integers of 1 to 64 bits at any bit offset of a string.

All operations are parsed before the first one runs, so a malformed command changes nothing.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from raftkv.protocol.limits import VALUE_BYTES_MAX
from raftkv.redis.commands.ranges import bit_offset
from raftkv.redis.commands.strings import integer
from raftkv.redis.execution.view import TOO_LONG, View
from raftkv.redis.wire.parser import Request, parse_int
from raftkv.redis.wire.replies import SYNTAX, Refusal

_ARGUMENTS: Final = {b"GET": 2, b"SET": 3, b"INCRBY": 3, b"OVERFLOW": 1}
_WIDTH_BITS_MAX: Final = {b"i": 64, b"u": 63}
_BAD_TYPE: Final = "ERR Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 is."


class _Field(NamedTuple):
    """The bits [start, end) of a string, most significant first. `lowest` is the smallest number that they hold."""

    start: int
    end: int
    lowest: int

    @property
    def mask(self) -> int:
        return (1 << self.end - self.start) - 1

    @property
    def span(self) -> slice:
        """The bytes that contain the field."""
        return slice(self.start // 8, (self.end + 7) // 8)

    def wrapped(self, number: int) -> int:
        return (number - self.lowest & self.mask) + self.lowest

    def read(self, value: bytes | bytearray) -> int:
        """Bits beyond the end of `value` are zero."""
        span = self.span
        return self.wrapped(int.from_bytes(value[span].ljust(span.stop - span.start, b"\0")) >> -self.end % 8)

    def write(self, value: bytearray, number: int) -> None:
        span, shift = self.span, -self.end % 8
        others = int.from_bytes(value[span]) & ~(self.mask << shift)
        value[span] = (others | (number & self.mask) << shift).to_bytes(span.stop - span.start)


class _Operation(NamedTuple):
    name: bytes
    field: _Field
    operand: int
    overflow: bytes


def bitfield(view: View, args: Request) -> list[int | None]:
    key, operations = args[1], _parse(args)
    length = max((each.field.span.stop for each in operations if each.name != b"GET"), default=0)
    if length and args[0].upper() == b"BITFIELD_RO":
        raise Refusal("ERR BITFIELD_RO only supports the GET subcommand")
    before = view.get(key) or b""
    if not length:
        return [each.field.read(before) for each in operations]
    if length > VALUE_BYTES_MAX:
        raise Refusal(TOO_LONG)
    value = bytearray(before.ljust(length, b"\0"))  # as in Redis, it grows even if every write overflows
    replies = [_apply(each, value) for each in operations]
    if value != before:
        view.put(key, bytes(value), view.expiry(key))
    return replies


def _apply(operation: _Operation, value: bytearray) -> int | None:
    name, field, operand, overflow = operation
    old = field.read(value)
    if name == b"GET":
        return old
    if name == b"INCRBY":
        new = old + operand
    else:
        new = operand if field.lowest else operand % (1 << 64)  # Redis casts it, so -1 saturates at the maximum
    if new != field.wrapped(new):
        if overflow == b"FAIL":
            return None
        new = field.wrapped(new) if overflow == b"WRAP" else field.lowest + (field.mask if new > 0 else 0)
    field.write(value, new)
    return new if name == b"INCRBY" else old


def _parse(args: Request) -> list[_Operation]:
    operations = []
    overflow, at = b"WRAP", 2
    while at < len(args):
        name = args[at].upper()
        count = _ARGUMENTS.get(name)
        if count is None or at + count >= len(args):
            raise Refusal(SYNTAX)
        if name == b"OVERFLOW":
            overflow = args[at + 1].upper()
            if overflow not in (b"WRAP", b"SAT", b"FAIL"):
                raise Refusal("ERR Invalid OVERFLOW type specified")
        else:
            field = _field(args[at + 1], args[at + 2])
            operations.append(_Operation(name, field, 0 if name == b"GET" else integer(args[at + 3]), overflow))
        at += count + 1
    return operations


def _field(encoding: bytes, offset: bytes) -> _Field:
    """Parse an encoding such as `u8`, and an offset in bits, or after `#` in fields of that width."""
    sign, width_bits = encoding[:1], parse_int(encoding[1:]) or 0
    if not 1 <= width_bits <= _WIDTH_BITS_MAX.get(sign, 0):
        raise Refusal(_BAD_TYPE)
    start = bit_offset(offset[1:], width_bits) if offset.startswith(b"#") else bit_offset(offset)
    return _Field(start, start + width_bits, -(1 << width_bits - 1) if sign == b"i" else 0)
