"""Log retention: keeps compacted entries on disk for followers that catch up after a snapshot.

A segment that the log no longer needs is moved to a separate directory instead of being deleted. WAL recovery ignores
that directory, so a restart replays no more than usual, and start-up empties it. Entries are read from the retained
segments and from the log's own segments, except the active one, which is still being written.

A segment may contain entries that were later overwritten. The last record of an entry is the valid one; it is in the
last segment that contains an index at or below the entry's. This requires all segments from the first retained one to
the active one.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from raftkv.raft.entry import Entry
from raftkv.storage.disk import BULK_LANE, Disk, Job, join, name_of
from raftkv.storage.errors import Corruption
from raftkv.storage.wal.format import (
    BATCH_HEADER_BYTES,
    BLOCK_BYTES,
    Bad,
    decode_batch,
    decode_batch_header,
    decode_segment_header,
)
from raftkv.storage.wal.log import Wal
from raftkv.storage.wal.recovery import Replay, Segment

PIECE_BYTES = 1 << 18
"""Segments are read in pieces of this size. Decoding one takes the event loop a millisecond or two."""
FREE_BYTES_MIN = 1 << 30
"""Nothing is kept when the disk has less room than this."""


class KeptLog:
    """The segments that `wal` has dropped, and that are kept in `directory` because a follower needs them."""

    def __init__(self, disk: Disk, wal: Wal, directory: str) -> None:
        self.needed_from: int | None = None
        """The first entry that is kept; None if nothing is."""
        self._disk = disk
        self._wal = wal
        self._directory = directory
        self._segments: list[Segment] = []
        wal.on_dropped = self._take

    def keep_from(self, index: int) -> None:
        """Keep the log from entry `index` on, and remove what is kept of earlier entries.

        If that entry's segment has been removed already, only what is left of the log can be read.
        """
        self.needed_from = index
        self._disk.discard(self._split_off(self._segments))

    def release(self) -> None:
        """Keep nothing any more."""
        self.needed_from = None
        if self._segments:
            self._segments = []
            self._disk.discard([self._directory])

    async def has_room(self) -> bool:
        """Whether the disk has room for keeping more of the log.

        It has if FREE_BYTES_MIN are free, and as much as is kept already. So at least half of the room that the disk
        had stays free for the data.
        """
        try:
            free_bytes: int = await self._disk.run("free_bytes", self._wal.directory)
        except OSError:
            return False
        return free_bytes >= max(FREE_BYTES_MIN, self.bytes_on_disk)

    @property
    def bytes_on_disk(self) -> int:
        return sum(segment.header.size_bytes for segment in self._segments)

    async def read(self, first: int, last: int) -> list[Entry]:
        """Return the entries from `first` to `last`, or fewer, because one call reads one segment at most.

        Return an empty list if entry `first` isn't kept. All these entries must be committed. Raises OSError and
        StorageError.
        """
        found = None
        for segment in (self._wal.active, *reversed(self._wal.sealed), *reversed(self._segments)):
            if 0 < segment.first_index <= first:
                found = segment
                break
            if segment.first_index:
                last = min(last, segment.first_index - 1)
        if found is None or found is self._wal.active:
            return []
        entries = await read_segment(self._disk, found)
        skipped = first - entries[0].index if entries else 0
        return entries[skipped : skipped + last - first + 1] if skipped >= 0 else []

    # -- inside -------------------------------------------------------------------------------

    def _take(self, segments: list[Segment]) -> None:
        """Keep or remove segments that the log no longer needs."""
        if not self._segments:
            self._disk.discard(self._split_off(segments))
        if segments:
            paths = [segment.path for segment in segments]
            for segment in segments:
                segment.path = join(self._directory, name_of(segment.path))
            self._segments += segments
            self._disk.submit(BULK_LANE, Job("move_all", (paths, self._directory)), partial(self._moved, paths))

    def _split_off(self, segments: list[Segment]) -> list[str]:
        """Take the segments that needn't be kept off the beginning of a list, and return their paths."""
        needed_from = self.needed_from
        count = 0
        while count < len(segments) and (needed_from is None or segments[count].last_index < needed_from):
            count += 1
        paths = [segment.path for segment in segments[:count]]
        del segments[:count]
        return paths

    def _moved(self, paths: Sequence[str], result: Any, error: Exception | None) -> None:
        if error is not None:
            self._disk.discard(paths)  # they can't be read then, and a follower that needs them gets a snapshot


async def read_segment(disk: Disk, segment: Segment) -> list[Entry]:
    """Return the entries of a whole segment, without those that it replaces itself.

    Raises Corruption if a part can't be read: it might have replaced the others.
    """
    replay, seen = Replay(), replace(segment)
    file = await disk.run("open", segment.path)
    position, length = 0, PIECE_BYTES
    try:
        if decode_segment_header(await disk.read_async(file, 0, BLOCK_BYTES)) != segment.header:
            raise Bad(0, "the header belongs to another segment")
        position = BLOCK_BYTES
        while position < segment.end:
            data = await disk.read_async(file, position, length)
            # The decoders take positions in `data` for positions in the segment.
            header = segment.header._replace(base=segment.header.base + position)
            at = 0
            try:
                while position + at < segment.end:
                    batch = decode_batch(data, at, header)
                    replay.take(batch, seen)
                    at = batch.end
            except Bad:
                if at == 0:
                    is_at_end = len(data) < length
                    length = BATCH_HEADER_BYTES + decode_batch_header(data, 0, header)[1]
                    if is_at_end or length <= len(data):
                        raise
                    continue  # the batch is longer than a piece
            position, length = position + at, PIECE_BYTES
    except Bad as bad:
        raise Corruption(segment.path, position + bad.position, bad.reason) from bad
    finally:
        file.close()
    return replay.entries
