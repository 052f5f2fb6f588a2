"""Classifies an unreadable batch at the end of the log: a torn write, or possibly damage to an acknowledged one.

Segments are zero-filled, so the blocks that a torn write didn't reach are all zeros. A client's value may contain such
blocks too, so a record that one flipped bit explains never counts as torn. This module does no I/O.
"""

from __future__ import annotations

import struct
import zlib

from raftkv.storage.wal.format import BATCH_HEADER_BYTES, BLOCK_BYTES, Bad, SegmentHeader, decode_batch_header

_ZERO_BLOCK = bytes(BLOCK_BYTES)
_PREFIX = struct.Struct(">II")
"""A record's length and checksum."""


def is_torn(data: bytes, header: SegmentHeader, batch_at: int, bad_at: int, file_bytes: int) -> bool:
    """Whether the batch at `batch_at`, which is unreadable at `bad_at`, was never written completely, or not at all.

    `data` is the segment, padded with zeros beyond `file_bytes`. A segment has its full size before it is used, so a
    crash never shortens the file.
    """
    try:
        end = batch_at + BATCH_HEADER_BYTES + decode_batch_header(data, batch_at, header)[1]
    except Bad:
        block_end = min(batch_at + BLOCK_BYTES, len(data))
        return block_end <= file_bytes and not any(data[batch_at:block_end])
    start = bad_at + _PREFIX.size
    if not start <= end <= file_bytes:
        return False
    size, crc = _PREFIX.unpack_from(data, bad_at)
    blocks = range(bad_at - bad_at % BLOCK_BYTES, min(start + size, end), BLOCK_BYTES)
    return any(data.startswith(_ZERO_BLOCK, at) for at in blocks) and not _is_one_bit_off(data[start:end], size, crc)


def _is_one_bit_off(rest: bytes, size: int, crc: int) -> bool:
    """Whether flipping one bit would make a record valid. `rest` is its payload and the remainder of its batch."""
    other_sizes = (size ^ 1 << bit for bit in range(32))
    if any(0 < other <= len(rest) and zlib.crc32(rest[:other]) == crc for other in other_sizes):
        return True
    payload = rest[:size]
    difference = zlib.crc32(payload) ^ crc
    if difference.bit_count() == 1:
        return True
    # CRC-32 is linear, so the difference is the checksum of the error alone. Run the register backwards byte by byte:
    # at the byte with a flipped bit, it holds only that bit.
    table = [zlib.crc32(bytes([byte])) ^ zlib.crc32(b"\0") for byte in range(256)]
    byte_by_top = {value >> 24: byte for byte, value in enumerate(table)}
    for _ in payload:
        byte = byte_by_top[difference >> 24]
        difference = (difference ^ table[byte]) << 8 | byte
        if difference == byte and byte.bit_count() == 1:
            return True
    return False
