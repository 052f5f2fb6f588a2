"""The write-ahead log (WAL), which makes Raft's hard state and entries durable before any message depends on them.

Group commit: one write and sync is in flight at a time, and everything appended meanwhile goes into the next one.
Segments are preallocated and zero-filled, so that a sync writes only data, not metadata. The log waits for a new
segment only if it grows faster than the disk can zero-fill one. A segment gets its final name when its first batch is
durable. During a bulk load, segments are only preallocated: zero-filling would double the bytes written, and large
batches gain little from it.

Recovery may have to truncate a damaged last batch. The group can restore entries, but not a term or a vote, so these
count as durable only when another batch follows them.

The WAL must never call `done` before the data is durable, retry a failed write or sync (the disk's contents are then
unknown, so `on_failure` terminates the process), write to a sector that contains older batches (a power failure could
destroy them), or drop a segment that the log start still needs. See also `format.py` and `recovery.py`.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from raftkv.raft.actions import HardState
from raftkv.raft.entry import Entry
from raftkv.raft.membership import Membership
from raftkv.storage.disk import BULK_LANE, TEMPORARY_SUFFIX, WAL_LANE, Disk, DiskFile, Job, join
from raftkv.storage.errors import Corruption, DiskFailed
from raftkv.storage.wal.format import (
    BATCH_HEADER_BYTES,
    BLOCK_BYTES,
    SECTOR_BYTES,
    VERSION,
    LogStart,
    SegmentHeader,
    align,
    encode_batch_header,
    encode_entry,
    encode_filling,
    encode_hard_state,
    encode_start,
)
from raftkv.storage.wal.mark import MARK_FILE, Mark
from raftkv.storage.wal.recovery import Segment, recover, segment_name

log = logging.getLogger("raftkv.storage.wal")

SEGMENT_BYTES = 16 << 20
BATCH_BYTES_MAX = 1 << 19
"""A batch that has grown beyond this takes no more appends. That bounds the size of one write, and so the time for
which its sync holds up others on the same device."""
URGENT_SHARE = 0.65
"""Zero-filling of the next segment starts when the active one is half full. It has pauses until this share is used."""
MARK_INTERVAL_S = 5.0


@dataclass(slots=True)
class _Prepared:
    """The segment that follows the active one, and its open file."""

    segment: Segment
    file: DiskFile


@dataclass
class WalState:
    """The state of the log when it was opened. `membership` is the one in force at the log's start."""

    hard_state: HardState
    start_index: int
    start_term: int
    membership: Membership | None
    entries: list[Entry]


class _Batch:
    """Records of the log that one write and sync make durable together.

    `hard_state` and `start` are the last ones among them, if there are any.
    """

    def __init__(self) -> None:  # that of a dataclass wouldn't be compiled
        self.parts: list[bytes] = []
        self.length = 0
        self.done: list[Callable[[], None]] = []
        self.first_index = 0
        self.last_index = 0
        self.hard_state: HardState | None = None
        self.start: LogStart | None = None
        self.resets = False
        self.end = 0


class Wal:
    """An open log. Make it with `open`, and call its methods in the loop's thread only."""

    def __init__(
        self,
        disk: Disk,
        directory: str,
        segment_bytes: int,
        state: WalState,
        sealed: list[Segment],
        active: Segment,
        file: DiskFile,
        position: int,
    ) -> None:
        self.on_failure: Callable[[OSError], None] = _raise
        """Called once, after a write has failed. It must end the process."""
        self.on_dropped: Callable[[list[Segment]], None] = self._remove
        """Called with segments that the log has no use for any more, oldest first. It has to remove or move them."""
        self.is_loading = False
        """Whether throughput matters more than the latency of a sync, so that new segments aren't zero-filled."""
        self.is_doubtful = False
        """Whether the log may have lost entries that this replica acknowledged."""
        self.directory = directory
        self._mark: Mark | None = None
        self._marks_in_flight = 0
        self._disk = disk
        self._segment_bytes = segment_bytes
        self._batch_bytes_max = min(BATCH_BYTES_MAX, segment_bytes // 4)
        self._sealed = deque(sealed)
        self._active = active
        self._file = file
        may_go_on = position % SECTOR_BYTES == 0 or position == BLOCK_BYTES
        self._position = position if may_go_on else active.header.size_bytes
        """The offset of the next batch in the active segment.

        A log that release 0.1.0 has written may end within a sector. This is then the segment's end, so that the log
        goes on in the next segment.
        """
        self._durable = active.header.base + position
        self._next: _Prepared | None = None
        self._preparing = False
        self._last_unfilled = 0
        """The number of the last segment that was made without zero-filling."""
        self._no_room_ahead = False
        self._pending: deque[_Batch] = deque()
        self._in_flight: _Batch | None = None
        self._ended = False
        # The state after all records submitted so far, with which the next segment begins.
        self._hard_state = state.hard_state
        self._start = LogStart(state.start_index, state.start_term, state.membership)
        # The state after all calls so far.
        self._latest_hard_state = state.hard_state
        self._start_index = state.start_index
        self._last_index = state.entries[-1].index if state.entries else state.start_index

    @classmethod
    def open(
        cls, disk: Disk, directory: str, *, segment_bytes: int = SEGMENT_BYTES, may_create: bool = True
    ) -> tuple[Wal, WalState]:
        """Recover the log in `directory`, or begin one there. Return it with its state, which is durable.

        Raises Corruption, also if there is no log and `may_create` is false, FormatTooNew, WrittenLater and OSError.
        """
        segment_bytes = align(segment_bytes, SECTOR_BYTES)
        if may_create:
            disk.make_directory(directory)
        found = recover(disk, directory) if disk.is_directory(directory) else None
        if found is None:
            if not may_create:
                raise Corruption(directory, 0, "the log is missing")
            header = SegmentHeader(VERSION, 1, 0, segment_bytes, _salt(disk))
            active = Segment(join(directory, segment_name(1)), header)
            file = disk.create(active.path + TEMPORARY_SUFFIX, segment_bytes, b"")
            state = WalState(HardState(), 0, 0, None, [])
            wal = cls(disk, directory, segment_bytes, state, [], active, file, BLOCK_BYTES)
            wal._write_now(_Batch())
            return wal, state
        replay = found.replay
        assert replay.hard_state is not None and replay.start is not None
        start = replay.start
        state = WalState(replay.hard_state, start.index, start.term, start.membership, replay.entries)
        wal = cls(disk, directory, segment_bytes, state, found.sealed, found.active, found.file, found.position)
        wal.is_doubtful = found.is_doubtful
        return wal, state

    # -- what the shell calls -----------------------------------------------------------------

    def append(self, hard_state: HardState | None, entries: Sequence[Entry], done: Callable[[], None]) -> None:
        """Make the hard state and the entries durable, and then call `done` in the loop.

        If the log has the first entry's index already, the entries replace all from there on. After a failed write, or
        after `close`, nothing is written and `done` isn't called.
        """
        if self._ended:
            return
        pending = self._pending
        batch = pending[-1] if pending and pending[-1].length < self._batch_bytes_max else self._new_batch()
        parts = batch.parts
        if hard_state is not None:
            batch.hard_state = self._latest_hard_state = hard_state
            record = encode_hard_state(hard_state)
            parts.append(record)
            batch.length += len(record)
        if entries:
            assert self._start_index < entries[0].index <= self._last_index + 1, (
                self._start_index,
                entries[0].index,
                self._last_index,
            )
            length = 0
            for entry in entries:
                length += encode_entry(parts, entry)
            batch.length += length
            first_index = entries[0].index
            if not 0 < batch.first_index <= first_index:
                batch.first_index = first_index
            self._last_index = last_index = entry.index
            if last_index > batch.last_index:
                batch.last_index = last_index
        if hard_state is not None:
            batch = self._batch_after(batch)
        batch.done.append(done)
        if self._in_flight is None:
            self._submit_next()

    def compact(self, index: int, term: int, membership: Membership | None) -> None:
        """Let the log start after `index`, because earlier entries aren't needed any more.

        Segments (files of the log) that hold nothing else are removed once that is durable.
        """
        assert self._start_index <= index <= self._last_index, (self._start_index, index, self._last_index)
        self._start_index = index
        self._append_start(None, LogStart(index, term, membership), False, _nothing)

    def reset(
        self,
        hard_state: HardState,
        index: int,
        term: int,
        membership: Membership | None,
        done: Callable[[], None],
    ) -> None:
        """Replace the log by an empty one that starts after `index`, and call `done` when that is durable.

        This is for a new group and for an installed snapshot. The hard state may not be behind the last one: no term
        and no vote is taken back.
        """
        self._note_reset(hard_state, index)
        self._append_start(hard_state, LogStart(index, term, membership), True, done)

    def reset_now(self, hard_state: HardState, index: int, term: int, membership: Membership | None) -> None:
        """Do as `reset`, but block until all is durable. Only for start-up, before any `append`. Raises OSError."""
        assert self._in_flight is None and not self._pending
        self._note_reset(hard_state, index)
        batch = _Batch()
        self._fill_start(batch, hard_state, LogStart(index, term, membership), True)
        self._write_now(batch)
        self._disk.discard_all([segment.path for segment in self._droppable(index)])

    def close(self) -> None:
        """Stop writing. Records whose write is under way may become durable, but no `done` is called any more."""
        if not self._ended:
            self._ended = True
            self._close_files()

    @property
    def start_index(self) -> int:
        return self._start_index

    @property
    def last_index(self) -> int:
        """The index of the last entry that was appended, durable or not."""
        return self._last_index

    @property
    def durable_offset(self) -> int:
        """The global offset up to which the log is durable."""
        return self._durable

    @property
    def bytes_on_disk(self) -> int:
        following = self._next.segment.header.size_bytes if self._next is not None else 0
        return sum(segment.header.size_bytes for segment in (*self._sealed, self._active)) + following

    @property
    def ended(self) -> bool:
        """Whether the log is closed or has failed: then nothing is written or acknowledged any more."""
        return self._ended

    @property
    def sealed(self) -> tuple[Segment, ...]:
        """The segments to which nothing more is written, oldest first."""
        return tuple(self._sealed)

    @property
    def active(self) -> Segment:
        """The segment that is being written."""
        return self._active

    @property
    def sealed_index(self) -> int:
        """An index up to which all entries are in sealed segments, so that they can be read back."""
        for segment in (self._active, *reversed(self._sealed)):
            if segment.first_index:
                return segment.first_index - 1
        return 0

    @property
    def segments(self) -> int:
        """How many segments, the files of the log, hold records."""
        return len(self._sealed) + 1

    def _note_reset(self, hard_state: HardState, index: int) -> None:
        last = self._latest_hard_state
        assert hard_state.term > last.term or (hard_state.term == last.term and last.vote in (None, hard_state.vote)), (
            hard_state,
            last,
        )
        self._latest_hard_state = hard_state
        self._start_index = self._last_index = index

    # -- the mark -----------------------------------------------------------------------------

    def save_mark_now(self) -> None:
        """Write the mark at start-up, and block meanwhile. Raises DiskFailed.

        The replica will act on a term or vote in the last batch, although no batch follows that one.
        """
        self._mark = Mark(self._durable, self._last_index, self.is_doubtful)
        try:
            self._disk.write_durably(join(self.directory, MARK_FILE), self._mark.encode())
        except OSError as error:
            raise DiskFailed.of(error, self.directory) from error

    async def keep_marking(self) -> None:
        """Save the mark periodically, until cancelled."""
        while True:
            await asyncio.sleep(MARK_INTERVAL_S)
            if not self.is_marking:
                self.save_mark()

    def end_doubt(self) -> None:
        self.is_doubtful = False
        self.save_mark()

    def save_mark(self) -> None:
        """Write the mark in the background, if it has changed. An outdated mark is safe, but detects less."""
        is_idle = self._in_flight is None and not self._pending
        mark = Mark(self._durable, self._last_index if is_idle else 0, self.is_doubtful)
        if mark != self._mark and not self._ended:
            self._mark = mark
            self._marks_in_flight += 1
            job = Job("write_durably", (join(self.directory, MARK_FILE), mark.encode()))
            self._disk.submit(BULK_LANE, job, self._marked)

    @property
    def is_marking(self) -> bool:
        return self._marks_in_flight > 0

    def _marked(self, result: Any, error: Exception | None) -> None:
        self._marks_in_flight -= 1
        if error is not None:
            self._mark = None
            log.warning("%s can't be written: %s; check the disk", join(self.directory, MARK_FILE), error)

    # -- batches ------------------------------------------------------------------------------

    def _new_batch(self) -> _Batch:
        batch = _Batch()
        self._pending.append(batch)
        return batch

    def _batch_after(self, batch: _Batch) -> _Batch:
        """Return a new batch, whose header will prove that the term and vote in `batch` were durable."""
        assert batch is self._pending[-1]
        return self._new_batch()

    def _append_start(
        self, hard_state: HardState | None, start: LogStart, resets: bool, done: Callable[[], None]
    ) -> None:
        if self._ended:
            return
        batch = self._new_batch()
        self._fill_start(batch, hard_state, start, resets)
        if hard_state is not None:
            batch = self._batch_after(batch)
        batch.done.append(done)
        if self._in_flight is None:
            self._submit_next()

    @staticmethod
    def _fill_start(batch: _Batch, hard_state: HardState | None, start: LogStart, resets: bool) -> None:
        batch.start = start
        batch.resets = resets
        if hard_state is not None:
            batch.hard_state = hard_state
            batch.parts.append(encode_hard_state(hard_state))
        batch.parts.append(encode_start(start, reset=resets))
        batch.length = sum(map(len, batch.parts))

    def _encode(self, batch: _Batch) -> tuple[int, bytes] | None:
        """Return where in the active segment the batch is to be written, and its bytes, which fill whole sectors.

        Return None if it doesn't fit into the segment.
        """
        header, position, length = self._active.header, self._position, batch.length
        before = head = b""
        if position == BLOCK_BYTES:
            before = header.encode().ljust(BLOCK_BYTES, b"\0")
            head = self._head()
            length += len(head)
        end = position + BATCH_HEADER_BYTES + length
        filling_start = align(end)
        filling_end = align(end, SECTOR_BYTES)
        if filling_end > header.size_bytes:
            return None
        batch.end = header.base + filling_end
        prefix = encode_batch_header(header.seed, header.base + position, self._durable, length)
        filling = encode_filling(header, filling_start, filling_end, self._durable)
        data = b"".join((before, prefix, head, *batch.parts, bytes(filling_start - end), filling))
        return position - len(before), data

    def _head(self) -> bytes:
        """Return the records with which the next segment begins: hard state and log start.

        Every segment has them, so that earlier segments can be dropped.
        """
        return encode_hard_state(self._hard_state) + encode_start(self._start, reset=False)

    def _note_submitted(self, batch: _Batch) -> None:
        self._position = batch.end - self._active.header.base
        if batch.hard_state is not None:
            self._hard_state = batch.hard_state
        if batch.start is not None:
            self._start = batch.start
        if batch.resets:
            for segment in (*self._sealed, self._active):
                segment.first_index = segment.last_index = 0
        active = self._active
        active.end = self._position
        if batch.last_index > active.last_index:
            active.last_index = batch.last_index
        if batch.first_index and not 0 < active.first_index <= batch.first_index:
            active.first_index = batch.first_index

    def _submit_next(self) -> None:
        """Begin to write the oldest pending batch, if there is one, and a segment with room for it."""
        if not self._pending or self._ended:
            return
        if self._active.header.number <= self._last_unfilled and not self.is_loading:
            self._leave_unfilled()
        batch = self._pending[0]
        write = self._encode(batch)
        if write is None:
            if not self._roll(batch):
                return
            write = self._encode(batch)
            assert write is not None
        self._pending.popleft()
        self._in_flight = batch
        self._note_submitted(batch)
        self._disk.write_and_sync(self._file, (write,), self._written)
        if self._next is None and 2 * self._position > self._active.header.size_bytes and not self._no_room_ahead:
            if self._position > URGENT_SHARE * self._active.header.size_bytes:
                self._prepare(self._segment_bytes)
            elif not self._preparing:
                self._prepare(self._segment_bytes)
                self._disk.set_urgent(False)

    def _written(self, result: Any, error: Exception | None) -> None:
        if self._ended:
            return
        if error is not None:
            self._fail(error)
            return
        if self._file.path != self._active.path:
            self._disk.submit(WAL_LANE, Job("rename", (self._file.path, self._active.path)), self._named)
            return
        batch = self._in_flight
        assert batch is not None
        self._in_flight = None
        self._durable = batch.end
        if batch.start is not None:
            dropped = self._droppable(batch.start.index)
            if dropped:
                self.on_dropped(dropped)
        if self._pending:
            self._submit_next()
        for done in batch.done:
            if self.ended:  # a callback may have closed it
                return
            done()

    def _named(self, result: Any, error: Exception | None) -> None:
        """Called when the active segment's file has got its final name, or that has failed.

        Only now is the segment's first batch durable, because recovery removes files of temporary names.
        """
        if error is None:
            self._file.path = self._active.path
        self._written(result, error)

    def _write_now(self, batch: _Batch) -> None:
        """Write and sync a batch at start-up, and block meanwhile."""
        write = self._encode(batch)
        if write is None:
            size_bytes = max(self._segment_bytes, self._size_for(batch))
            segment = self._following(size_bytes)
            self._activate(segment, self._disk.create(segment.path + TEMPORARY_SUFFIX, size_bytes, b""))
            write = self._encode(batch)
            assert write is not None
        self._file.write(*write)
        self._file.sync()
        if self._file.path != self._active.path:
            self._disk.rename(self._file.path, self._active.path)
            self._file.path = self._active.path
        self._note_submitted(batch)
        self._durable = batch.end

    def _fail(self, error: Exception) -> None:
        """End the log after a failed write. Nobody knows what the disk holds then, so no `done` is called any more."""
        self._ended = True
        failure = error if isinstance(error, OSError) else OSError(5, repr(error))
        try:
            self._close_files()
        finally:
            self.on_failure(DiskFailed.of(failure, self._file.path))

    # -- segments -----------------------------------------------------------------------------

    def _roll(self, batch: _Batch) -> bool:
        """Go on in the next segment (file of the log), because this one has no room for `batch`.

        Return False if it isn't made yet; `_prepared` goes on when it is.
        """
        needed_bytes = self._size_for(batch)
        if self._next is not None and self._next.segment.header.size_bytes < needed_bytes:
            self._next.file.close()
            self._next = None  # the larger one takes its name
        if self._next is None:
            self._prepare(max(self._segment_bytes, needed_bytes))
            return False
        self._activate(self._next.segment, self._next.file)
        self._next = None
        return True

    def _leave_unfilled(self) -> None:
        """After a bulk load, prepare a zero-filled segment, and end the active one as soon as that is ready."""
        if self._next is not None and self._next.segment.header.number <= self._last_unfilled:
            self._next.file.close()
            self._next = None  # the filled one takes its name
        if self._next is not None:
            self._position = self._active.header.size_bytes
        elif not self._no_room_ahead:
            self._prepare(self._segment_bytes)

    def _activate(self, segment: Segment, file: DiskFile) -> None:
        self._sealed.append(self._active)
        self._file.close()
        self._active, self._file, self._position = segment, file, BLOCK_BYTES
        self._no_room_ahead = False

    def _size_for(self, batch: _Batch) -> int:
        return align(BLOCK_BYTES + BATCH_HEADER_BYTES + len(self._head()) + batch.length, SECTOR_BYTES)

    def _following(self, size_bytes: int) -> Segment:
        number = self._active.header.number + 1
        header = SegmentHeader(VERSION, number, self._active.header.end, size_bytes, _salt(self._disk))
        return Segment(join(self.directory, segment_name(number)), header)

    def _prepare(self, size_bytes: int) -> None:
        if self._preparing:
            self._disk.set_urgent(True)
            return
        self._preparing = True
        segment = self._following(size_bytes)
        path = segment.path + TEMPORARY_SUFFIX
        number = segment.header.number
        self._last_unfilled = number if self.is_loading else min(self._last_unfilled, number - 1)
        self._disk.create_in_background(path, size_bytes, b"", partial(self._prepared, segment), not self.is_loading)

    def _prepared(self, segment: Segment, file: DiskFile | None, error: Exception | None) -> None:
        self._preparing = False
        self._disk.set_urgent(True)
        if self._ended:
            if file is not None:
                file.close()
            return
        waiting = self._in_flight is None and bool(self._pending)
        if error is not None:
            self._no_room_ahead = True  # it is tried again, for the last time, when it is needed
            if waiting:
                self._fail(error)
            return
        assert file is not None
        self._next = _Prepared(segment, file)
        if waiting:
            self._submit_next()

    def _droppable(self, start_index: int) -> list[Segment]:
        """Return the segments that a log starting after `start_index` doesn't need. The log forgets them."""
        dropped: list[Segment] = []
        while self._sealed and self._sealed[0].last_index <= start_index:
            dropped.append(self._sealed.popleft())
        return dropped

    def _remove(self, segments: list[Segment]) -> None:
        self._disk.discard([segment.path for segment in segments])

    def _close_files(self) -> None:
        self._disk.set_urgent(True)
        self._file.close()
        if self._next is not None:
            self._next.file.close()
            self._next = None


def _salt(disk: Disk) -> int:
    return int.from_bytes(disk.entropy(8), "big")


def _raise(error: OSError) -> None:
    raise error


def _nothing() -> None:
    pass
