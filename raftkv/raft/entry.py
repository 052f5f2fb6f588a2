"""A log entry and its encoding.

The leader that creates an entry encodes it once. The same bytes are written to the leader's WAL, sent to every
follower, and written to their WALs. `Entry` therefore stores its encoded form; the data is a slice of it.

Encoding (big-endian): term u64, index u64, kind u8, timestamp_ms u64, then the data.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Final

ENTRY_HEADER: Final = struct.Struct(">QQBQ")
ENTRY_HEADER_BYTES: Final = ENTRY_HEADER.size
VIEW_BYTES_MIN: Final = 16 * 1024
"""For fewer bytes, a copy costs no more than a memoryview."""


class EntryKind(IntEnum):
    """The kind of data in a log entry."""

    COMMANDS = 0
    """A msgpack array of client commands, for the state machine."""
    NOOP = 1
    """The empty entry with which a leader starts its term (Raft §8)."""
    MEMBERSHIP = 2
    """An encoded `Membership`, which takes effect as soon as the entry is appended (Raft §6)."""
    TICK = 3
    """No data. Its timestamp advances group time while no commands arrive, for example so that locks expire."""
    CLUSTER_VERSION = 4
    """An encoded cluster version (`ClusterVersion`). Later entries may use its commands, limits and formats."""
    WRITE_BARRIER = 5
    """An encoded write barrier (`WriteBarrier`). While one is set, no entry changes the state machine."""


@dataclass(slots=True, eq=False)
class Entry:
    """One log entry. Immutable by convention, except for `memo`.

    `timestamp_ms` is the group time at which the leader created it. In `memo` the leader's runtime caches the decoded
    data until the entry is applied. The memo is neither encoded nor compared.
    """

    term: int
    index: int
    kind: int
    timestamp_ms: int
    encoded: bytes
    memo: object | None = field(default=None, repr=False)

    @classmethod
    def make(
        cls, term: int, index: int, kind: int, timestamp_ms: int, data: bytes, memo: object | None = None
    ) -> Entry:
        return cls(term, index, kind, timestamp_ms, ENTRY_HEADER.pack(term, index, kind, timestamp_ms) + data, memo)

    @classmethod
    def decode(cls, encoded: bytes) -> Entry:
        """Decode an entry. Raise ValueError if `encoded` is shorter than a header or names an unknown kind."""
        if len(encoded) < ENTRY_HEADER_BYTES:
            raise ValueError(f"entry of {len(encoded)} bytes is shorter than its header")
        term, index, kind, timestamp_ms = ENTRY_HEADER.unpack_from(encoded)
        if kind > EntryKind.WRITE_BARRIER:
            raise ValueError(f"entry {index} has unknown kind {kind}")
        return cls(term, index, kind, timestamp_ms, encoded)

    @property
    def data(self) -> bytes:
        return self.encoded[ENTRY_HEADER_BYTES:]

    @property
    def data_view(self) -> bytes | memoryview:
        """The data, without a copy if it is large."""
        if len(self.encoded) < VIEW_BYTES_MIN:
            return self.encoded[ENTRY_HEADER_BYTES:]
        return memoryview(self.encoded)[ENTRY_HEADER_BYTES:]

    @property
    def size_bytes(self) -> int:
        return len(self.encoded)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Entry) and self.encoded == other.encoded

    def __hash__(self) -> int:
        return hash(self.encoded)
