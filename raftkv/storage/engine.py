"""The storage engine interface, and `Overlay`, which lets the commands of one entry see each other's writes.

An engine is an ordered map from bytes to bytes. Each write is atomic, but only `flush` makes writes durable. A crash
preserves some prefix of the writes since the last flush, and the Raft log has the rest. No engine waits for the disk in
`write`. A `get` or `scan` does if its rows aren't cached, which `fetch` can avoid.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple, Protocol

from raftkv.storage.disk_waits import DiskWaits
from raftkv.storage.errors import WriteStall
from raftkv.storage.inspection import Inspector

Changes = dict[bytes, bytes | None]
"""The new value of each changed key; None stands for a deletion."""
Range = tuple[bytes, bytes]
"""The keys from the first one up to, but without, the second one: [start, end)."""
Fetched = Callable[[list[int]], None]
"""Gets the size of each row that was fetched; 0 if it is absent or unreadable."""

HEAD_BYTES: Final = 17
"""The size of the longest header of a value row."""
TABLE_SUFFIX = ".sst"
"""An engine's directory with such a file holds data, even if the engine can't be opened."""
STALL_PAUSE_S = 0.002
"""The first pause before a write that an engine has refused is tried again. Each further pause is twice as long."""
STALL_PAUSE_S_MAX = 0.05


class Waste(NamedTuple):
    """The `ranges` that are worth compacting now. Others wait for `needed_bytes` of free space, unless that is 0."""

    ranges: list[Range]
    needed_bytes: int


class Reach(NamedTuple):
    """A scan that ends at `stop`, or None for its whole range, costs about as much as skipping `skips` deleted rows."""

    stop: bytes | None
    skips: int


UNOBSTRUCTED: Final = Reach(None, 0)


UNLIMITED: Final = 1 << 60


class ScanHint(NamedTuple):
    """A scan of `ranges`, one after another, that ends after `rows_max` rows or `bytes_max` bytes."""

    ranges: list[Range]
    rows_max: int
    bytes_max: int = UNLIMITED
    is_reverse: bool = False


class Run(NamedTuple):
    """Deleted rows with no other row between them, so that one range delete can replace their tombstones."""

    keys: list[bytes]
    size_bytes: int

    @property
    def bounds(self) -> Range:
        return self.keys[0], self.keys[-1] + b"\0"


class Hints:
    """What is known about a write's changes. An engine may use it to save tombstones, or ignore it."""

    __slots__ = ("inserted", "runs")

    def __init__(self) -> None:
        self.runs: list[Run] = []
        self.inserted: list[bytes] = []
        """Keys that had no row before the write."""


NO_HINTS: Final = Hints()


class RowSource(Protocol):
    """The reads of an engine, or of a state that it has pinned."""

    def get(self, key: bytes) -> bytes | None:
        """Return the value, or None if there is none. Raises EngineFailed if it can't be read."""
        ...

    def scan(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Return the pairs with keys in [start, end), ascending. Writes after the call don't change them.

        The iterator raises EngineFailed when it comes to a pair that can't be read.
        """
        ...

    def scan_back(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Like `scan`, but descending. The iterator must not be used after a write."""
        ...

    def reach(self, start: bytes, end: bytes, skips_max: int, is_reverse: bool = False) -> Reach:
        """Estimate where a scan of [start, end) has skipped `skips_max` deleted rows. That is above `start`.

        The result differs between replicas, so applying a command must never depend on it.
        """
        ...


class Pin(RowSource, Protocol):
    """A frozen view of an engine's rows. It retains memory and disk space until it or its engine is closed."""

    @property
    def is_closed(self) -> bool: ...

    def close(self) -> None: ...


class StorageEngine(RowSource, Protocol):
    waits: DiskWaits
    largest_row_bytes: int
    """The largest row that the engine knows of. It may have larger ones from before it was opened."""
    sorted_runs: int
    """In how many tables a scan had to seek at the last fetch."""

    def touch(self, key: bytes, need: int, is_quick: bool = False) -> int:
        """Without I/O, keep in the cache what a read `need`s of a row. Return about its size, or MISS.

        With `is_quick`, a row may count as a miss although it is cached.
        """
        ...

    def fetch(self, keys: list[bytes], scans: Sequence[ScanHint], done: Fetched) -> None:
        """Read rows and scans into the caches in the background, and then call `done`, also after an error."""
        ...

    def head(self, key: bytes) -> bytes | None:
        """Like `get`, but the result may end after HEAD_BYTES. This is fast for a large row that was read recently."""
        ...

    def skip(
        self, rows: Iterator[tuple[bytes, bytes]], start: bytes, end: bytes
    ) -> tuple[tuple[bytes, bytes] | None, Iterator[tuple[bytes, bytes]]]:
        """Continue a `scan` at `start`, which is faster than a new one. Return its next pair, and the rest.

        `rows` must have yielded a pair below `start`, and no write may have followed. The result ends between `end`
        and the end of the scan.
        """
        ...

    def pin(self) -> Pin:
        """Return the current rows, which later writes don't change. Raises the errors of `write`."""
        ...

    @property
    def pinned_bytes(self) -> int:
        """About how much memory is occupied only because of pins."""
        ...

    def write(
        self, changes: Mapping[bytes, bytes | None], range_deletes: Sequence[Range] = (), hints: Hints = NO_HINTS
    ) -> None:
        """Delete the ranges, and then write the changes, all of it atomically.

        Raises EngineFailed, or WriteStall if the engine is behind with its work; then nothing was written.
        """
        ...

    def take_pause_s(self) -> float:
        """Return how long to pause for the writes since the last call, so that the engine needn't refuse later ones."""
        ...

    async def catch_up(self) -> None:
        """Wait until compactions that a flush found behind are done, and restore their usual settings."""
        ...

    def set_loading(self, is_loading: bool, compresses: bool = False) -> None:
        """Begin or end a bulk load, in which the engine may trade read speed for write speed. No data changes.

        Unless it `compresses`, a `reclaim` meanwhile leaves the rows that it rewrites uncompressed.
        The call takes effect at the next `flush`, and is forgotten when the engine is closed.
        """
        ...

    async def flush(self) -> None:
        """Make durable all that was written before the call. Raises EngineFailed."""
        ...

    async def checkpoint(self, directory: str, keys: Sequence[bytes] = ()) -> list[bytes | None]:
        """Copy the state durably into the new `directory`, which must not exist before.

        Return the values that `keys` have *in the copy*. Raises EngineFailed.
        """
        ...

    def tables(self) -> dict[str, int]:
        """Return the size of each table file that is in use, by its name."""
        ...

    @property
    def inspector(self) -> Inspector: ...

    @property
    def deleted_bytes(self) -> int:
        """About how many bytes of single pairs were read and then deleted, and `take_waste` has yet to deal with."""
        ...

    @property
    def deletions(self) -> int:
        """How many single keys this engine has deleted since it was opened; 0 if deletions cause it no later work."""
        ...

    def take_waste(self, free_bytes: int, dead: Sequence[Range] = ()) -> Waste:
        """Return the ranges that are worth a `flush` and a `reclaim`, and whose compaction fits into `free_bytes`.

        They are the ones in which such pairs take much disk space, and those of `dead`, which were deleted as a whole.
        """
        ...

    async def reclaim(self, ranges: Sequence[Range]) -> None:
        """Free the disk space of the pairs that were deleted in the ranges and flushed. No data changes.

        This promises nothing: `close` may end it early, and pairs that a scan still needs stay.
        """
        ...

    def close(self) -> None:
        """Close the engine; this may block. Scans that are still open keep the files open."""
        ...

    async def abandon(self) -> None:
        """Close an engine that another one has replaced, without blocking the loop."""
        ...

    async def estimate_sizes(self, ranges: Sequence[Range], key_offset: int = 0) -> list[int]:
        """Return about how many bytes a scan of each range would yield, without the first `key_offset` of each key.

        This may flush the engine, and must end or be cancelled before `close`. Raises EngineFailed or CheckFailed.
        """
        ...


class EngineFactory(Protocol):
    def __call__(self, directory: str) -> StorageEngine:
        """Open the engine in `directory`, or make a new one there. Raises EngineUnreadable."""
        ...


async def write_through_stalls(
    engine: StorageEngine,
    changes: Mapping[bytes, bytes | None],
    range_deletes: Sequence[Range] = (),
    *,
    timeout_s: float = 5.0,
) -> None:
    """Write to the engine, and try again as long as it refuses with WriteStall. Raise that after `timeout_s`.

    The loop goes on between two attempts, so only the caller has to wait.
    """
    deadline_s = asyncio.get_running_loop().time() + timeout_s
    pause_s = STALL_PAUSE_S
    while True:
        try:
            return engine.write(changes, range_deletes)
        except WriteStall:
            if asyncio.get_running_loop().time() + pause_s > deadline_s:
                raise
        await asyncio.sleep(pause_s)
        pause_s = min(2 * pause_s, STALL_PAUSE_S_MAX)


class Overlay:
    """The engine as a command of a log entry sees it: with the effects of the entry's earlier commands.

    After the last command `changes` and `range_deletes` go to `StorageEngine.write`. That deletes the ranges first, so
    `delete_range` also drops the changes that it finds in its range.
    """

    __slots__ = ("_engine", "changes", "hints", "range_deletes")

    def __init__(self, engine: StorageEngine) -> None:
        self._engine = engine
        self.changes: Changes = {}
        self.range_deletes: list[Range] = []
        self.hints = Hints()

    def get(self, key: bytes) -> bytes | None:
        if key in self.changes:
            return self.changes[key]
        if self.range_deletes and self._is_deleted(key):
            return None
        return self._engine.get(key)

    def head(self, key: bytes) -> bytes | None:
        """See `StorageEngine.head`."""
        return self.get(key) if key in self.changes or self.range_deletes else self._engine.head(key)

    def put(self, key: bytes, value: bytes) -> None:
        self.changes[key] = value

    def insert(self, key: bytes, value: bytes) -> None:
        """Like `put`, for a key that has no row, and that will probably be deleted soon."""
        if key not in self.changes:
            self.hints.inserted.append(key)
        self.put(key, value)

    def delete(self, key: bytes) -> None:
        self.changes[key] = None

    def delete_range(self, start: bytes, end: bytes) -> None:
        """Delete all keys in [start, end). Keys that are put there later stay."""
        if start >= end:
            return
        for key in [key for key in self.changes if start <= key < end]:
            del self.changes[key]
        self.range_deletes.append((start, end))

    def scan(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Return the pairs with keys in [start, end), ascending. Changes after the call don't affect them."""
        below = self._engine.scan(start, end)
        return merged(below, changes_in(self.changes, start, end), tuple(self.range_deletes))

    def scan_back(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Like `scan`, but descending."""
        below = ((key, value) for key, value in self._engine.scan_back(start, end) if not self._is_deleted(key))
        return merged_back(below, changes_in(self.changes, start, end))

    def _is_deleted(self, key: bytes) -> bool:
        return any(start <= key < end for start, end in self.range_deletes)


def changes_in(changes: Mapping[bytes, bytes | None], start: bytes, end: bytes) -> list[tuple[bytes, bytes | None]]:
    """Return the changes whose keys are in [start, end), ascending by key."""
    return sorted([(key, changes[key]) for key in changes if start <= key < end])


def merged(
    below: Iterator[tuple[bytes, bytes]],
    changed: list[tuple[bytes, bytes | None]],
    range_deletes: tuple[Range, ...] = (),
) -> Iterator[tuple[bytes, bytes]]:
    """Return the pairs that result when `range_deletes`, and after them `changed`, are applied to those of `below`.

    Both `below` and `changed` must be in ascending order of their keys.
    """
    return _merged(below, changed, range_deletes) if changed or range_deletes else below


_KEY: Final = 0
"""The position of the key in a change."""


def _merged(
    below: Iterator[tuple[bytes, bytes]],
    changed: list[tuple[bytes, bytes | None]],
    range_deletes: tuple[Range, ...],
) -> Iterator[tuple[bytes, bytes]]:
    position = 0
    for key, value in below:
        while position < len(changed) and changed[position][_KEY] < key:
            new_key, new_value = changed[position]
            position += 1
            if new_value is not None:
                yield new_key, new_value
        if position < len(changed) and changed[position][_KEY] == key:
            continue  # it comes from `changed`, next turn or after the loop
        if any(start <= key < end for start, end in range_deletes):
            continue
        yield key, value
    for new_key, new_value in changed[position:]:
        if new_value is not None:
            yield new_key, new_value


def merged_back(
    below: Iterator[tuple[bytes, bytes]], changed: list[tuple[bytes, bytes | None]]
) -> Iterator[tuple[bytes, bytes]]:
    """Like `merged`, but `below` and the result descend."""
    written = [(key, value) for key, value in changed if value is not None]
    replaced = {key for key, _ in changed}
    for key, value in below:
        while written and written[-1][_KEY] > key:
            yield written.pop()
        if key not in replaced:
            yield key, value
    yield from reversed(written)
