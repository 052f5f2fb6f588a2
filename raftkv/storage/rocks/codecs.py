"""The checksum (XXH3, 64 bits) and the compression (Snappy) of RocksDB's table blocks, which rocksdict doesn't expose.

They are slow, and only serve to read a table's index, or a table that RocksDB refuses.
"""

from __future__ import annotations

import struct

from raftkv.storage.rocks.manifest import Fields

_M32, _M64 = (1 << 32) - 1, (1 << 64) - 1
_P32 = (0x9E3779B1, 0x85EBCA77, 0xC2B2AE3D)
_P64 = (0x9E3779B185EBCA87, 0xC2B2AE3D27D4EB4F, 0x165667B19E3779F9, 0x85EBCA77C2B2AE63, 0x27D4EB2F165667C5)
_SECRET = bytes.fromhex(
    "b8fe6c3923a44bbe7c01812cf721ad1cded46de9839097db7240a4a4b7b3671fcb79e64eccc0e578825ad07dccff7221"
    "b8084674f743248ee03590e6813a264c3c2852bb91c300cb88d0658b1b532ea371644897a20df94e3819ef46a9deacd8"
    "a8fa763fe39c343ff9dcbbc7c70b4f1d8a51e04bcdb45931c89f7ec9d9787364eac5ac8334d3ebc3c581a0fffa1363eb"
    "170ddd51b7f0da49d316552629d4689e2b16be587d47a1fc8ff8b8d17ad031ce45cb3a8f95160428afd7fbcabb4b407e"
)
_KEYS = struct.unpack("<24Q", _SECRET)
_PAIR, _STRIPE = struct.Struct("<2Q"), struct.Struct("<8Q")
_STRIPES_PER_ROUND = 16


def xxh3(data: bytes) -> int:
    """Raise ValueError for fewer than 9 bytes, which no block with an entry has."""
    size = len(data)
    total = size * _P64[0]
    if size > 240:
        state = _accumulate(data)
        return _avalanche(total + sum(_mix(state, at, 11 + at) for at in range(0, 64, 16)))
    if size > 128:
        total = _avalanche(total + sum(_mix(data, at, at) for at in range(0, 128, 16)))
        total += sum(_mix(data, at, at - 125) for at in range(128, size - 15, 16))
        return _avalanche(total + _mix(data, size - 16, 119))
    if size > 16:
        for at in range(0, (size + 1) // 2, 16):
            total += _mix(data, at, 2 * at) + _mix(data, size - 16 - at, 2 * at + 16)
        return _avalanche(total)
    if size < 9:
        raise ValueError("block too short")
    low, high = _PAIR.unpack(data[:8] + data[-8:])
    low, high = low ^ _KEYS[3] ^ _KEYS[4], high ^ _KEYS[5] ^ _KEYS[6]
    return _avalanche(size + int.from_bytes(low.to_bytes(8), "little") + high + _fold(low * high))


def _accumulate(data: bytes) -> bytes:
    lanes = [_P32[2], *_P64[:4], _P32[1], _P64[4], _P32[0]]

    def add(words: tuple[int, ...], keys: tuple[int, ...]) -> None:
        for lane in range(8):
            column = words[lane::8]
            lanes[lane ^ 1] += sum(column)
            lanes[lane] += sum([(keyed & _M32) * (keyed >> 32) for keyed in map(int.__xor__, column, keys[lane:])])

    stripes = (len(data) - 1) // _STRIPE.size
    for first in range(0, stripes, _STRIPES_PER_ROUND):
        count = min(_STRIPES_PER_ROUND, stripes - first)
        add(struct.unpack_from(f"<{8 * count}Q", data, first * _STRIPE.size), _KEYS)
        if count == _STRIPES_PER_ROUND:
            for lane, key in enumerate(_KEYS[-8:]):
                value = lanes[lane] & _M64
                lanes[lane] = (value ^ value >> 47 ^ key) * _P32[0]
    add(_STRIPE.unpack(data[-_STRIPE.size :]), _STRIPE.unpack_from(_SECRET, 121))
    return _STRIPE.pack(*(value & _M64 for value in lanes))


def _mix(data: bytes, at: int, secret_at: int) -> int:
    (low, high), (low_key, high_key) = _PAIR.unpack_from(data, at), _PAIR.unpack_from(_SECRET, secret_at)
    return _fold((low ^ low_key) * (high ^ high_key))


def _fold(product: int) -> int:
    return product & _M64 ^ product >> 64


def _avalanche(value: int) -> int:
    value &= _M64
    value = (value ^ value >> 37) * 0x165667919E3779F9 & _M64
    return value ^ value >> 32


def unsnappy(fields: Fields) -> bytes:
    """Decompress the next field, which delimits itself. Raise IndexError if it is incomplete, or ValueError."""
    size = fields.number()
    data, at, output = fields.data, fields.position, bytearray()
    while len(output) < size:
        kind, count = data[at] & 3, (data[at] >> 2) + 1
        at += 1
        if kind == 0:
            if count > 60:
                at, count = at + count - 60, int.from_bytes(data[at : at + count - 60], "little") + 1
            output += data[at : at + count]
            at += count
            continue
        if kind == 1:
            distance, count = (count - 1) >> 3 << 8 | data[at], ((count - 1) & 7) + 4
        else:  # the compressor works on 64 KiB at a time, so it never needs the third kind of copy
            distance = data[at] | data[at + 1] << 8
        at += kind
        if kind == 3 or not 0 < distance <= len(output):
            raise ValueError("invalid copy in a compressed block")
        if count < distance:
            output += output[-distance : count - distance]
        else:
            output += (output[-distance:] * (count // distance + 1))[:count]
    fields.take(at - fields.position)
    return bytes(output)
