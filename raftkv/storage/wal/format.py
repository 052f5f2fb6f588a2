"""The on-disk format of a WAL segment: encoding and decoding, without I/O.

A segment is a fixed-size file, zero-filled at creation. All integers are big-endian.

    segment   block 0: segment header; from block 1 on: batches, each at the start of a block; zeros
    header    magic 8s, version u16, number u64, base u64, size u64, salt u64, crc32 of all that
    batch     magic 4s, crc32 of the rest of this header (seeded with the salt), offset u64, durable u64,
              length u32; then `length` bytes of records
    record    length u32, crc32 of the payload, payload: kind u8, body
    bodies    HARD_STATE: term u64, vote i64 (-1: none)
              START: index u64, term u64, reset u8, encoded membership (empty: none)
              ENTRY: exactly `Entry.encoded`

A batch is the data that one write and one sync make durable. A write fills whole sectors, so that no later write
touches a sector with older batches. Each unused block in the last sector holds an empty batch, so that every release
can read the log.

Offsets are *global*: a segment's base plus the position in its file. Each segment's base is the end of the previous
one. A batch's `offset` is its own position, so it can't be mistaken for another batch. Its `durable` is the global
offset up to which the log was durable when the batch was written. Only one batch is in flight at a time, so that is the
end of the previous batch. The batches thus form a chain, which proves that none is missing, even across segments.

Each segment has a new random salt, so a client can't craft a value that looks like a batch. The layout of the segment
header is the same in every version.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final, NamedTuple

from raftkv.raft.actions import HardState
from raftkv.raft.entry import Entry
from raftkv.raft.membership import Membership

VERSION: Final = 1
BLOCK_BYTES: Final = 512
"""Every batch begins at a multiple of this."""
SECTOR_BYTES: Final = 4096
"""The unit in which a disk writes. If a power failure interrupts a write, all data in its sectors may be lost."""

SEGMENT_MAGIC: Final = b"RaftKVwl"
SEGMENT_HEADER: Final = struct.Struct(">8sHQQQQI")
BATCH_MAGIC: Final = b"\xf5WB\xa1"
BATCH_HEADER: Final = struct.Struct(">4sIQQI")
BATCH_HEADER_BYTES: Final = BATCH_HEADER.size
_BATCH_TAIL: Final = struct.Struct(">QQI")
_BLOCK_REST: Final = bytes(BLOCK_BYTES - BATCH_HEADER_BYTES)
_RECORD: Final = struct.Struct(">IIB")
_RECORD_PREFIX_BYTES: Final = 8

HARD_STATE: Final = 1
START: Final = 2
ENTRY: Final = 3
_HARD_STATE_BODY: Final = struct.Struct(">Qq")
_START_BODY: Final = struct.Struct(">QQB")
_SEEDS: Final = tuple(zlib.crc32(bytes([kind])) for kind in range(256))
"""For each kind of record the crc32 of its kind byte, with which the payload begins. The payload's crc32 goes on from
it over the body, so the two needn't be joined first."""
_ENTRY_SEED: Final = _SEEDS[ENTRY]


class SegmentHeader(NamedTuple):
    version: int
    number: int
    base: int
    size_bytes: int
    salt: int

    def encode(self) -> bytes:
        head = SEGMENT_HEADER.pack(SEGMENT_MAGIC, *self, 0)[:-4]
        return head + zlib.crc32(head).to_bytes(4, "big")

    @property
    def seed(self) -> int:
        """The value with which the crc32 of each batch header in this segment begins.

        It comes from the segment's salt, so that no other bytes, such as a client's value, pass for a batch of this
        segment.
        """
        return zlib.crc32(self.salt.to_bytes(8, "big"))

    @property
    def end(self) -> int:
        """The global offset, which counts over all segments, at which this one ends and the next one begins."""
        return self.base + self.size_bytes


@dataclass(frozen=True, slots=True)
class LogStart:
    """The last entry before the log begins, and the `membership` in force there."""

    index: int = 0
    term: int = 0
    membership: Membership | None = None


class Batch(NamedTuple):
    """A batch that was read from a segment, in whose file it goes from `position` to `end`."""

    position: int
    end: int
    durable: int
    records: tuple[HardState | tuple[LogStart, bool] | Entry, ...]


class Bad(Exception):
    """The bytes at `position` of a segment's file are no valid batch, record or header."""

    def __init__(self, position: int, reason: str) -> None:
        super().__init__(reason)
        self.position = position
        self.reason = reason


class NotUnderstood(Bad):
    """A record has the right checksum, but contents that only a later release knows. So it isn't from a torn write."""


def align(position: int, unit_bytes: int = BLOCK_BYTES) -> int:
    """Round `position` up to a multiple of the unit."""
    return -(-position // unit_bytes) * unit_bytes


def decode_segment_header(data: bytes) -> SegmentHeader:
    """Decode the header with which a segment begins. Raises Bad."""
    if len(data) < SEGMENT_HEADER.size:
        raise Bad(0, f"the file has {len(data)} bytes, too few for a segment header")
    magic, version, number, base, size_bytes, salt, crc = SEGMENT_HEADER.unpack_from(data)
    if magic != SEGMENT_MAGIC:
        raise Bad(0, "not a log segment")
    if zlib.crc32(data[: SEGMENT_HEADER.size - 4]) != crc:
        raise Bad(0, "checksum mismatch in the segment header")
    return SegmentHeader(version, number, base, size_bytes, salt)


def encode_entry(parts: list[bytes], entry: Entry) -> int:
    """Append the pieces of the entry's record to `parts`, and return how many bytes they have together."""
    encoded = entry.encoded
    length = len(encoded) + 1
    parts.append(_RECORD.pack(length, zlib.crc32(encoded, _ENTRY_SEED), ENTRY))
    parts.append(encoded)
    return length + _RECORD_PREFIX_BYTES


def encode_hard_state(state: HardState) -> bytes:
    vote = -1 if state.vote is None else state.vote
    return _record(bytes([HARD_STATE]) + _HARD_STATE_BODY.pack(state.term, vote))


def encode_start(start: LogStart, *, reset: bool) -> bytes:
    membership = start.membership.encode() if start.membership is not None else b""
    return _record(bytes([START]) + _START_BODY.pack(start.index, start.term, reset) + membership)


def encode_batch_header(seed: int, offset: int, durable: int, length: int) -> bytes:
    crc = zlib.crc32(_BATCH_TAIL.pack(offset, durable, length), seed)
    return BATCH_HEADER.pack(BATCH_MAGIC, crc, offset, durable, length)


def encode_filling(header: SegmentHeader, start: int, end: int, durable: int) -> bytes:
    """Return empty batches for the blocks from `start` to `end` of the segment, which are left over in a sector.

    So the next batch begins in a new sector, and every release can read the log up to there.
    """
    seed, base = header.seed, header.base
    return b"".join(
        [
            encode_batch_header(seed, base + position, durable, 0) + _BLOCK_REST
            for position in range(start, end, BLOCK_BYTES)
        ]
    )


def _record(payload: bytes) -> bytes:
    return len(payload).to_bytes(4, "big") + zlib.crc32(payload).to_bytes(4, "big") + payload


def decode_batch_header(data: bytes, position: int, header: SegmentHeader) -> tuple[int, int]:
    """Check the batch header at `position`. Return its `durable`, and the length of the batch's records. Raises Bad.

    The log was durable up to the global offset `durable` when the batch was written.
    """
    if position + BATCH_HEADER_BYTES > len(data):
        raise Bad(position, "unexpected end of file")
    magic, crc, offset, durable, length = BATCH_HEADER.unpack_from(data, position)
    if magic != BATCH_MAGIC:
        raise Bad(position, "no batch header")
    if zlib.crc32(data[position + 8 : position + BATCH_HEADER_BYTES], header.seed) != crc:
        raise Bad(position, "checksum mismatch in a batch header")
    if offset != header.base + position:
        raise Bad(position, f"a batch with unexpected offset {offset}")
    return durable, length


def decode_batch(data: bytes, position: int, header: SegmentHeader) -> Batch:
    """Return the batch at `position`, after checking every record. Raises Bad with the position of a bad record."""
    durable, length = decode_batch_header(data, position, header)
    at = position + BATCH_HEADER_BYTES
    end = at + length
    if end > len(data):
        raise Bad(position, "a batch longer than the file")
    records: list[HardState | tuple[LogStart, bool] | Entry] = []
    while at < end:
        if at + _RECORD.size > end:
            raise Bad(at, "a record longer than its batch")
        size, crc, kind = _RECORD.unpack_from(data, at)
        after = at + _RECORD_PREFIX_BYTES + size
        if size == 0 or after > end:
            raise Bad(at, f"a record with an invalid size of {size} bytes")
        body = data[at + _RECORD.size : after]
        if zlib.crc32(body, _SEEDS[kind]) != crc:
            raise Bad(at, "checksum mismatch in a record")
        try:
            records.append(Entry.decode(body) if kind == ENTRY else _decode_state(kind, body))
        except (ValueError, struct.error) as error:
            raise NotUnderstood(at, str(error)) from error
        at = after
    return Batch(position, align(end), durable, tuple(records))


def _decode_state(kind: int, body: bytes) -> HardState | tuple[LogStart, bool]:
    if kind == HARD_STATE:
        term, vote = _HARD_STATE_BODY.unpack(body)
        return HardState(term, None if vote < 0 else vote)
    if kind == START:
        index, term, reset = _START_BODY.unpack_from(body)
        encoded = body[_START_BODY.size :]
        return LogStart(index, term, Membership.decode(encoded) if encoded else None), bool(reset)
    raise ValueError(f"kind {kind}")


def batch_headers(data: bytes, position: int, header: SegmentHeader) -> Iterator[tuple[int, int]]:
    """Find all valid batch headers from `position` on, also where the records can't be read.

    Return (position, durable) of each: the log was durable up to `durable` when the batch was written.
    """
    at = data.find(BATCH_MAGIC, position)
    while at >= 0:
        if at % BLOCK_BYTES == 0:
            try:
                yield at, decode_batch_header(data, at, header)[0]
            except Bad:
                pass
        at = data.find(BATCH_MAGIC, at + 1)
