"""Commands on byte ranges and bits of a string.

Like the commands in `strings.py`, they are functions of a view. Lengths are checked before memory is allocated.
"""

from __future__ import annotations

from raftkv.protocol.limits import VALUE_BYTES_MAX
from raftkv.redis.commands.strings import integer
from raftkv.redis.execution.view import TOO_LONG, View
from raftkv.redis.wire.parser import Request, parse_int
from raftkv.redis.wire.replies import SYNTAX, Refusal

_BITS_MAX = 1 << 32
"""How many bits a string may have in Redis. So many may be asked for here, too."""


def getrange(view: View, args: Request) -> bytes:
    first, last = integer(args[2]), integer(args[3])
    value = view.get(args[1]) or b""
    start, end = _bounds(first, last, len(value))
    view.count_sent(end - start)
    return value[start:end]


def setrange(view: View, args: Request) -> int:
    key, offset, part = args[1], integer(args[2]), args[3]
    if offset < 0:
        raise Refusal("ERR offset is out of range")
    return _overwrite(view, key, offset, part) if part else len(view.get(key) or b"")


def getbit(view: View, args: Request) -> int:
    offset, mask = _bit_at(args[2])
    return int(bool(_byte(view.get(args[1]) or b"", offset) & mask))


def setbit(view: View, args: Request) -> int:
    offset, mask = _bit_at(args[2])
    if args[3] not in (b"0", b"1"):
        raise Refusal("ERR bit is not an integer or out of range")
    value = view.get(args[1]) or b""
    before = _byte(value, offset)
    after = before | mask if args[3] == b"1" else before & ~mask
    if after != before or offset >= len(value):
        _overwrite(view, args[1], offset, bytes((after,)))
    return int(bool(before & mask))


def bitcount(view: View, args: Request) -> int:
    value = view.get(args[1])
    if value is None:
        return 0
    if len(args) not in (2, 4, 5):
        raise Refusal(SYNTAX)
    first, last = (integer(args[2]), integer(args[3])) if len(args) > 2 else (0, -1)
    if last < first < 0:
        return 0
    unit_bits = {b"BYTE": 8, b"BIT": 1}.get(args[4].upper() if len(args) == 5 else b"BYTE")
    if unit_bits is None:
        raise Refusal(SYNTAX)
    start, end = (bound * unit_bits for bound in _bounds(first, last, len(value) * 8 // unit_bits))
    bits = int.from_bytes(value[start // 8 : (end + 7) // 8]) >> (-end % 8)
    return bits.bit_count() - (bits >> (end - start)).bit_count()


def _bounds(first: int, last: int, length: int) -> tuple[int, int]:
    """Return [start, end) for Redis' way to name a range: with its last position, and negative ones from the end."""
    if last < first < 0:
        return 0, 0
    first, last = (max(0, at + length) if at < 0 else at for at in (first, last))
    end = min(last + 1, length)
    return min(first, end), end


def bit_offset(word: bytes, unit_bits: int = 1) -> int:
    """Parse an offset that counts in `unit_bits`, and return it in bits."""
    number = parse_int(word)
    if number is None or not 0 <= number * unit_bits < _BITS_MAX:
        raise Refusal("ERR bit offset is not an integer or out of range")
    return number * unit_bits


def _bit_at(word: bytes) -> tuple[int, int]:
    """Return the position of the byte in which a bit is, and its mask there."""
    number = bit_offset(word)
    return number // 8, 0x80 >> number % 8


def _byte(value: bytes, offset: int) -> int:
    return value[offset] if offset < len(value) else 0


def _overwrite(view: View, key: bytes, offset: int, part: bytes) -> int:
    """Write `part` into the value, behind zeros if that is too short. Return the new length."""
    if offset + len(part) > VALUE_BYTES_MAX:
        raise Refusal(TOO_LONG)
    before = view.get(key) or b""
    value = b"".join((before[:offset].ljust(offset, b"\0"), part, before[offset + len(part) :]))
    view.put(key, value, view.expiry(key))
    return len(value)
