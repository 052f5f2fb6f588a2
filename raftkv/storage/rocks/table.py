"""Reads the intact blocks of a RocksDB table (format version 6), even without its footer or its index.

A table has data blocks, a filter, an index, range deletes, properties, a metaindex that locates those, and a footer.
Each block ends with its compression type and a checksum, which depends on its offset and on the table's random *salt*.

A table that was written while the engine was pinned may have several versions of a key, the newest first, and rows that
its own range deletes cover. The versions may continue in the next block, and in the next table of the level.

This module must never write, or return a row whose checksum it hasn't verified.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from contextlib import suppress
from itertools import groupby
from pathlib import Path
from typing import NamedTuple

from xxhash import xxh3_64_intdigest

from raftkv.storage.engine import Range
from raftkv.storage.errors import UNREADABLE
from raftkv.storage.rocks.index import BlockIndex, Handle
from raftkv.storage.rocks.manifest import Fields, InternalKey
from raftkv.storage.rocks.snappy import unsnappy

_FOOTER = struct.Struct("<9xII36x")
"""The salt, and the size of the metaindex."""
_TRAILER = struct.Struct("<BI")
_M32 = (1 << 32) - 1
_RESTART = bytes(4)
"""The first of the offsets that follow a block's entries. No entry begins like this."""
_BLOCK_BYTES_MIN = 9
"""No block with an entry is shorter. Damage that parses as an empty block must not yield a salt."""
_FIRST_PROPERTY = b"\x00\x24\x04rocksdb.block.based.table.index.type"
_WINDOWS_BYTES = (16 << 10, 256 << 10, 4 << 20, 64 << 20)
"""How much is read, in turn, to find the end of a block without the index."""
_INVALID = (ValueError, LookupError, struct.error)
_DELETION, _VALUE, _RANGE_DELETION = 0, 1, 15


class Row(NamedTuple):
    """`value` is None for a deletion. For a range delete it is the end of the range."""

    key: bytes
    sequence: int
    value: bytes | None

    @property
    def range(self) -> Range:
        return self.key, self.value or b""


class TableReader:
    """The table at `path`, which had `size_bytes` when it was written. It may be missing. No file stays open."""

    def __init__(self, path: Path, size_bytes: int) -> None:
        self._path = path
        self._salt = 0
        self._meta: dict[bytes, bytes] = {}
        self._properties: dict[bytes, bytes] = {}
        tail_offset = max(0, size_bytes - _WINDOWS_BYTES[0])
        properties_offset = tail_offset + max(0, self._read(tail_offset, _WINDOWS_BYTES[0]).rfind(_FIRST_PROPERTY))
        for salt, meta in self._footers(size_bytes - _FOOTER.size):
            self._salt = salt
            with suppress(*_INVALID):
                if properties_offset > tail_offset:
                    handle = self._delimit(properties_offset)
                    self._properties = dict(_entries(self._block(handle)))
                    meta = self._delimit(handle.end)
            with suppress(*_INVALID):
                self._meta = dict(_entries(self._block(meta))) if meta else {}
            if self._meta or self._properties:
                return
        self._salt = next(self._confirmed_salts(), 0)

    def range_deletes(self) -> list[Row] | None:
        """Return None if they can't be read."""
        with suppress(*_INVALID):
            if handle := self._meta.get(b"rocksdb.range_del"):
                return _rows(self._block(_handle(Fields(handle))))
            if self._meta or self._property(b"num.range-deletions") == 0:
                return []
        return None

    def blocks(self) -> Iterator[list[Row] | None]:
        """Yield the newest version of each key, block by block, and None wherever blocks may be lost.

        A key whose newest version may be lost is left out. The table's range deletes are not applied.
        """
        previous = None
        for handle, last_key in self._handles():
            rows = None
            with suppress(*_INVALID):
                rows = self.rows(handle) if handle else None
            if rows is None:
                previous = last_key
                yield None
                continue
            newest = [next(versions) for key, versions in groupby(rows, lambda row: row.key) if key != previous]
            previous = rows[-1].key
            if newest:
                yield newest

    @property
    def data_bytes(self) -> int:
        """The stored size of all data blocks. This, `index` and `rows` raise one of `_INVALID` at any damage."""
        return Fields(self._properties[b"rocksdb.data.size"]).number()

    def index(self, verifies: bool = True) -> BlockIndex:
        """Without the properties, trailers are assumed. If there are none, `last_key` is merely too small."""
        block = self._block(_handle(Fields(self._meta[b"rocksdb.index"])), verifies)
        return BlockIndex(block, not self._property(b"index.key.is.user.key"))

    def rows(self, handle: Handle) -> list[Row]:
        return _rows(self._block(handle))

    def _handles(self) -> Iterator[tuple[Handle | None, bytes | None]]:
        """Yield each data block with its key in the index. Without the index, the first damaged block is the last."""
        with suppress(*_INVALID):
            index = self.index()
            yield from ((index.handle(number), index.last_key(number)) for number in range(len(index)))
            return
        offset, end = 0, self._property(b"data.size")
        try:
            while offset != end:
                handle = self._delimit(offset)
                yield handle, None
                offset = handle.end
        except ValueError:
            yield None, None

    def _property(self, name: bytes) -> int | None:
        value = self._properties.get(b"rocksdb." + name)
        return None if value is None else Fields(value).number()

    def _footers(self, offset: int) -> Iterator[tuple[int, Handle | None]]:
        """Yield candidates for the salt and the metaindex: the footer's, then the salt that fits the first block."""
        with suppress(struct.error):
            salt, size = _FOOTER.unpack(self._read(offset, _FOOTER.size))
            yield salt, Handle(offset - _TRAILER.size - size, size)
        for _, salt in self._candidates(0):
            yield salt, None

    def _confirmed_salts(self) -> Iterator[int]:
        """Any bytes fit some salt, so a second block has to confirm it."""
        for first, salt in self._candidates(0):
            if any(salt == other for _, other in self._candidates(first.end)):
                yield salt

    def _delimit(self, offset: int) -> Handle:
        for handle, salt in self._candidates(offset):
            if salt == self._salt:
                return handle
        raise ValueError("no valid block")

    def _candidates(self, offset: int) -> Iterator[tuple[Handle, int]]:
        """Yield the extent of the block at `offset`, if it can be parsed, and the salt that its checksum implies."""
        for window_bytes in _WINDOWS_BYTES:
            fields = Fields(self._read(offset, window_bytes))
            with suppress(*_INVALID):
                # A plain block begins with a zero, and a compressed one with its size.
                (unsnappy if fields.data[0] else _skip_block)(fields)
                handle = Handle(offset, fields.position)
                yield handle, _salt_of(fields.data, handle)
                return
            if len(fields.data) < window_bytes:
                return

    def _block(self, handle: Handle, verifies: bool = True) -> bytes:
        data = self._read(handle.offset, handle.size + _TRAILER.size)
        if verifies and _salt_of(data, handle) != self._salt:
            raise ValueError("checksum mismatch")
        return unsnappy(Fields(data)) if data[handle.size] else data[: handle.size]

    def _read(self, offset: int, size: int) -> bytes:
        if offset < 0:
            return b""
        try:
            with self._path.open("rb", buffering=0) as file:
                file.seek(offset)
                return file.read(size)
        except OSError as error:
            if error.errno not in UNREADABLE:
                raise
            return b""


def _salt_of(data: bytes, handle: Handle) -> int:
    if handle.size < _BLOCK_BYTES_MIN:
        raise ValueError("block too short")
    compression, stored = _TRAILER.unpack_from(data, handle.size)
    checksum = xxh3_64_intdigest(data[: handle.size]) ^ compression * 0x6B9083D9
    return int((stored - checksum) ^ (handle.offset + (handle.offset >> 32))) & _M32


def _handle(fields: Fields) -> Handle:
    return Handle(fields.number(), fields.number())


def _skip_block(fields: Fields) -> None:
    """Advance past a plain block: its entries, their restart offsets, and the number of those."""
    for _ in _entries_in(fields):
        pass
    fields.take(len(_RESTART))
    count = 1
    while (number := int.from_bytes(fields.take(len(_RESTART)), "little")) != count:
        if not count < number < fields.position:
            raise ValueError("invalid restart offset")
        count += 1


def _entries(block: bytes) -> Iterator[tuple[bytes, bytes]]:
    return _entries_in(Fields(block))


def _entries_in(fields: Fields) -> Iterator[tuple[bytes, bytes]]:
    key = b""
    while not fields.data.startswith(_RESTART, fields.position):
        shared, unshared, size = fields.number(), fields.number(), fields.number()
        key = key[:shared] + fields.take(unshared)
        yield key, fields.take(size)


def _rows(block: bytes) -> list[Row]:
    rows, fields = [], Fields(block)
    for encoded, value in _entries_in(fields):
        key, sequence, kind = InternalKey.decode(encoded)
        if kind not in (_DELETION, _VALUE, _RANGE_DELETION):
            raise ValueError("unknown type of row")
        rows.append(Row(key, sequence, None if kind == _DELETION else value))
    if not rows or fields.position + len(_RESTART) * (int.from_bytes(block[-4:], "little") + 1) != len(block):
        raise ValueError("not a block of rows")
    return rows
