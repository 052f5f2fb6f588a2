"""Decompresses RocksDB's table blocks (Snappy), which rocksdict doesn't expose.

Unlike Snappy's libraries, this finds the end of a block whose size is unknown. It is slow, and only serves to read a
table's index, or a table that RocksDB refuses.
"""

from __future__ import annotations

from raftkv.storage.rocks.manifest import Fields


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
