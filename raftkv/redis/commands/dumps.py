"""DUMP and RESTORE of strings in Redis' serialization format, so that tools can copy keys to and from Redis.

A payload consists of the type (0 for a string), the RDB-encoded value, the RDB version in 2 bytes, and a CRC-64 of
these. The checksum of a large value takes a tenth of a second, so both commands run in a worker process.
"""

from __future__ import annotations

from functools import cache
from io import BytesIO

from raftkv.machines.collections.operations import STRING, TYPE_NAMES
from raftkv.protocol.limits import NUMBER_MAX, VALUE_BYTES_MAX
from raftkv.redis.commands.expiry import unix_ms
from raftkv.redis.commands.strings import integer
from raftkv.redis.execution.view import TOO_LONG, View, check_value
from raftkv.redis.wire.parser import Request
from raftkv.redis.wire.replies import OK, SYNTAX, Refusal, Status

_STRING = b"\x00"
_VERSION = (10).to_bytes(2, "little")
"""The version that Redis 7.0 writes. Strings look the same in all versions, so any is read."""
_CHECKSUM_BYTES = 8
_POLYNOMIAL = 0x95AC9329AC4BC9B5
"""That of CRC-64/Jones, with its lowest power first."""

# The first byte of a value says how it goes on.
_LENGTH_14, _LENGTH_32, _COMPRESSED = 0x40, 0x80, 0xC3
_INTEGER_BYTES = {0xC0: 1, 0xC1: 2, 0xC2: 4}

_BAD = "ERR Bad data format"


def dump(view: View, args: Request) -> bytes | None:
    if view.has(args[1]) and (kind := view.kind(args[1])) != STRING:
        raise Refusal(
            f"ERR DUMP supports only strings, and this key holds a {TYPE_NAMES[kind]}; use `raftkv-kv export`"
        )
    value = view.send(args[1])
    if value is None:
        return None
    if len(value) < 1 << 6:
        length = len(value).to_bytes(1)
    elif len(value) < 1 << 14:
        length = (_LENGTH_14 << 8 | len(value)).to_bytes(2)
    else:
        length = (_LENGTH_32 << 32 | len(value)).to_bytes(5)
    body = _STRING + length + value + _VERSION
    return body + _checksum(body)


def restore(view: View, args: Request) -> Status:
    flags = set()
    rest = iter(args[4:])
    for word in rest:
        if word.upper() in (b"REPLACE", b"ABSTTL"):
            flags.add(word.upper())
        elif word.upper() in (b"IDLETIME", b"FREQ") and (number := next(rest, None)) is not None:
            integer(number)  # these are hints for eviction, of which there is none
        else:
            raise Refusal(SYNTAX)
    if b"REPLACE" not in flags and view.has(args[1]):
        raise Refusal("BUSYKEY Target key name already exists.")
    ttl_ms = integer(args[2])
    if ttl_ms < 0:
        raise Refusal("ERR Invalid TTL value, must be >= 0")
    value = _value_in(args[3])
    check_value(value)
    if ttl_ms:
        view.put_for(args[1], value, min(ttl_ms - (unix_ms() if b"ABSTTL" in flags else 0), NUMBER_MAX))
    else:
        view.put(args[1], value)
    return OK


def _value_in(payload: bytes) -> bytes:
    if len(payload) > 2 * VALUE_BYTES_MAX:
        raise Refusal(TOO_LONG)
    body = payload[:-_CHECKSUM_BYTES]
    if len(body) < len(_VERSION) or payload != body + _checksum(body):
        raise Refusal("ERR DUMP payload version or checksum are wrong")
    source = BytesIO(body[: -len(_VERSION)])
    if _take(source, 1) != _STRING:
        raise Refusal("ERR the payload is not a string; RESTORE supports only strings")
    (form,) = _take(source, 1)
    if form in _INTEGER_BYTES:
        return b"%d" % int.from_bytes(_take(source, _INTEGER_BYTES[form]), "little", signed=True)
    if form != _COMPRESSED:
        return _take(source, _length(form, source))
    packed_bytes, plain_bytes = (_length(_take(source, 1)[0], source) for _ in range(2))
    if plain_bytes > VALUE_BYTES_MAX:
        raise Refusal(TOO_LONG)
    return _expanded(BytesIO(_take(source, packed_bytes)), plain_bytes)


def _take(source: BytesIO, count: int) -> bytes:
    taken = source.read(count)
    if len(taken) < count:
        raise Refusal(_BAD)
    return taken


def _length(form: int, source: BytesIO) -> int:
    if form > _LENGTH_32:
        raise Refusal(_BAD)
    if form == _LENGTH_32:
        return int.from_bytes(_take(source, 4))
    return form if form < _LENGTH_14 else (form - _LENGTH_14) << 8 | _take(source, 1)[0]


def _expanded(source: BytesIO, plain_bytes: int) -> bytes:
    """Undo LZF, in which a byte announces either up to 32 literal bytes, or a repetition of earlier ones."""
    plain = bytearray()
    while len(plain) < plain_bytes:
        count, low = divmod(_take(source, 1)[0], 32)
        if not count:
            plain += _take(source, low + 1)
            continue
        count += 2 + (_take(source, 1)[0] if count == 7 else 0)
        start = len(plain) - (low << 8 | _take(source, 1)[0]) - 1
        if start < 0:
            raise Refusal(_BAD)
        repeated = plain[start : start + count]
        plain += (repeated * (count // len(repeated) + 1))[:count]
    if len(plain) > plain_bytes:
        raise Refusal(_BAD)
    return bytes(plain)


def _checksum(body: bytes) -> bytes:
    remainders = _remainders()
    crc = 0
    for byte in body:
        crc = remainders[crc & 0xFF ^ byte] ^ crc >> 8
    return crc.to_bytes(_CHECKSUM_BYTES, "little")


@cache
def _remainders() -> list[int]:
    remainders = list(range(256))
    for _ in range(8):
        remainders = [crc >> 1 ^ (_POLYNOMIAL if crc & 1 else 0) for crc in remainders]
    return remainders
