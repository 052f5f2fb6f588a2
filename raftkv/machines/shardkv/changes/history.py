"""The recent changes of a group's keys, which watches read. They are kept in bounded memory, and never stored.

Changes can't be derived from the log, which holds requests, so they are recorded as entries are applied. The record of
a change has a *position*: the entry's index, and the number of earlier records of that entry. All replicas assign the
same positions, but may retain different ranges of them. No command may depend on the history.

    (position, shard, revision, kind, key, value or None, ttl_ms)     PUT, TTL, DELETE, EXPIRE, COLLECTION
    (position, shard, config_num, LEFT, b"", None, gid)               the shard was frozen for group `gid`
    (position, shard, config_num, ARRIVED, b"", None, 0)
    (position, shard, revision, CLEARED, prefix, spared, 0)           keys were deleted without being enumerated
    (position, shard, 0, DISCARDED or RESTORED, b"", None, 0)

Every write pays for the history, and most are never watched. So recording allocates nothing for a plain put, and each
entry's records are packed while they are still in the CPU's cache. They become tuples only when they are read.

A large value is stored separately, with its length in the record. Large values are evicted first, so they don't
shorten the history of other keys.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable
from typing import Any, Final

import msgpack
from msgspec.msgpack import Encoder

from raftkv.protocol.limits import WATCH_HISTORY_BYTES_DEFAULT
from raftkv.protocol.replies.watches import DELETE, PUT

LEFT: Final = 16
ARRIVED: Final = 17
CLEARED: Final = 18
DISCARDED: Final = 19
RESTORED: Final = 20
"""The kinds of markers. Those of changes, in `protocol/replies/watches.py`, are below LEFT."""

ENTRY_POSITIONS: Final = 1 << 20
UNKNOWN: Final = -1
CHUNK_RECORDS_MAX: Final = 256
CHUNK_BYTES_MAX: Final = 64 * 1024
CHUNKS_MIN: Final = 4
"""A small history has smaller chunks. Otherwise, evicting one would evict the newest records, too."""
RECORD_BYTES: Final = 32
"""The packed size of a record without its key and value, roughly."""
LARGE_BYTES_MIN: Final = 8 * 1024
UNPACKED_CHUNKS_MAX: Final = 32
"""How many chunks are cached unpacked, in about 3 MiB. Watchers that fall behind together read the same ones."""

Record = Any
"""One of the tuples above. With a precise type, compiled code would copy a record on each access."""

# The fields of a record
POSITION: Final = 0
SHARD: Final = 1
REVISION: Final = 2
KIND: Final = 3
KEY: Final = 4
VALUE: Final = 5
TTL_OR_GID: Final = 6


def position_after(index: int) -> int:
    """Return the position that follows all records of the entries up to `index`."""
    return (index + 1) * ENTRY_POSITIONS


class History:
    """All records from position `floor` on.

    After `clear`, `floor` is UNKNOWN until the runtime sets it. `moves` has the position of each retained ARRIVED,
    LEFT and DISCARDED marker, by (kind, shard, number of the configuration that brought the shard here).
    """

    def __init__(self) -> None:
        self.bytes_max = WATCH_HISTORY_BYTES_DEFAULT
        self.decode_row: Callable[[bytes], tuple[bytes, int]] | None = None
        """Returns the value and the version in a row of `add_row`."""
        self._pack = Encoder().encode  # the same bytes as msgpack's, and faster
        self._entry = 0
        self._next = 0
        self.clear()

    def clear(self) -> None:
        self.floor = UNKNOWN
        self.size_bytes = 0
        self.moves: dict[tuple[int, int, int], int] = {}
        self.recent = 0
        """The records from this position on are in the last two chunks, and so are cheap to read."""
        self._run: list[Any] = []
        """Consecutive records that aren't packed yet: the first position, then a tuple or three items for each.

        Consecutive deletions at one revision may share a tuple: (shard, revision, keys)."""
        self._chunks: list[bytes] = []
        """Each is a sequence of packed runs."""
        self._chunk_ends: list[int] = []
        """The position of the last record of each chunk."""
        self._unpacked: dict[int, list[Record]] = {}
        self._large: dict[int, bytes] = {}
        self._large_bytes = 0
        self._open_chunk()

    def _open_chunk(self) -> None:
        self._open: list[bytes] = []
        self._open_count = 0
        self._open_bytes = 0
        self._open_records: list[Record] = []
        self._runs_read = 0
        """How many runs of `_open` are in `_open_records`."""

    # ---- recording

    def begin_entry(self, index: int) -> None:
        self.pack_run()
        self._entry = self._next = index * ENTRY_POSITIONS

    def pack_run(self) -> None:
        if self._run:
            self._open.append(self._pack(self._run))
            self._run.clear()

    def add_row(self, shard: int, key: bytes, row: bytes) -> None:
        """Record a put without an expiry. Its value must be smaller than LARGE_BYTES_MIN."""
        run = self._run
        if not run:
            run.append(self._next)
        run.append(shard)
        run.append(key)
        run.append(row)
        self._added(len(key) + len(row))

    def add(self, shard: int, revision: int, kind: int, key: bytes, value: bytes | None, number: int) -> None:
        size_bytes = 0 if value is None else len(value)
        kept: Any = value
        if value is not None and size_bytes >= LARGE_BYTES_MIN and kind < LEFT:
            self._large[self._next] = value
            self._large_bytes += size_bytes
            self.size_bytes += size_bytes
            kept, size_bytes = size_bytes, 0
            self._evict()
        if not self._run:
            self._run.append(self._next)
        self._run.append((shard, revision, kind, key, kept, number))
        self._added(len(key) + size_bytes)

    def add_deletions(self, shard: int, revision: int, keys: list[bytes]) -> None:
        at = 0
        while at < len(keys):
            start, size_bytes = at, 0
            while at < len(keys) and not self._is_full(at - start, size_bytes):
                size_bytes += len(keys[at])
                at += 1
            if not self._run:
                self._run.append(self._next)
            self._run.append((shard, revision, keys[start:at]))
            self._added(size_bytes, at - start)

    def _is_full(self, count: int, size_bytes: int) -> bool:
        """Whether the open chunk is full after `count` further records of this total size."""
        size_bytes += self._open_bytes + count * RECORD_BYTES
        is_large = size_bytes >= CHUNK_BYTES_MAX or size_bytes * CHUNKS_MIN >= self.bytes_max
        return count > 0 and (is_large or self._open_count + count >= CHUNK_RECORDS_MAX)

    def _added(self, size_bytes: int, count: int = 1) -> None:
        is_full = self._is_full(count, size_bytes)
        self._next += count
        self._open_count += count
        self._open_bytes += count * RECORD_BYTES + size_bytes
        if is_full:
            self._close_chunk()

    def left(self, shard: int, arrived_by: int, config_num: int, gid: int) -> None:
        self.moves[LEFT, shard, arrived_by] = self._next
        self.add(shard, config_num, LEFT, b"", None, gid)

    def arrived(self, shard: int, config_num: int) -> None:
        self.moves[ARRIVED, shard, config_num] = self._next
        self.add(shard, config_num, ARRIVED, b"", None, 0)

    def discarded(self, shard: int, arrived_by: int) -> None:
        self.moves[DISCARDED, shard, arrived_by] = self._next
        self.add(shard, 0, DISCARDED, b"", None, 0)

    def _close_chunk(self) -> None:
        if self._next - self._entry > ENTRY_POSITIONS - CHUNK_RECORDS_MAX:  # positions would run into the next entry's
            self.clear()
            self.floor, self._next = self._entry + ENTRY_POSITIONS, self._entry
            return
        self.pack_run()
        self.recent = self._chunk_ends[-1] + 1 if self._chunks else 0
        self._open.append(b"")  # so that a single run is copied, too: the encoder leaves spare room in its result
        self._chunks.append(b"".join(self._open))
        self._chunk_ends.append(self._next - 1)
        self.size_bytes += len(self._chunks[-1])
        self._open_chunk()
        self._evict()

    def _evict(self) -> None:
        while self.size_bytes > self.bytes_max:
            if self._large_bytes > self.bytes_max // 2 or not self._chunks:
                self._evict_large(next(iter(self._large)))
                continue
            self.size_bytes -= len(self._chunks.pop(0))
            self.floor = max(self.floor, self._chunk_ends.pop(0) + 1)
            while self._large and next(iter(self._large)) < self.floor:
                self._evict_large(next(iter(self._large)))
            while self.moves and next(iter(self.moves.values())) < self.floor:
                del self.moves[next(iter(self.moves))]

    def _evict_large(self, position: int) -> None:
        size_bytes = len(self._large.pop(position))
        self._large_bytes -= size_bytes
        self.size_bytes -= size_bytes

    # ---- reading

    @property
    def end(self) -> int:
        """A position that is above all records so far, and not above any later one."""
        return max(self._next, self.floor)

    def since(self, position: int) -> list[Record]:
        """Return the next records from `position` on, at most a chunk of them. An empty list means the end."""
        if self._chunks and position <= self._chunk_ends[-1]:
            records = self._unpack(bisect_left(self._chunk_ends, position))
        else:
            records = self._open_records
            self.pack_run()
            while self._runs_read < len(self._open):
                self._expand(msgpack.unpackb(self._open[self._runs_read], use_list=False), records)
                self._runs_read += 1
        if not records or records[-1][POSITION] < position:
            return []
        return records[bisect_left(records, (position,)) :]

    def _unpack(self, number: int) -> list[Record]:
        end = self._chunk_ends[number]
        if end not in self._unpacked:
            if len(self._unpacked) >= UNPACKED_CHUNKS_MAX:
                del self._unpacked[next(iter(self._unpacked))]
            self._unpacked[end] = []
            runs = msgpack.Unpacker(use_list=False, read_size=len(self._chunks[number]))
            runs.feed(self._chunks[number])
            for run in runs:
                self._expand(run, self._unpacked[end])
        return self._unpacked[end]

    def _expand(self, run: Any, records: list[Record]) -> None:
        position: int = run[POSITION]
        at = 1
        while at < len(run):
            if type(run[at]) is tuple and len(run[at]) == 3:
                shard, revision, keys = run[at]
                records += [(position + n, shard, revision, DELETE, key, None, 0) for n, key in enumerate(keys)]
                at += 1
                position += len(keys) - 1
            elif type(run[at]) is tuple:
                records.append((position, *run[at]))
                at += 1
            else:
                assert self.decode_row is not None
                value, revision = self.decode_row(run[at + 2])
                records.append((position, run[at], revision, PUT, run[at + 1], value, 0))
                at += 3
            position += 1

    def large_value(self, position: int) -> bytes | None:
        """Return the value of a record that has only its length; None if the value was evicted."""
        return self._large.get(position)
