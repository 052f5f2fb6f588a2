"""The RocksDB storage engine (rocksdict). RocksDB's own WAL is disabled, because the Raft log serves as the WAL.

The thread for each call depends on whether the call holds the GIL. Measured with rocksdict 0.3.29, `open`, `write`,
`get`, iterators and `checkpoint` hold it, while `flush(wait=True)`, `compact_range`, `close` and a `get` of a list of
keys release it. `flush` therefore runs in the engine's own thread. A checkpoint follows a flush in that thread, and
then holds the GIL for only a few milliseconds. `compact_range` has a separate thread, so that it never delays a
flush.

Also measured: tables entirely covered by a range delete are dropped unread (60 MB in 0.1 s), and `batch[key] = value`
costs a third of `batch.put(key, value)`.

Writing a row costs RocksDB about 1 µs, and consecutive log entries rewrite the same rows: sessions, counters, the
applied index. The engine therefore buffers recent changes and writes them as one batch. A crash loses this buffer, as
it loses RocksDB's memtables. The engine also caches recently read rows.

The engine must never write with sync (which holds the GIL during an fsync), use another column family (`flush` covers
only the default one), or block in `write` (`no_slowdown`: a write stall was measured to freeze every thread).
docs/decisions/0038-engine-assumptions.md lists what other modules assume about its files.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Collection, Generator, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from time import monotonic
from typing import Any, Final, NamedTuple, cast

import rocksdict
from rocksdict import AccessType, CompactOptions, Rdict, RdictIter, ReadOptions, WriteBatch

from raftkv.protocol.limits import SLICE_BYTES_MAX, SLICE_KEYS_MAX
from raftkv.protocol.runtime.long_work import note_work
from raftkv.storage.children import lower_priority, threads_named
from raftkv.storage.deleted_rows import ROW_BYTES_MIN, DeletedRows, Table, is_short, room_for_dead
from raftkv.storage.disk import Worker, settle
from raftkv.storage.disk_waits import DiskWaits
from raftkv.storage.engine import (
    HEAD_BYTES,
    NO_HINTS,
    STALL_PAUSE_S,
    TABLE_SUFFIX,
    Changes,
    Fetched,
    Hints,
    Pin,
    Range,
    Reach,
    Run,
    ScanHint,
    Waste,
    changes_in,
    merged,
    merged_back,
)
from raftkv.storage.errors import EngineFailed, EngineUnreadable, WriteStall
from raftkv.storage.fetches import Fetches
from raftkv.storage.inspection import Inspector
from raftkv.storage.read_plan import BLOCK, HEAD, MISS
from raftkv.storage.rocks.inspector import RocksInspector
from raftkv.storage.rocks.pins import RocksPin, seek_below, walk_down_to
from raftkv.storage.rocks.readers import Readers, Values
from raftkv.storage.rocks.sizes import SMALL_BYTES, SMALL_ROWS, sampled_sizes, small_size
from raftkv.storage.rocks.table import TableReader
from raftkv.storage.rocks.tombstones import SAMPLE_STRIDE, Tombstones
from raftkv.storage.rocks.writeback import Writeback

BLOOM_BITS_PER_KEY: Final = 10
TABLE_FORMAT_VERSION: Final = 6
CACHE_BYTES: Final = 64 << 20
WRITE_BUFFER_BYTES: Final = 2 << 20
"""The size of a memtable, RocksDB's buffer for new rows. A row costs twice as much if the processor's caches can't hold
the memtable."""
WRITE_BUFFERS_MERGED: Final = 16
"""How many memtables are written to one file. If each had a file of its own, compactions would have as many times more
to do. The price is that a scan begins in all of them, which takes 45 µs and not 5."""
WRITE_BUFFERS_MAX: Final = 2 * WRITE_BUFFERS_MERGED
WRITE_BUFFER_BLOOM_RATIO: Final = 0.02
"""The share of a memtable that its Bloom filter takes: 24 bits for a row of 150 bytes. Without filters a get would
search all memtables."""
LEVEL0_FILES_MAX: Final = 64
"""With more files at its level 0, RocksDB refuses writes (it would delay them without `no_slowdown`). Every flush makes
such a file, so the number is high."""
LOADING_FILES_MAX: Final = 40
"""During a bulk load, compactions wait for this many files at level 0. Every flushed file spans the whole key range,
because it has the applied row, so each compaction rewrites the whole next level. The distance to LEVEL0_FILES_MAX
leaves room for the writes that arrive during a compaction."""
TRIGGER_FILES: Final = 4
"""RocksDB compacts level 0 when it has this many files, or BASE_LEVEL_BYTES."""
BASE_LEVEL_BYTES: Final = 256 << 20
SCANNING_FILES: Final = 2
SCANNING_AFTER_RANGES: Final = 1_000
SCANNING_S: Final = 60.0
"""The trigger for this long after so many ranges were scanned from the disk. Each file costs each of them a read."""
BEHIND_FILES: Final = 32
"""The trigger while compactions are behind. RocksDB ranks level 0 by its files divided by the trigger. With the usual
one it would neglect the next level, which would grow to gigabytes that each compaction of level 0 rewrites."""
CATCH_UP_POLL_S: Final = 5.0
BYTES_PER_S_PER_FILE: Final = 512 << 10
"""Above LOADING_FILES_MAX, writes are slowed to this rate for each file that level 0 still has room for. A refusal
would last until the running compaction ends, which can take a minute."""
PACED_BYTES: Final = 256 << 10
"""Level 0 is counted after this many bytes. Each row counts as its value and PACED_ROW_BYTES."""
PACED_ROW_BYTES: Final = 50
DELETED_SHARE: Final = 0.25
"""RocksDB soon compacts a table in which a larger share of the rows are deletions, without waiting for later writes."""
COMPACTION_BYTES: Final = 1600 << 20
SHORT_COMPACTION_BYTES: Final = 128 << 20
"""How much one compaction may read: RocksDB's default, and while space is reclaimed on a disk that is short of it."""
NICENESS: Final = 5
"""On a busy machine, flushes and compactions get the processor after clients' requests. With 10, or with RocksDB's own
setting, compactions can't keep up with a bulk load."""
LOG_FILE_BYTES_MAX: Final = 1 << 20
MANIFEST_BYTES_MAX: Final = 1 << 20
"""RocksDB replaces a larger MANIFEST by one that lists only the live tables. A checkpoint replays the MANIFEST while it
holds the GIL, which takes 20 ms for this size, or 6,000 flushes."""
TABLE_ENTRY_BYTES: Final = 128
"""What a table takes in the MANIFEST, besides its first and last key."""
READ_ONLY_FILES_MAX: Final = 32
"""How many files a read-only engine, or a salvage's working copy, keeps open. A restore has one for each group."""
READ_AHEAD_BYTES: Final = 256 << 10
"""The size of a scan's reads in a read-only engine, whose scans are long."""
BACK_SKIPS_MAX: Final = 64
TIMED_STEPS: Final = 32
TIMED_STRIDE: Final = 7
"""Timing a cursor's step costs as much as the step. So a warm engine times only a sample of a long scan's steps."""
RUN_ROWS_MIN: Final = 128
"""A shorter `Run` keeps its tombstones. A scan skips a range delete as fast as 12 of them, but `reach` can't see it."""
RECENT_ROWS_MAX: Final = 256
"""How many changed rows this engine keeps before it gives them to RocksDB together, which takes about half a
millisecond."""
RECENT_BYTES_MAX: Final = 1 << 18
READ_BYTES_MAX: Final = 32 << 20
"""How much memory the rows take, at most, that this engine keeps as they were read. Then it begins anew."""
READ_ROW_BYTES_MAX: Final = 4096
"""Longer rows aren't kept: what is saved is the call of RocksDB, which costs about as much for every row."""
ROW_OVERHEAD_BYTES: Final = 200
"""What Python takes for a row that is kept, beside its bytes."""
ABSENT_KEYS_MAX: Final = 16_384
ABSENT_KEY_BYTES_MAX: Final = 256
SEEK_WORK_BYTES: Final = 64 << 10
"""A seek may read a block of every table."""
_PLAIN_INDEXES: Final = {"block_based_table_factory": "{enable_index_compression=false}"}
"""`readers.py` takes 45 ms to decompress the index of a full table. rocksdict has no setter for this option."""
_FEW_RANGE_DELETES: Final = {"memtable_max_range_deletions": "256"}
"""The first read after a range delete sorts all those of the memtable again, which takes 70 µs for this many."""
_TRIGGER: Final = "level0_file_num_compaction_trigger"
_COMPACTION_BYTES: Final = "max_compaction_bytes"
_AUTOMATIC: Final = {"disable_auto_compactions": "false", "compression": "kSnappyCompression"}
_COMPACTING: Final = {**_AUTOMATIC, _TRIGGER: str(TRIGGER_FILES)}
_SCANNING: Final = {**_AUTOMATIC, _TRIGGER: str(SCANNING_FILES)}
_CATCHING_UP: Final = {**_AUTOMATIC, _TRIGGER: str(BEHIND_FILES)}
_DEFERRING: Final = {"disable_auto_compactions": "true", "compression": "kNoCompression"}
_DEFERRING_COMPRESSED: Final = {"disable_auto_compactions": "true", "compression": "kSnappyCompression"}


class _LargeRow(NamedTuple):
    head: bytes
    size_bytes: int


class RocksEngine:
    """A `StorageEngine` on RocksDB."""

    def __init__(
        self,
        directory: str,
        *,
        cache_bytes: int = CACHE_BYTES,
        write_buffer_bytes: int = WRITE_BUFFER_BYTES,
        level0_files_max: int = LEVEL0_FILES_MAX,
        read_only: bool = False,
        compacts: bool = True,
    ) -> None:
        self._directory = directory
        self._is_read_only = read_only
        self._may_compact = compacts
        self._mode = _COMPACTING
        self._loading_mode = _DEFERRING
        self._is_loading = False
        self._recent: Changes = {}
        """The latest changes, which this engine keeps in memory and hasn't given to RocksDB yet."""
        self._recent_bytes = 0
        self._unstored: list[bytes] = []
        """Keys in `_recent` that RocksDB has no row for. If they are deleted by then, it needs no tombstone either."""
        self._read: dict[bytes, bytes] = {}
        """Rows that were read, as RocksDB has them now."""
        self._read_bytes = 0
        self._forgotten: dict[bytes, bytes] = {}
        """An earlier `_read`, which is freed as the new one grows. Freeing it at once would take 20 ms."""
        self._absent: set[bytes] = set()
        """Keys that had no row, since the last write to RocksDB. Creating a key may read it three times."""
        self._large: dict[bytes, _LargeRow] = {}
        """Like `_read`, for the rows that are too large for it. State machines read a pair before they delete it."""
        self._fetches = Fetches()
        self._deleted = DeletedRows()
        self._deletions = 0
        self._level0_files_max = level0_files_max
        self._unpaced_bytes = 0
        self._tombstones = Tombstones()
        self._pins: list[RocksPin] = []
        self._worker = Worker("rocksdb")
        self._cleaner = Worker("rocksdb-reclaim")
        self._inspector = RocksInspector()
        self._cleaning = False
        self._is_short = False
        self._closing = False
        write_options = rocksdict.WriteOptions()
        write_options.disable_wal = True  # type: ignore[method-assign,assignment] # a property, in fact
        write_options.no_slowdown = True
        try:
            options = _options(cache_bytes, write_buffer_bytes, level0_files_max)
            # If its file CURRENT is lost, RocksDB would begin a new database and delete the tables of the old one.
            options.create_if_missing(not _has_tables(directory))
            options.set_disable_auto_compactions(not compacts)
            if read_only or not compacts:
                options.set_max_open_files(READ_ONLY_FILES_MAX)
                options.set_table_cache_num_shard_bits(0)  # each of the default 64 shards would keep a file open
            self._db = (
                _open(directory, options, AccessType.read_only(False))
                if read_only
                else _open_for_writing(directory, options)
            )
            self._db.set_write_options(write_options)
            if compacts and not read_only:
                self._db.set_options(_PLAIN_INDEXES | _FEW_RANGE_DELETES)
        except Exception as error:  # rocksdict raises bare Exception
            raise EngineUnreadable(directory, _one_line(error)) from error
        self.waits = DiskWaits()
        self.largest_row_bytes: int = max(
            [READ_ROW_BYTES_MAX, *[file["size"] // max(1, file["num_entries"]) for file in self._db.live_files()]]
        )
        self.sorted_runs = 1
        self._fetched_ranges = 0
        self._scanning_until_s = 0.0
        self._readers = Readers(self._db, directory)
        self._writeback: Writeback | None = None
        if compacts and not read_only:
            with suppress(OSError):  # it is only a hint
                self._note_stored_runs()
            self._writeback = Writeback(directory)
            for thread in threads_named("rocksdb:high") + threads_named("rocksdb:low"):
                lower_priority(thread, NICENESS)

    def get(self, key: bytes) -> bytes | None:
        recent = self._recent
        if key in recent:
            return recent[key]
        known = self._read.get(key)
        if known is not None or key in self._absent:
            return known
        began_s = self.waits.begin()
        try:
            value: bytes | None = self._db.get(key)
        except Exception as error:  # a damaged block, for one
            raise EngineFailed(self._directory, _one_line(error)) from error
        self.waits.end(began_s)
        note_work(0 if value is None else len(value))
        if value is not None:
            self._remember(key, value)
        elif len(self._absent) < ABSENT_KEYS_MAX and len(key) <= ABSENT_KEY_BYTES_MAX:
            self._absent.add(key)
        return value

    def _remember(self, key: bytes, value: bytes) -> None:
        if self._read_bytes > READ_BYTES_MAX:
            self._forgotten = self._read
            self._forget_reads()
        if len(value) <= READ_ROW_BYTES_MAX:
            size_bytes = len(key) + len(value) + ROW_OVERHEAD_BYTES
            self._read[key] = value
            self._read_bytes += size_bytes
            while size_bytes > 0 and self._forgotten:
                old_key, old_value = self._forgotten.popitem()
                size_bytes -= len(old_key) + len(old_value) + ROW_OVERHEAD_BYTES
        elif key not in self._large:
            self.largest_row_bytes = max(self.largest_row_bytes, len(value))
            self._large[key] = _LargeRow(value[:HEAD_BYTES], len(value))
            self._read_bytes += len(key) + ROW_OVERHEAD_BYTES

    def touch(self, key: bytes, need: int, is_quick: bool = False) -> int:
        if need != BLOCK:
            if key in self._recent:
                return len(self._recent[key] or b"")
            if key in self._read:
                return len(self._read[key])
            if need == HEAD and key in self._large:
                return HEAD_BYTES
        if is_quick:
            return MISS
        found: Any = self._db.key_may_exist(key, True)
        may_exist, value = found
        if value is None and may_exist:
            self._large.pop(key, None)  # or a plan that needs only headers wouldn't fetch it for its step
            return MISS
        if value and need != BLOCK:
            self._remember(key, value)
        return len(value or b"")

    def fetch(self, keys: list[bytes], scans: Sequence[ScanHint], done: Fetched) -> None:
        self._readers.fetch(keys, scans, partial(self._keep_fetched, self._fetches.begin(keys), keys, done))
        self._fetched_ranges += sum([len(scan.ranges) for scan in scans])
        if self._fetched_ranges >= SCANNING_AFTER_RANGES:
            self._fetched_ranges, self._scanning_until_s = 0, monotonic() + SCANNING_S
            if not self._closing:
                self._worker.submit(self._begin_scanning, (), lambda *_: None)  # after an error, the next flush does it

    def _begin_scanning(self) -> None:
        if self._mode is _COMPACTING:
            self._set_mode(_SCANNING)

    def _keep_fetched(self, number: int, keys: list[bytes], done: Fetched, values: Values | None) -> None:
        sizes: list[int] = []
        for at, key in enumerate(keys):
            value = None if values is None else values[at]
            if self._fetches.end(number, key) and value is not None and key not in self._read:
                self._remember(key, value)
            sizes.append(len(value or b""))
        self.sorted_runs = max(1, len(self._readers.runs))
        done(sizes)

    def head(self, key: bytes) -> bytes | None:
        large = self._large.get(key) if self._large and key not in self._recent else None
        return self.get(key) if large is None else large.head

    def _forget_reads(self) -> None:
        self._read = {}
        self._large = {}
        self._read_bytes = 0

    def scan(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        try:
            self._settle()
        except WriteStall:
            return merged(self._scan_stored(start, end), changes_in(self._recent, start, end))
        return self._scan_stored(start, end)

    def _scan_stored(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        if start >= end:
            return iter(())
        options = ReadOptions()
        options.set_iterate_upper_bound(end)
        if self._is_read_only:
            options.set_readahead_size(READ_AHEAD_BYTES)
            options.fill_cache(False)  # type: ignore[call-arg] # the stub lacks the argument
        cursor = self._db.iter(options)
        began_s = self.waits.begin()
        cursor.seek(start)
        self.waits.end(began_s)
        note_work(SEEK_WORK_BYTES)
        return self._walk(cursor, options)

    def skip(
        self, rows: Iterator[tuple[bytes, bytes]], start: bytes, end: bytes
    ) -> tuple[tuple[bytes, bytes] | None, Iterator[tuple[bytes, bytes]]]:
        try:
            key, row = cast("Generator[tuple[bytes, bytes], bytes, None]", rows).send(start)
        except StopIteration:
            return None, rows
        if key >= start:
            return (key, row), rows
        rows = self.scan(start, end)  # during a write stall a scan is merged, and ignores what it is sent
        return next(rows, None), rows

    def scan_back(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        try:
            self._settle()
        except WriteStall:
            return merged_back(self._walk_back(start, end), changes_in(self._recent, start, end))
        return self._walk_back(start, end)

    def _walk_back(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Return the pairs in descending order, without a lower bound: rocksdict 0.3.29 would set the upper one.

        The step from the first pair to the row before it could skip millions of tombstones. So the cursor aborts
        after a few, and a second one continues, which stops at the first pair.
        """
        options = ReadOptions()
        options.set_max_skippable_internal_keys(BACK_SKIPS_MAX)
        cursor = self._db.iter(options)
        began_s = self.waits.begin()
        seek_below(cursor, end)
        self.waits.end(began_s)
        key, value, step = cursor.key, cursor.value, self.waits.timed(cursor.prev)
        while (found := key()) is not None:
            if found < start:
                return
            yield found, value()
            end = found
            step()
        first = next(self._scan_stored(start, end), None)  # this also reports a damaged block
        if first is not None:
            first_key, _ = first
            yield from walk_down_to(self._db.iter(), first_key, end, self._directory)

    def reach(self, start: bytes, end: bytes, skips_max: int, is_reverse: bool = False) -> Reach:
        return self._tombstones.reach(self._db, start, end, skips_max, is_reverse)

    def pin(self) -> Pin:
        self._settle()
        pin = RocksPin(self._db, self._directory, self.waits)
        self._pins = [*(each for each in self._pins if not each.is_closed), pin]
        return pin

    @property
    def pinned_bytes(self) -> int:
        all_bytes = int(self._db.property_value("rocksdb.size-all-mem-tables") or 0)
        return all_bytes - int(self._db.property_value("rocksdb.cur-size-all-mem-tables") or 0)

    def _close_pins(self) -> None:
        for pin in self._pins:
            pin.close()

    def _walk(self, cursor: RdictIter, options: ReadOptions) -> Generator[tuple[bytes, bytes], bytes | None, None]:
        """Yield the pairs from the cursor on, or from a key that is sent. Raises EngineFailed at an unreadable block.

        `Rdict.items` would just end there. `options` is an argument only to stay alive: it holds the bytes of the upper
        bound, and RocksDB has no more than a pointer to them.
        """
        key, value, step = cursor.key, cursor.value, cursor.next
        timed_step, steps = self.waits.timed(step), 0
        while (found := key()) is not None:
            row: bytes = value()
            note_work(len(row))
            start = yield found, row
            steps += 1
            if start is None:
                (timed_step if steps <= TIMED_STEPS or not steps % TIMED_STRIDE or self.waits.is_cold else step)()
            else:
                began_s = self.waits.begin()
                cursor.seek(start)
                self.waits.end(began_s)
        try:
            cursor.status()
        except Exception as error:
            raise EngineFailed(self._directory, _one_line(error)) from error

    def write(
        self, changes: Mapping[bytes, bytes | None], range_deletes: Sequence[Range] = (), hints: Hints = NO_HINTS
    ) -> None:
        runs = hints.runs
        if runs:
            # Under a pin, a compaction would keep the rows beside their range delete, and scans would step over each.
            is_pinned = any(not pin.is_closed for pin in self._pins)
            runs = [run for run in runs if len(run.keys) >= RUN_ROWS_MIN and not is_pinned]
            changes = self._without_runs(changes, runs)
        size_bytes = 0
        has_deletions = False
        for value in changes.values():
            if value is None:
                has_deletions = True
            else:
                size_bytes += len(value)
        if has_deletions:
            self._note_deletions(changes)
        if (
            range_deletes
            or runs
            or len(self._recent) + len(changes) > RECENT_ROWS_MAX
            or self._recent_bytes + size_bytes > RECENT_BYTES_MAX
        ):
            self._settle()
        if range_deletes or runs or len(changes) > RECENT_ROWS_MAX or size_bytes > RECENT_BYTES_MAX:
            self._write(changes, range_deletes, runs)
        else:
            for key in hints.inserted:
                if key not in self._recent:
                    self._unstored.append(key)
            self._recent.update(changes)
            self._recent_bytes += size_bytes
        self._unpaced_bytes += size_bytes + PACED_ROW_BYTES * len(changes)

    def _without_runs(self, changes: Mapping[bytes, bytes | None], runs: list[Run]) -> Changes:
        """Return the changes that remain to be written after the range deletes of `runs`."""
        others = dict(changes)
        for run in runs:
            for key in run.keys:
                value = others.pop(key, None)
                if value is not None:  # a later command of the entry has put it again
                    others[key] = value
            self._deleted.note_range(run.keys[0], run.keys[-1], run.size_bytes)
        return others

    def _note_stored_runs(self) -> None:
        """Note the range deletes that an earlier process or another replica has left. RocksDB ignores their waste."""
        if "# range deletions=0;" in (self._db.property_value("rocksdb.aggregated-table-properties") or ""):
            return
        files = self._db.live_files()
        row_bytes: int = sum([file["size"] for file in files]) // max(1, sum([file["num_entries"] for file in files]))
        size_bytes = min(SLICE_KEYS_MAX * row_bytes, SLICE_BYTES_MAX)
        for file in files:
            if file["num_deletions"]:
                reader = TableReader(Path(self._directory, file["name"].lstrip("/")), file["size"])
                for row in reader.range_deletes() or ():
                    start, end = row.range
                    self._deleted.note_range(start, end.removesuffix(b"\0"), size_bytes, is_estimate=True)

    def take_pause_s(self) -> float:
        if self._unpaced_bytes < PACED_BYTES:
            return 0.0
        size_bytes, self._unpaced_bytes = self._unpaced_bytes, 0
        files = int(self._db.property_value("rocksdb.num-files-at-level0") or 0)
        if files <= LOADING_FILES_MAX or self._mode is _DEFERRING or self._mode is _DEFERRING_COMPRESSED:
            return 0.0
        return size_bytes / (BYTES_PER_S_PER_FILE * max(1, self._level0_files_max - files))

    def _note_deletions(self, changes: Mapping[bytes, bytes | None]) -> None:
        for key, value in changes.items():
            if value is None:
                self._deletions += 1
                if not hash(key) % SAMPLE_STRIDE:
                    self._tombstones.note(key)
                large = self._large.pop(key, None) if self._large else None
                size_bytes = len(self._read.get(key, b"")) if large is None else large.size_bytes
                if size_bytes >= ROW_BYTES_MIN:
                    self._deleted.note(key, size_bytes)

    def _settle(self) -> None:
        """Give RocksDB the changes that this engine has only kept in memory so far. Raises the errors of `write`."""
        if self._recent:
            while self._unstored:
                key = self._unstored.pop()
                if self._recent[key] is None:
                    del self._recent[key]
            self._write(self._recent, ())
            self._recent = {}
            self._recent_bytes = 0

    async def _settled(self) -> None:
        """Give RocksDB the changes that this engine has only kept in memory so far.

        While RocksDB refuses writes, flush it and try again.
        """
        while True:
            try:
                return self._settle()
            except WriteStall:
                await self._slow(self._db.flush, True)
                await asyncio.sleep(STALL_PAUSE_S)  # it may wait for a compaction, which no flush hurries

    def _forget(self, keys: Collection[bytes]) -> list[bytes]:
        """Drop these rows from the caches, because they are about to change. Return the keys that `_read` had."""
        self._fetches.note_write(keys, ())
        read = self._read
        cached = [key for key in keys if key in read] if read else []
        for key in cached:
            self._read_bytes -= len(key) + len(read.pop(key)) + ROW_OVERHEAD_BYTES
        if self._large:
            for key in self._large.keys() & keys:
                del self._large[key]
        return cached

    def _write(
        self, changes: Mapping[bytes, bytes | None], range_deletes: Sequence[Range], runs: Sequence[Run] = ()
    ) -> None:
        batch = WriteBatch(raw_mode=True)
        self._absent.clear()
        if range_deletes:
            self._fetches.note_write((), range_deletes)
            self._forget_reads()
        for start, end in range_deletes:
            if start < end:
                batch.delete_range(start, end)
        for run in runs:
            self._forget(run.keys)
            batch.delete_range(*run.bounds)
        cached = self._forget(changes.keys())
        for key, value in changes.items():
            if value is None:
                del batch[key]
            else:
                batch[key] = value
                if len(value) > self.largest_row_bytes:
                    self.largest_row_bytes = len(value)
            note_work(0 if value is None else len(value))
        try:
            self._db.write(batch)
        except Exception as error:
            if "Write stall" in str(error):
                raise WriteStall(self._directory) from None
            raise EngineFailed(self._directory, _one_line(error)) from error
        for key in cached:  # a row that was read before its last change is likely to be read again
            value = changes[key]
            if value is not None:
                self._remember(key, value)

    def set_loading(self, is_loading: bool, compresses: bool = False) -> None:
        self._is_loading = is_loading
        self._loading_mode = _DEFERRING_COMPRESSED if compresses else _DEFERRING

    async def flush(self) -> None:
        await self._settled()
        await self._slow(self._flush)

    def _flush(self) -> None:
        """Flush, and choose the mode of automatic compactions. A pause comes first, or the new table could start one.

        While they are paused, RocksDB has no limit on level 0.
        """
        if self._is_loading and (self._mode is _COMPACTING or self._mode is _SCANNING):
            self._update_mode()
        self._db.flush(True)
        self._update_mode()

    async def catch_up(self) -> None:
        while self._mode is _CATCHING_UP and not self._closing:
            await asyncio.sleep(CATCH_UP_POLL_S)
            if not self._closing:
                await self._slow(self._update_mode)

    def _is_compacting(self) -> bool:
        names = ("rocksdb.num-running-compactions", "rocksdb.compaction-pending")
        return any(int(self._db.property_value(name) or 0) for name in names)

    def _update_mode(self) -> None:
        sizes = [file["size"] for file in self._db.live_files() if not file["level"]]
        if self._mode is _CATCHING_UP and len(sizes) >= TRIGGER_FILES and self._is_compacting():
            mode = _CATCHING_UP
        elif self._is_loading and len(sizes) < LOADING_FILES_MAX:
            mode = self._loading_mode
        elif len(sizes) >= BEHIND_FILES or sum(sizes) >= BASE_LEVEL_BYTES:
            mode = _CATCHING_UP
        else:
            mode = _SCANNING if monotonic() < self._scanning_until_s else _COMPACTING
        self._set_mode(mode)

    def _set_mode(self, mode: dict[str, str]) -> None:
        if self._may_compact and mode is not self._mode:  # rare, and it must be: it syncs a file while it holds the GIL
            self._db.set_options(mode)
            self._mode = mode

    async def checkpoint(self, directory: str, keys: Sequence[bytes] = ()) -> list[bytes | None]:
        await self._settled()
        await self._slow(self._db.flush, True)
        values: list[bytes | None] = await self._slow(_checkpoint, self._db, directory, tuple(keys))
        return values

    def tables(self) -> dict[str, int]:
        return {file["name"].lstrip("/"): file["size"] for file in self._db.live_files()}

    @property
    def inspector(self) -> Inspector:
        return self._inspector

    @property
    def deleted_bytes(self) -> int:
        return self._deleted.new_bytes

    @property
    def deletions(self) -> int:
        return self._deletions

    def take_waste(self, free_bytes: int, dead: Sequence[Range] = ()) -> Waste:
        files = self._db.live_files()
        tables = [Table(file["start_key"], file["end_key"], file["size"], file["level"]) for file in files]
        properties = self._db.property_value("rocksdb.aggregated-table-properties") or ""
        raw_bytes = sum(int(size) for size in re.findall(r"raw (?:key|value) size=(\d+)", properties))
        tables_bytes = sum(table.size_bytes for table in tables)
        self._is_short = is_short(free_bytes, tables_bytes)
        waste = self._deleted.take_ranges(tables, free_bytes, min(1.0, tables_bytes / (raw_bytes or 1)))
        rooms = {each: room_for_dead(tables, dead, each) for each in dead}
        fitting = [each for each in dead if rooms[each] <= free_bytes]
        needed_bytes = max([waste.needed_bytes, *(room for room in rooms.values() if room > free_bytes)])
        return Waste([*waste.ranges, *fitting], needed_bytes)

    async def reclaim(self, ranges: Sequence[Range]) -> None:
        if self._closing:
            return
        try:
            await self._cleaner.run(self._compact, tuple(ranges))
        except Exception as error:
            if not self._closing:
                raise EngineFailed(self._directory, _one_line(error)) from error

    def _compact(self, ranges: Sequence[Range]) -> None:
        self._cleaning, is_limited = True, self._is_short
        try:
            if is_limited:
                self._db.set_options({_COMPACTION_BYTES: str(SHORT_COMPACTION_BYTES)})
            options = CompactOptions()
            options.set_exclusive_manual_compaction(False)  # or RocksDB's own would wait for ours
            deletes = self._with_deletes()
            for start, end in ranges:
                if self._closing:
                    return
                if any(low < end and high >= start for low, high in deletes):
                    self._db.compact_range(start, end, options)
                    deletes = self._with_deletes()
            if is_limited:
                self._db.set_options({_COMPACTION_BYTES: str(COMPACTION_BYTES)})
        finally:
            self._cleaning = False

    def _with_deletes(self) -> list[Range]:
        """Return the first and last key of each table with deletions. Only there can a compaction free space."""
        return [(file["start_key"], file["end_key"]) for file in self._db.live_files() if file["num_deletions"]]

    def close(self) -> None:
        try:
            self._settle()
        except (WriteStall, EngineFailed):
            pass  # it comes back from the log
        self._close_pins()
        self._inspector.close()
        self._readers.close()
        self._stop_cleaning()
        self._worker.close()
        self._close_db()

    async def abandon(self) -> None:
        self._close_pins()
        self._inspector.close()
        await self._slow(self._stop_cleaning)
        await self._slow(self._readers.close)
        await self._slow(self._close_db)  # RocksDB flushes when it closes
        self._worker.close()

    def _stop_cleaning(self) -> None:
        """End the compaction of a `reclaim` that still runs: the database must not be closed before."""
        self._closing = True
        if self._cleaning:
            self._db.cancel_all_background(False)
        self._cleaner.close()

    def _close_db(self) -> None:
        try:
            self._db.close()
        except Exception:
            pass  # its last flush failed: what it held comes back from the log
        if self._writeback is not None:
            self._writeback.close()

    async def estimate_sizes(self, ranges: Sequence[Range], key_offset: int = 0) -> list[int]:
        await self._settled()
        sizes: dict[Range, int] = {}
        large: list[Range] = []
        for start, end in ranges:
            await self._fetched([ScanHint([(start, end)], SMALL_ROWS, SMALL_BYTES)])
            size_bytes = small_size(self._db, start, end, key_offset) if start < end else 0
            if size_bytes is None:
                large.append((start, end))
            else:
                sizes[start, end] = size_bytes
            await asyncio.sleep(0)
        if large:
            await self.flush()  # memtables can't be sampled
            sampled = await sampled_sizes(self._db, self._inspector, self._directory, large, key_offset, self._fetched)
            sizes.update(zip(large, sampled, strict=True))
        return [sizes[each] for each in ranges]

    async def _fetched(self, scans: list[ScanHint]) -> None:
        if self.waits.is_cold and not self._closing:
            fetched = asyncio.get_running_loop().create_future()
            self.fetch([], scans, lambda sizes: settle(fetched, sizes, None))
            await fetched

    async def _slow(self, call: Callable[..., Any], *arguments: Any) -> Any:
        try:
            return await self._worker.run(call, *arguments)
        except Exception as error:
            raise EngineFailed(self._directory, _one_line(error)) from error


def _has_tables(directory: str) -> bool:
    try:
        return any(path.suffix == TABLE_SUFFIX for path in Path(directory).iterdir())
    except FileNotFoundError:
        return False


def _checkpoint(db: Rdict, directory: str, keys: tuple[bytes, ...]) -> list[bytes | None]:
    rocksdict.Checkpoint(db).create_checkpoint(directory)
    options = rocksdict.Options(raw_mode=True)
    options.set_max_open_files(16)  # otherwise it reads every table file when it opens
    options.set_skip_stats_update_on_db_open(True)
    copy = _open(directory, options, AccessType.read_only(False))
    try:
        return [copy.get(key) for key in keys]
    finally:
        copy.close()


def _open(directory: str, options: rocksdict.Options, access: AccessType) -> Rdict:
    """Open a database with these options, whichever it was last opened with.

    The column family is named because rocksdict otherwise takes its options from the directory's OPTIONS file, which
    keeps neither the filter nor the size of the cache.
    """
    return Rdict(directory, options, {"default": options}, access)


def _open_for_writing(directory: str, options: rocksdict.Options) -> Rdict:
    """Open a database with a MANIFEST limit of at least twice what its live tables take.

    If they alone exceed the limit, every flush and compaction rewrites the MANIFEST. RocksDB can't change the limit of
    an open database, so that still happens to one that outgrows it, until it is opened again.
    """
    options.set_max_manifest_file_size(MANIFEST_BYTES_MAX)
    db = _open(directory, options, AccessType.read_write())
    live_bytes = sum(TABLE_ENTRY_BYTES + len(file["start_key"]) + len(file["end_key"]) for file in db.live_files())
    if 2 * live_bytes <= MANIFEST_BYTES_MAX:
        return db
    db.close()
    options.set_max_manifest_file_size(MANIFEST_BYTES_MAX + 2 * live_bytes)
    return _open(directory, options, AccessType.read_write())


def _options(cache_bytes: int, write_buffer_bytes: int, level0_files_max: int) -> rocksdict.Options:
    table = rocksdict.BlockBasedOptions()
    options = rocksdict.Options(raw_mode=True)
    _set_format(options, table)
    table.set_bloom_filter(BLOOM_BITS_PER_KEY, False)
    table.set_block_cache(rocksdict.Cache(cache_bytes))
    # Indexes and filters stay out of the cache: values would push them out, and a get would read megabytes of index.
    table.set_cache_index_and_filter_blocks(False)
    options.set_block_based_table_factory(table)
    options.set_write_buffer_size(write_buffer_bytes)
    options.set_min_write_buffer_number_to_merge(WRITE_BUFFERS_MERGED)
    options.set_max_write_buffer_number(WRITE_BUFFERS_MAX)
    options.set_memtable_prefix_bloom_ratio(WRITE_BUFFER_BLOOM_RATIO)
    options.set_memtable_whole_key_filtering(True)
    options.set_level_zero_file_num_compaction_trigger(TRIGGER_FILES)
    options.set_max_bytes_for_level_base(BASE_LEVEL_BYTES)
    options.set_level_zero_slowdown_writes_trigger(level0_files_max)
    options.set_level_zero_stop_writes_trigger(level0_files_max)
    options.add_compact_on_deletion_collector_factory(0, 0, DELETED_SHARE)
    options.set_max_background_jobs(2)
    # Otherwise closing a scan deletes the tables that were compacted meanwhile, which blocks the loop for seconds.
    options.set_avoid_unnecessary_blocking_io(True)
    options.set_advise_random_on_open(False)  # the kernel then reads ahead for a series of short scans
    options.set_keep_log_file_num(2)
    options.set_max_log_file_size(LOG_FILE_BYTES_MAX)
    options.set_stats_dump_period_sec(0)
    return options


def _set_format(options: rocksdict.Options, table: rocksdict.BlockBasedOptions) -> None:
    """Pin the format of the files: salvage parses them, and snapshots send them to replicas of the previous release.

    These are defaults of RocksDB 9.8, which another version may change.
    """
    table.set_format_version(TABLE_FORMAT_VERSION)
    table.set_checksum_type(rocksdict.ChecksumType.xxh3())
    table.set_index_type(rocksdict.BlockBasedIndexType.binary_search())
    table.set_data_block_index_type(rocksdict.DataBlockIndexType.binary_search())
    table.set_partition_filters(False)
    options.set_compression_type(rocksdict.DBCompressionType.snappy())
    options.set_compaction_style(rocksdict.DBCompactionStyle.level())
    options.set_num_levels(7)
    options.set_enable_blob_files(False)


def _one_line(error: BaseException) -> str:
    return " ".join(str(error).split())
