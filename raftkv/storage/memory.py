"""The in-memory storage engine, for the simulator and tests.

A file in the engine's directory holds the state as of the last flush, and the engine restarts from it after a crash.
RocksDB may also keep later writes, because it flushes automatically. `MemoryBacking` imitates this: it outlives the
simulated process, and restores a *random* prefix of the writes since the last flush.

The simulator can give the state a *bad block*. As in a RocksDB table, it goes unnoticed when the engine is opened,
flushed or copied. Only a check, or a read of its key range, finds it.
"""

from __future__ import annotations

import asyncio
import random
import zlib
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

import msgpack
from sortedcontainers import SortedDict

from raftkv.storage.disk import Disk, join
from raftkv.storage.disk_waits import DiskWaits
from raftkv.storage.engine import HEAD_BYTES, NO_HINTS, UNOBSTRUCTED, Fetched, Hints, Pin, Range, Reach, ScanHint, Waste
from raftkv.storage.errors import EngineFailed, EngineUnreadable
from raftkv.storage.inspection import STATE_ROWS, Damage, Inspector, OnRead, Section, sections_of
from raftkv.storage.read_plan import VALUE

STATE_FILE = "STATE"
MAGIC = b"RKVMEM\x00\x01"
"""The bytes with which the file of the state begins. The last one is the format's version."""
BAD_BLOCK = "Corruption: block checksum mismatch"

Write = tuple[int, dict[bytes, bytes | None], tuple[Range, ...]]
"""A write to the engine: (number, changes, range deletes). Numbers begin at 1 and go on after a restart."""


class StateFile(NamedTuple):
    """The decoded state file. `number` is that of the last write that it contains."""

    number: int
    rows: SortedDict
    bad_block: Range | None


class MemoryBacking:
    """Decides which writes survive the simulated crash of a machine, as they may with RocksDB.

    It keeps those that the engines haven't flushed, by directory. `rng` picks how many of them, from the first on, the
    next engine in the directory gets back.
    """

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        self.unflushed: dict[str, list[Write]] = {}


class MemoryPin:
    """A `Pin` of a `MemoryEngine`: a copy of its rows."""

    def __init__(self, engine: MemoryEngine, rows: SortedDict) -> None:
        self._engine = engine
        self._rows = rows
        self._is_closed = False

    def get(self, key: bytes) -> bytes | None:
        value: bytes | None = self._rows.get(key)
        return value

    def scan(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        return iter(_between(self._rows, start, end))

    def scan_back(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        return reversed(_between(self._rows, start, end))

    def reach(self, start: bytes, end: bytes, skips_max: int, is_reverse: bool = False) -> Reach:
        return UNOBSTRUCTED

    @property
    def is_closed(self) -> bool:
        return self._is_closed or self._engine._closed

    def close(self) -> None:
        self._is_closed = True


def _between(rows: SortedDict, start: bytes, end: bytes) -> list[tuple[bytes, bytes]]:
    return [(key, rows[key]) for key in rows.irange(start, end, inclusive=(True, False))]


class MemoryEngine:
    """A `StorageEngine` in memory."""

    def __init__(self, disk: Disk, directory: str, backing: MemoryBacking | None = None) -> None:
        self._disk = disk
        self._directory = directory
        self._path = join(directory, STATE_FILE)
        self._state: SortedDict = SortedDict()
        self._number = 0
        """The number of the last write that the state contains."""
        self._unflushed: list[Write] = []
        self._flushing = asyncio.Lock()
        self._closed = False
        self.bad_block: Range | None = None
        self.waits = DiskWaits()
        self.largest_row_bytes = 0
        self.sorted_runs = 1
        try:
            disk.make_directory(directory)
            if disk.exists(self._path):
                self._number, self._state, self.bad_block = _decode(self._path, disk.read(self._path))
        except OSError as error:
            raise EngineUnreadable(directory, error.strerror or str(error)) from error
        if backing is not None:
            # A flush may have reached the disk without the dead process having heard of it.
            survivors = [w for w in backing.unflushed.pop(directory, []) if w[0] > self._number]
            kept = survivors[: backing.rng.randint(0, len(survivors))]
            for write in kept:
                self._apply(write)
            if kept:  # what came back once must not be lost by the next crash
                disk.write_durably(self._path, self._encoded())
            backing.unflushed[directory] = self._unflushed

    def get(self, key: bytes) -> bytes | None:
        if self.bad_block is not None:
            self._check_readable(key, key + b"\0")
        value: bytes | None = self._state.get(key)
        return value

    def head(self, key: bytes) -> bytes | None:
        value = self.get(key)
        return None if value is None else value[:HEAD_BYTES]

    def touch(self, key: bytes, need: int, is_quick: bool = False) -> int:
        return len(self._state.get(key, b""))

    def fetch(self, keys: list[bytes], scans: Sequence[ScanHint], done: Fetched) -> None:
        asyncio.get_running_loop().call_soon(done, [self.touch(key, VALUE) for key in keys])

    def scan(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        self._check_readable(start, end)
        return iter(_between(self._state, start, end))

    def skip(
        self, rows: Iterator[tuple[bytes, bytes]], start: bytes, end: bytes
    ) -> tuple[tuple[bytes, bytes] | None, Iterator[tuple[bytes, bytes]]]:
        rows = self.scan(start, end)
        return next(rows, None), rows

    def scan_back(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        self._check_readable(start, end)
        return reversed(_between(self._state, start, end))

    def reach(self, start: bytes, end: bytes, skips_max: int, is_reverse: bool = False) -> Reach:
        return UNOBSTRUCTED

    def pin(self) -> Pin:
        return MemoryPin(self, self._state.copy())

    @property
    def pinned_bytes(self) -> int:
        return 0

    def _check_readable(self, start: bytes, end: bytes) -> None:
        if self.bad_block is not None and start < self.bad_block[1] and self.bad_block[0] < end:
            raise EngineFailed(self._directory, BAD_BLOCK)

    def write(
        self, changes: Mapping[bytes, bytes | None], range_deletes: Sequence[Range] = (), hints: Hints = NO_HINTS
    ) -> None:
        assert range_deletes or not any(key in self._state for key in hints.inserted), "an inserted key has a row"
        assert not self._closed
        write = (self._number + 1, dict(changes), (*range_deletes, *[run.bounds for run in hints.runs]))
        self._unflushed.append(write)
        self._apply(write)

    def take_pause_s(self) -> float:
        return 0.0

    async def catch_up(self) -> None:
        """Do nothing, because there are no compactions."""

    def set_loading(self, is_loading: bool, compresses: bool = False) -> None:
        """Do nothing, because there are no compactions to defer."""

    async def flush(self) -> None:
        async with self._flushing:  # a later state is never replaced by an earlier one
            if not self._unflushed:
                return
            number = self._number
            try:
                await self._disk.run("write_durably", self._path, self._encoded())
            except OSError as error:
                raise EngineFailed(self._directory, error.strerror or str(error)) from error
            # By number, since there may be new writes: one that is missing here would be a hole in what a crash keeps.
            self._unflushed[:] = [write for write in self._unflushed if write[0] > number]

    async def checkpoint(self, directory: str, keys: Sequence[bytes] = ()) -> list[bytes | None]:
        encoded = self._encoded()
        values = [self.get(key) for key in keys]
        try:
            await self._disk.run("make_directory", directory)
            await self._disk.run("write_durably", join(directory, STATE_FILE), encoded)
        except OSError as error:
            raise EngineFailed(self._directory, error.strerror or str(error)) from error
        return values

    def tables(self) -> dict[str, int]:
        return {STATE_FILE: self._disk.size(self._path)} if self._disk.exists(self._path) else {}

    @property
    def inspector(self) -> Inspector:
        return MemoryInspector(self._disk)

    @property
    def deleted_bytes(self) -> int:
        return 0

    @property
    def deletions(self) -> int:
        return 0

    def take_waste(self, free_bytes: int, dead: Sequence[Range] = ()) -> Waste:
        return Waste(list(dead), 0)

    async def reclaim(self, ranges: Sequence[Range]) -> None:
        """Do nothing, because deleted pairs take no space."""

    def close(self) -> None:
        self._closed = True

    async def abandon(self) -> None:
        self.close()

    async def estimate_sizes(self, ranges: Sequence[Range], key_offset: int = 0) -> list[int]:
        state = self._state
        return [
            sum(len(key) - key_offset + len(state[key]) for key in state.irange(start, end, inclusive=(True, False)))
            for start, end in ranges
        ]

    def _apply(self, write: Write) -> None:
        self._number, changes, range_deletes = write
        state = self._state
        for start, end in range_deletes:
            for key in list(state.irange(start, end, inclusive=(True, False))):
                del state[key]
        for key, value in changes.items():
            if value is None:
                state.pop(key, None)
            else:
                state[key] = value

    def _encoded(self) -> bytes:
        return _encode(StateFile(self._number, self._state, self.bad_block))


class MemoryInspector:
    """The `Inspector` for `MemoryEngine`, whose only table is its state file."""

    def __init__(self, disk: Disk) -> None:
        self._disk = disk

    def is_table(self, name: str) -> bool:
        return name == STATE_FILE

    async def check_tables(self, directory: str, names: Sequence[str], scratch: str) -> list[Damage]:
        path = join(directory, STATE_FILE)
        try:
            state = _decode(path, await self._disk.run("read", path))
        except EngineUnreadable as error:
            return [Damage(STATE_FILE, error.reason)]
        except FileNotFoundError:
            return [Damage(STATE_FILE, "the file is missing")]
        return [] if state.bad_block is None else [Damage(STATE_FILE, BAD_BLOCK)]

    async def listed_tables(self, directory: str) -> set[str] | Damage:
        return {STATE_FILE}

    async def digest(self, directory: str, prefix_bytes: Mapping[bytes, int], on_read: OnRead) -> list[Section]:
        return sections_of(MemoryEngine(self._disk, directory).scan(*STATE_ROWS), prefix_bytes, on_read)


def with_bad_block(data: bytes, bad_block: Range) -> bytes:
    """Return the state file `data` with a bad block. Raises EngineUnreadable."""
    state = _decode(STATE_FILE, data)
    return _encode(StateFile(state.number, state.rows, bad_block))


def _encode(state: StateFile) -> bytes:
    pairs = sorted(dict.items(state.rows))  # in C: SortedDict's own items() are made one by one in Python
    fields: list[object] = [state.number, pairs]
    if state.bad_block is not None:
        fields.extend(state.bad_block)
    body: bytes = msgpack.packb(fields)
    return MAGIC + zlib.crc32(body).to_bytes(4, "big") + body


def _decode(path: str, data: bytes) -> StateFile:
    body = data[len(MAGIC) + 4 :]
    if data[: len(MAGIC)] != MAGIC:
        raise EngineUnreadable(path, "not a state file of this version")
    if zlib.crc32(body) != int.from_bytes(data[len(MAGIC) : len(MAGIC) + 4], "big"):
        raise EngineUnreadable(path, "checksum mismatch")
    number, pairs, *bounds = msgpack.unpackb(body)
    return StateFile(number, SortedDict(dict(pairs)), (bounds[0], bounds[1]) if bounds else None)
