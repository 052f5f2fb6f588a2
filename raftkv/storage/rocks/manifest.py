"""Reads RocksDB's CURRENT and MANIFEST without RocksDB, which refuses to open a directory with a damaged table.

A MANIFEST is a log (RocksDB's db/log_format.h) of edits (db/version_edit.h) that add and delete tables. This module
must never write.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import BinaryIO, NamedTuple

from raftkv.storage.engine import TABLE_SUFFIX, Range
from raftkv.storage.errors import UNREADABLE, Corruption

_BLOCK_BYTES = 32 << 10
_HEADER = struct.Struct("<IHB")
"""A fragment's masked checksum, length and type."""
_FULL, _FIRST, _MIDDLE, _LAST = 1, 2, 3, 4

_COMPARATOR, _DELETED_FILE, _NEW_FILE = 1, 6, 103
_LOG_NUMBER, _NEXT_FILE, _LAST_SEQUENCE = 2, 3, 4
_NUMBER_TAGS = frozenset({_LOG_NUMBER, _NEXT_FILE, _LAST_SEQUENCE, 9, 10, 200, 203, 300})
"""The tags of the fields that consist of one number: counters, the column family and the size of an atomic group."""
_IGNORABLE = 1 << 13
"""A tag with this bit is followed by the length of its field."""
_END_OF_FILE_FIELDS = 1
KEY_TRAILER_BYTES = 8
"""RocksDB appends a sequence number and a type to each key."""
_EXCLUSIVE = (1 << 56) - 1
"""The sequence number of a table's last key if that is only the end of a range delete."""


class InternalKey(NamedTuple):
    """A key as RocksDB stores it. The versions of one key are sorted by descending `sequence`."""

    key: bytes
    sequence: int
    kind: int

    @classmethod
    def decode(cls, data: bytes) -> InternalKey:
        return cls(data[:-KEY_TRAILER_BYTES], *divmod(int.from_bytes(data[-KEY_TRAILER_BYTES:], "little"), 256))


class LiveTable(NamedTuple):
    """A table that is part of the engine's state. Both ranges are inclusive, and cover its range deletes too."""

    name: str
    size_bytes: int
    level: int
    first: InternalKey
    last: InternalKey
    first_sequence: int
    last_sequence: int
    edit: bytes
    """The encoded edit that adds the table."""

    @property
    def span(self) -> Range:
        """The keys of which the table may have a version or a deletion."""
        return self.first.key, self.last.key + (b"" if self.last.sequence == _EXCLUSIVE else b"\0")


class Listing(NamedTuple):
    """The `live` tables of a MANIFEST, ordered by name, and the names of all that it has `ever` listed."""

    live: list[LiveTable]
    ever: set[str]


class Fields:
    """Decodes RocksDB's variable-length fields in order. Raises IndexError beyond the end of `data`."""

    def __init__(self, data: bytes) -> None:
        self.data = data
        self.position = 0

    def number(self) -> int:
        value = shift = 0
        while True:
            byte = self.data[self.position]
            self.position += 1
            value |= (byte & 0x7F) << shift
            if byte < 0x80:
                return value
            shift += 7

    def take(self, size: int) -> bytes:
        self.position += size
        if self.position > len(self.data):
            raise IndexError("incomplete field")
        return self.data[self.position - size : self.position]

    def string(self) -> bytes:
        return self.take(self.number())


def read_tables(directory: str) -> list[LiveTable]:
    return read_listing(directory).live


def read_listing(directory: str) -> Listing:
    """Return the tables of the engine in `directory`. Raise Corruption and OSError.

    An incomplete last record is ignored, as RocksDB ignores it. So a truncated MANIFEST may describe an earlier state.
    A running engine may replace its MANIFEST at any time: it switches CURRENT, and then deletes the old file.
    """
    path = current_manifest(directory)
    while True:
        try:
            return read_manifest(path)
        except Corruption:
            failed, path = path, current_manifest(directory)
            if path == failed:
                raise


def current_manifest(directory: str) -> Path:
    """Return the MANIFEST that CURRENT names. Raise Corruption and OSError."""
    current = Path(directory, "CURRENT")
    with _opened(current) as file:
        name = re.fullmatch(rb"(MANIFEST-\d+)\n", file.read())
    if name is None:
        raise Corruption(str(current), 0, "it does not name a MANIFEST")
    return Path(directory, name[1].decode())


@contextmanager
def _opened(path: Path) -> Iterator[BinaryIO]:
    try:
        with path.open("rb") as file:
            yield file
    except OSError as error:
        if error.errno not in UNREADABLE:
            raise
        reason = "the file is missing" if isinstance(error, FileNotFoundError) else str(error.strerror)
        raise Corruption(str(path), 0, reason) from None


def read_manifest(path: Path) -> Listing:
    """Like `read_listing`, for a given MANIFEST."""
    tables: dict[int, LiveTable] = {}
    ever: set[str] = set()
    offset = None
    for offset, record in _records(path):
        try:
            _apply_edit(Fields(record), tables, ever)
        except (LookupError, ValueError):
            raise Corruption(str(path), offset, "a record can't be decoded") from None
    if offset is None:
        raise Corruption(str(path), 0, "it has no complete record")
    return Listing([tables[number] for number in sorted(tables)], ever)


def encode_manifest(tables: Sequence[LiveTable]) -> bytes:
    """Return a MANIFEST, to be numbered 1, for an engine that consists of `tables`."""
    next_file = 1 + max((int(table.name.removesuffix(TABLE_SUFFIX)) for table in tables), default=1)
    sequence = max((table.last_sequence for table in tables), default=0)
    counters = map(_varint, (_LOG_NUMBER, 0, _NEXT_FILE, next_file, _LAST_SEQUENCE, sequence))
    record = b"".join([*counters, *(table.edit for table in tables)])
    starts = range(0, len(record), _BLOCK_BYTES - _HEADER.size)
    kinds = [_FULL] if len(starts) == 1 else [_FIRST, *[_MIDDLE] * (len(starts) - 2), _LAST]
    fragments = []
    for start, kind in zip(starts, kinds, strict=True):
        data = record[start : start + starts.step]
        fragments += [_HEADER.pack(_masked(_running_crc32c(bytes([kind]) + data)[-1]), len(data), kind), data]
    return b"".join(fragments)


def _varint(number: int) -> bytes:
    return bytes([number]) if number < 0x80 else bytes([number & 0x7F | 0x80]) + _varint(number >> 7)


def _apply_edit(fields: Fields, tables: dict[int, LiveTable], ever: set[str]) -> None:
    """An edit that moves a table to another level deletes it first."""
    while fields.position < len(fields.data):
        start, tag = fields.position, fields.number()
        if tag == _NEW_FILE:
            level, number, size_bytes = fields.number(), fields.number(), fields.number()
            first, last = InternalKey.decode(fields.string()), InternalKey.decode(fields.string())
            sequences = fields.number(), fields.number()
            while fields.number() != _END_OF_FILE_FIELDS:
                fields.string()
            edit = fields.data[start : fields.position]
            tables[number] = LiveTable(f"{number:06}{TABLE_SUFFIX}", size_bytes, level, first, last, *sequences, edit)
            ever.add(tables[number].name)
        elif tag == _DELETED_FILE:
            fields.number()
            del tables[fields.number()]
        elif tag in _NUMBER_TAGS:
            fields.number()
        elif tag == _COMPARATOR or tag & _IGNORABLE:
            fields.string()
        else:
            raise ValueError(f"unknown tag {tag}")


def _records(path: Path) -> Iterator[tuple[int, bytes]]:
    """Yield each record, with the offset of its last fragment."""
    parts: list[bytes] = []
    for offset, kind, data in _fragments(path):
        if kind not in ((_MIDDLE, _LAST) if parts else (_FULL, _FIRST)):
            raise Corruption(str(path), offset, "a record's fragments are out of order")
        parts.append(data)
        if kind in (_FULL, _LAST):
            yield offset, b"".join(parts)
            parts = []


def _fragments(path: Path) -> Iterator[tuple[int, int, bytes]]:
    """Yield (offset, type, data). No fragment crosses the end of a block."""
    with _opened(path) as file:
        blocks = iter(lambda: file.read(_BLOCK_BYTES), b"")
        for number, block in enumerate(blocks):
            position = 0
            while position + _HEADER.size <= len(block):
                offset, start = number * _BLOCK_BYTES + position, position + _HEADER.size
                checksum, size, kind = _HEADER.unpack_from(block, position)
                if len(block) < start + size <= _BLOCK_BYTES:
                    # A damaged length also points beyond the end of the file, but then the data is all there.
                    if checksum in map(_masked, _running_crc32c(block[start - 1 :])):
                        raise Corruption(str(path), offset, "a record has a wrong length")
                    return
                if _masked(_running_crc32c(block[start - 1 : start + size])[-1]) != checksum:
                    if not any(block[position:]) and not any(map(any, blocks)):
                        return  # after a crash, a file system may have extended the file without its data
                    raise Corruption(str(path), offset, "checksum mismatch")
                position = start + size
                if position > _BLOCK_BYTES:
                    raise Corruption(str(path), offset, "a record has a wrong length")
                yield offset, kind, block[start:position]
            if len(block) < _BLOCK_BYTES:
                return  # a running engine may have appended more, which would not be aligned


def _masked(register: int) -> int:
    """Return the stored form of a CRC register: inverted, rotated and offset."""
    crc = register ^ 0xFFFFFFFF
    return ((crc >> 15 | crc << 17) + 0xA282EAD8) & 0xFFFFFFFF


def _running_crc32c(data: bytes) -> list[int]:
    """Return the CRC register after each byte."""
    table, crc = _crc32c_table(), 0xFFFFFFFF
    return [crc := table[(crc ^ byte) & 0xFF] ^ crc >> 8 for byte in data]


@cache
def _crc32c_table() -> list[int]:
    table = list(range(256))
    for _ in range(8):
        table = [crc >> 1 ^ (0x82F63B78 if crc & 1 else 0) for crc in table]
    return table
