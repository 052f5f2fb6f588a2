"""WAL crash recovery: replays the log, and distinguishes a torn write from corruption.

Batches are replayed in order until one can't be read, at global offset *here*. Then:

* If the next segment begins with a batch whose `durable` is *here*, nothing is missing, and replay continues there.
* If the mark (`mark.py`) or any later batch header shows that the log was durable beyond *here*, the log is *corrupt*,
  and recovery raises `Corruption` with the file and offset.
* Otherwise the log is truncated at *here*, and the rest is overwritten with zeros. A *torn* batch (`tail.py`) was
  never acknowledged. Any other may have been, so the log becomes *doubtful*, and the group decides
  (`raft/election.py`).

A record that has a valid checksum but that this release can't read is never truncated. Retained batches are never
rewritten, because a power failure during the rewrite could destroy them.
"""

from __future__ import annotations

import logging
import re
from dataclasses import dataclass, field

from raftkv.raft.actions import HardState
from raftkv.raft.entry import Entry
from raftkv.storage.disk import TEMPORARY_SUFFIX, Disk, DiskFile, join
from raftkv.storage.errors import Corruption, FormatTooNew, WrittenLater
from raftkv.storage.wal.format import (
    BLOCK_BYTES,
    SECTOR_BYTES,
    VERSION,
    Bad,
    Batch,
    LogStart,
    NotUnderstood,
    SegmentHeader,
    batch_headers,
    decode_batch,
    decode_batch_header,
    decode_segment_header,
)
from raftkv.storage.wal.mark import MARK_FILE, Mark, read_mark
from raftkv.storage.wal.tail import is_torn

log = logging.getLogger("raftkv.storage.wal")

_ZEROS = bytes(1 << 16)
_NAME = re.compile(r"^([0-9]{12})\.wal$")


def segment_name(number: int) -> str:
    return f"{number:012d}.wal"


@dataclass
class Segment:
    """A segment file.

    `first_index` and `last_index` are the least and the greatest index of its entries, also of replaced ones; 0 if
    there are none. The last batch ends at position `end` of the file.
    """

    path: str
    header: SegmentHeader
    first_index: int = 0
    last_index: int = 0
    end: int = BLOCK_BYTES

    def read(self, disk: Disk) -> bytes:
        """Return the whole segment. If the file is shorter than it should be, zeros stand for the rest."""
        size_bytes = self.header.size_bytes
        return disk.read(self.path)[:size_bytes].ljust(size_bytes, b"\0")


@dataclass
class Replay:
    """Rebuilds the state of the log from its records, which it takes in order."""

    hard_state: HardState | None = None
    start: LogStart | None = None
    entries: list[Entry] = field(default_factory=list)
    segments: list[Segment] = field(default_factory=list, compare=False)
    """The segments whose records were taken."""

    @property
    def last_index(self) -> int:
        assert self.start is not None
        return self.entries[-1].index if self.entries else self.start.index

    def take(self, batch: Batch, segment: Segment) -> None:
        if not self.segments or self.segments[-1] is not segment:
            self.segments.append(segment)
        for record in batch.records:
            if isinstance(record, Entry):
                self._take_entry(record, batch, segment)
            elif isinstance(record, HardState):
                self.hard_state = record
            else:
                self.start, reset = record
                if reset:
                    self.entries.clear()
                    for earlier in self.segments:
                        earlier.first_index = earlier.last_index = 0
        segment.end = batch.end
        if self.hard_state is None or self.start is None:
            raise Corruption(segment.path, batch.position, "the segment does not begin with the log's state")

    def _take_entry(self, entry: Entry, batch: Batch, segment: Segment) -> None:
        entries = self.entries
        if entries:
            keep = entry.index - entries[0].index
            if keep < 0:  # what lies below was in segments dropped since, when the log start had passed it
                keep = 0
            elif keep > len(entries):
                raise Corruption(segment.path, batch.position, f"entry {entry.index} follows entry {entries[-1].index}")
            del entries[keep:]
        entries.append(entry)
        if entry.index > segment.last_index:
            segment.last_index = entry.index
        if not 0 < segment.first_index <= entry.index:
            segment.first_index = entry.index

    def finish(self, segment: Segment, position: int) -> None:
        """After the last record: drop the entries up to the log's start, and check that the others follow on it.

        Raises Corruption if there is a gap.
        """
        assert self.start is not None
        start = self.start
        if self.entries:
            first = self.entries[0].index
            if first > start.index + 1:
                raise Corruption(segment.path, position, f"entries {start.index + 1} to {first - 1} are missing")
            behind = start.index - first + 1
            if 0 < behind <= len(self.entries) and self.entries[behind - 1].term != start.term:
                raise Corruption(segment.path, position, f"entry {start.index} does not have term {start.term}")
            del self.entries[:behind]


@dataclass
class Recovered:
    """A log that was read and repaired. All of it is durable.

    `file` is the open file of the `active` segment, in which the last batch ends at `position`.
    """

    replay: Replay
    sealed: list[Segment]
    active: Segment
    file: DiskFile
    position: int
    is_doubtful: bool


def recover(disk: Disk, directory: str) -> Recovered | None:
    """Read and repair the log in `directory`, and make it durable. Return None if no batch was ever durable there.

    Raises Corruption, FormatTooNew, WrittenLater, OSError.
    """
    segments, dropped = _find_segments(disk, directory)
    if not segments:
        return None
    _forget_unwritten(disk, segments[-2:])
    mark = read_mark(disk, directory)
    replay = Replay()
    last: Batch | None = None
    current, position = 0, BLOCK_BYTES
    data = segments[0].read(disk)
    while True:
        segment = segments[current]
        try:
            while True:
                last = decode_batch(data, position, segment.header)
                replay.take(last, segment)
                position = last.end
        except NotUnderstood as record:
            raise WrittenLater(segment.path, record.position, record.reason) from record
        except Bad as bad:
            here = segment.header.base + position
            if current + 1 < len(segments):
                following = segments[current + 1].read(disk)
                if _continues(following, segments[current + 1].header, here):
                    current, position, data = current + 1, BLOCK_BYTES, following
                    continue
            _refuse_if_durable(disk, segments[current:], data, position, here, bad)
            if mark.offset > here:
                reason = f"{bad.reason}, but the log had {mark.offset - here} more durable bytes"
                raise Corruption(segment.path, bad.position, reason) from None
            is_garbled = _report_tail(disk, segments[current:], data, position, bad)
            break
    if last is None:
        if segments[0].header.number == 1:  # the crash came before the first batch was durable
            _remove_backwards(disk, directory, segments)
            return None
        raise Corruption(segments[0].path, BLOCK_BYTES, "the log's first batch can't be read")
    if position == BLOCK_BYTES:
        # The batch that rolled the log is unreadable. Its segment goes; the one before it is still the last.
        current -= 1
        segment = segments[current]
        data = segment.read(disk)
        position = last.end
    replay.finish(segment, position)
    if mark.offset == segment.header.base + position and mark.last_index > replay.last_index:
        raise Corruption(segment.path, position, f"entries {replay.last_index + 1} to {mark.last_index} are missing")
    if is_garbled and not mark.is_doubtful:
        _record_doubt(disk, directory, mark)
    for path in dropped:
        disk.remove(path)
    _remove_backwards(disk, directory, segments[current + 1 :])
    disk.sync_directory(directory)
    file = disk.open(segment.path)
    if position % SECTOR_BYTES == 0:  # otherwise nothing more is written to this segment
        _clear_tail(file, data, position)
    return Recovered(replay, segments[:current], segment, file, position, is_garbled or mark.is_doubtful)


def _report_tail(disk: Disk, segments: list[Segment], data: bytes, position: int, bad: Bad) -> bool:
    """Log what will be truncated from `position` of the first segment on. Return whether it may be acknowledged."""
    segment = segments[0]
    # A segment gets its name only when its first batch is durable, so that batch is never torn. Release 0.1.0 also
    # named empty segments.
    later = [each for each in segments[1:] if disk.read(each.path)[BLOCK_BYTES:] != _empty_body(each)]
    is_garbled = bool(later) or position == BLOCK_BYTES
    is_garbled |= not is_torn(data, segment.header, position, bad.position, disk.size(segment.path))
    if is_garbled or _without_zeros(data) > position:
        log.warning(
            "%s: truncating the log at byte %d (%s): %s",
            segment.path,
            position,
            f"the first batch of {later[0].path} can't be read" if later else bad.reason,
            "the last write is damaged, and may have been acknowledged"
            if is_garbled
            else "a crash tore the last write",
        )
    return is_garbled


def _empty_body(segment: Segment) -> bytes:
    return bytes(segment.header.size_bytes - BLOCK_BYTES)


def _record_doubt(disk: Disk, directory: str, mark: Mark) -> None:
    """Make the doubt durable before the truncation removes the evidence."""
    disk.write_durably(join(directory, MARK_FILE), mark._replace(is_doubtful=True).encode())


def _remove_backwards(disk: Disk, directory: str, segments: list[Segment]) -> None:
    """Remove segments durably one by one, beginning with the last.

    In another order a crash could leave a gap, and recovery takes all segments before a gap for dropped ones.
    """
    for segment in reversed(segments):
        disk.remove(segment.path)
        disk.sync_directory(directory)


def _find_segments(disk: Disk, directory: str) -> tuple[list[Segment], list[str]]:
    """Return the segments after the last gap in their numbers, ascending, and the paths of those before it.

    A gap shows that the log had dropped the segments before it. Files of temporary names are removed.
    """
    numbers: list[int] = []
    for name in disk.list(directory):
        match = _NAME.match(name)
        if match:
            numbers.append(int(match[1]))
        elif name.endswith(TEMPORARY_SUFFIX):
            disk.remove(join(directory, name))
    first = len(numbers) - 1
    while first > 0 and numbers[first - 1] == numbers[first] - 1:
        first -= 1
    dropped = [join(directory, segment_name(number)) for number in numbers[: max(first, 0)]]
    segments: list[Segment] = []
    for number in numbers[max(first, 0) :]:
        path = join(directory, segment_name(number))
        file = disk.open(path)
        try:
            header = decode_segment_header(file.read(0, BLOCK_BYTES))
        except Bad as bad:
            raise Corruption(path, bad.position, bad.reason) from None
        finally:
            file.close()
        if header.version > VERSION:
            raise FormatTooNew(path, header.version, VERSION)
        if header.number != number or (segments and header.base != segments[-1].header.end):
            raise Corruption(path, 0, f"the header belongs to segment {header.number} at offset {header.base}")
        segments.append(Segment(path, header))
    return segments, dropped


def _continues(data: bytes, header: SegmentHeader, here: int) -> bool:
    """Whether the segment's first batch says that it continues the log at the global offset `here`."""
    try:
        return decode_batch_header(data, BLOCK_BYTES, header)[0] == here
    except Bad:
        return False


def _refuse_if_durable(disk: Disk, segments: list[Segment], data: bytes, position: int, here: int, bad: Bad) -> None:
    """Raise Corruption if bytes from `here` on, which can't be read, had been durable: a torn write would be harmless.

    That is so if some later batch was written when the log was durable beyond `here`.
    """
    for number, segment in enumerate(segments):
        rest = data if number == 0 else segment.read(disk)
        start = position if number == 0 else BLOCK_BYTES
        for _, durable in batch_headers(rest, start, segment.header):
            if durable > here:
                raise Corruption(segments[0].path, bad.position, bad.reason)


def _forget_unwritten(disk: Disk, segments: list[Segment]) -> None:
    """Make sure that recovery reads what is on the disk, and not what only the system's cache holds.

    To this end sync the last two `segments`, and have the system drop its cache of them. After a failed sync that may
    hold a batch that isn't on the disk. That can only be the last batch: all others were durable when it was written.
    It is in one of the last two segments.
    """
    for segment in segments:
        file = disk.open(segment.path)
        try:
            file.sync()
            file.drop_cache()
        finally:
            file.close()


def _clear_tail(file: DiskFile, data: bytes, position: int) -> None:
    """Write zeros from `position` to the end of the data, over the rest of a torn write."""
    is_whole = bool(file.read(len(data) - 1, 1))
    used = _without_zeros(data) if is_whole else len(data)
    if used > position:
        file.write(position, bytes(used - position))
        file.sync()


def _without_zeros(data: bytes) -> int:
    """Return the length of `data` without the zeros at its end."""
    end = len(data)
    while data.endswith(_ZEROS, 0, end):  # compares at the speed of memory; `rstrip` goes byte by byte
        end -= len(_ZEROS)
    start = max(0, end - len(_ZEROS))
    return start + len(data[start:end].rstrip(b"\0"))
