"""The interface for checking and hashing the files of an engine or its copy, without blocking the event loop."""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import groupby
from typing import NamedTuple, Protocol

import msgpack

STATE_ROWS = (b"\x01", b"\xff\xff")
"""The key range of the state machine's rows. The store's own rows, below it, may change during a write barrier."""
DIGEST_BYTES = 16
REPORT_BYTES = 4 << 20
_LENGTHS = struct.Struct(">II")

OnRead = Callable[[int], None]
"""Reports that so many more bytes have been read. It may raise an exception to cancel the operation."""


class Damage(NamedTuple):
    """A damaged or missing `file`, named relative to the directory that was checked."""

    file: str
    reason: str


class Section(NamedTuple):
    """The number and the hash of the rows whose keys begin with `prefix`."""

    prefix: bytes
    rows: int
    digest: bytes


def encode_sections(sections: Sequence[Section]) -> bytes:
    encoded: bytes = msgpack.packb(sections)
    return encoded


def decode_sections(encoded: bytes) -> list[Section]:
    return [Section(*fields) for fields in msgpack.unpackb(encoded)]


class Inspector(Protocol):
    """All methods raise CheckFailed if they can't reach a verdict."""

    def is_table(self, name: str) -> bool: ...

    async def check_tables(self, directory: str, names: Sequence[str], scratch: str) -> list[Damage]:
        """Read each table from the device, and verify its checksums. The caller removes the directory `scratch`."""
        ...

    async def listed_tables(self, directory: str) -> set[str] | Damage:
        """Verify the engine's metadata files, and return the tables that they list or have listed.

        A running engine logs the deletion of a table before `StorageEngine.tables` omits it.
        """
        ...

    async def digest(self, directory: str, prefix_bytes: Mapping[bytes, int], on_read: OnRead) -> list[Section]:
        """Return `sections_of` the STATE_ROWS of a copy."""
        ...


def sections_of(
    rows: Iterable[tuple[bytes, bytes]], prefix_bytes: Mapping[bytes, int], on_read: OnRead
) -> list[Section]:
    """Hash sorted rows by key prefix. `prefix_bytes` maps a key's first byte to its prefix's length, by default 1."""
    sections = []
    unreported_bytes = 0
    for prefix, members in groupby(rows, lambda row: row[0][: prefix_bytes.get(row[0][:1], 1)]):
        state, count = hashlib.sha256(), 0
        for key, value in members:
            data = _LENGTHS.pack(len(key), len(value)) + key + value
            state.update(data)
            count += 1
            unreported_bytes += len(data)
            if unreported_bytes >= REPORT_BYTES:
                on_read(unreported_bytes)
                unreported_bytes = 0
        sections.append(Section(prefix, count, state.digest()[:DIGEST_BYTES]))
    return sections
