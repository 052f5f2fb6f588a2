"""The in-memory Raft log: the retained entries, their size, and how many are known to be durable.

It never does I/O: `queue` returns the entries for a `Persist`, and `persisted` records that they are durable. The
caller decides whether an entry may be truncated.

The *start* (index, term) is the last entry that is no longer retained. After a truncation, in-flight writes count only
up to the truncation point. Otherwise their completion could mark entries as durable that have since replaced the
written ones (the A → B → A race).
"""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from collections.abc import Sequence
from operator import attrgetter
from typing import Final

from raftkv.raft.entry import Entry

_term = attrgetter("term")

# Positions in a pending write: [Persist.seq, the last index that it makes durable]
_SEQ: Final = 0
_INDEX: Final = 1


class Log:
    """The entries that are kept in memory, from `start_index + 1` to `last_index`."""

    __slots__ = (
        "bytes",
        "entries",
        "last_index",
        "last_term",
        "last_timestamp_ms",
        "pending",
        "queued_index",
        "stable_index",
        "start_index",
        "start_term",
        "start_timestamp_ms",
    )

    def __init__(self, start_index: int, start_term: int, timestamp_ms: int, entries: Sequence[Entry]) -> None:
        """Initialize the log with durable, consecutive `entries` that directly follow the start.

        The start (`start_index`, `start_term`) is the last entry that isn't retained; `timestamp_ms` is its timestamp.
        """
        self.start_index = start_index
        self.start_term = start_term
        self.start_timestamp_ms = timestamp_ms
        self.entries: list[Entry] = []
        self.bytes = 0
        self.last_index = start_index
        self.last_term = start_term
        self.last_timestamp_ms = timestamp_ms
        self.pending: deque[list[int]] = deque()
        """For each in-flight Persist: [its `seq`, the last index that it makes durable]."""
        self.extend(entries)
        self.queued_index = self.stable_index = self.last_index

    # ---- reading

    @property
    def first_index(self) -> int:
        return self.start_index + 1

    def term_at(self, index: int) -> int | None:
        """The term of the entry at `index`; None below the start or beyond the end."""
        offset = index - self.start_index
        if offset > 0:
            return self.entries[offset - 1].term if index <= self.last_index else None
        return self.start_term if offset == 0 else None

    def entry_at(self, index: int) -> Entry:
        assert self.start_index < index <= self.last_index, (index, self.start_index, self.last_index)
        return self.entries[index - self.start_index - 1]

    def slice(self, first: int, last: int) -> tuple[Entry, ...]:
        """Entries `first` … `last`, inclusive."""
        assert self.start_index < first and last <= self.last_index, (first, last)
        return tuple(self.entries[first - self.start_index - 1 : last - self.start_index])

    def slice_bytes(self, first: int, bytes_max: int) -> tuple[Entry, ...]:
        """The entries from `first` on that fit into `bytes_max`, but at least one if any exists."""
        assert self.start_index < first, (first, self.start_index)
        begin = end = first - self.start_index - 1
        entries = self.entries
        count = len(entries)
        while end < count:
            bytes_max -= len(entries[end].encoded)
            if bytes_max < 0 and end > begin:
                break
            end += 1
        return tuple(entries[begin:end])

    def is_up_to_date(self, last_index: int, last_term: int) -> bool:
        """Whether a log that ends with entry (`last_index`, `last_term`) is at least as up to date as this one.

        Only a candidate with such a log may get this replica's vote (Raft §5.4.1).
        """
        return last_term > self.last_term or (last_term == self.last_term and last_index >= self.last_index)

    def last_possible_match(self, index: int, term: int) -> int:
        """Return the last index at which this log may match a log that has entry (`index`, `term`).

        Terms never decrease along a log, so this is the last index ≤ `index` whose term is ≤ `term` (Raft §5.3, end).
        Return `start_index - 1` if even the start has a later term.
        """
        if index < self.start_index:
            return index
        upto = min(index, self.last_index) - self.start_index
        found = bisect_right(self.entries, term, 0, upto, key=_term)
        if found == 0 and self.start_term > term:
            return self.start_index - 1
        return self.start_index + found

    # ---- writing

    def append(self, entry: Entry) -> None:
        self.entries.append(entry)
        self.bytes += len(entry.encoded)
        self.last_index = entry.index
        self.last_term = entry.term
        self.last_timestamp_ms = entry.timestamp_ms

    def extend(self, entries: Sequence[Entry]) -> None:
        if not entries:
            return
        assert entries[0].index == self.last_index + 1, (entries[0].index, self.last_index)
        self.entries.extend(entries)
        last = entries[-1]
        self.last_index = last.index
        self.last_term = last.term
        self.last_timestamp_ms = last.timestamp_ms
        self.bytes += sum([len(entry.encoded) for entry in entries])
        assert len(self.entries) == self.last_index - self.start_index, "entries are not consecutive"

    def truncate(self, index: int) -> None:
        """Delete the entry at `index` and all later ones."""
        assert self.start_index < index <= self.last_index, (index, self.start_index, self.last_index)
        offset = index - self.start_index - 1
        self.bytes -= sum([len(entry.encoded) for entry in self.entries[offset:]])
        del self.entries[offset:]
        self._set_end()
        below = index - 1
        self.queued_index = min(self.queued_index, below)
        self.stable_index = min(self.stable_index, below)
        for completion in self.pending:
            completion[_INDEX] = min(completion[_INDEX], below)

    def compact(self, index: int) -> None:
        """Drop the entries up to `index` from memory. The state machine has made their effects durable."""
        if index <= self.start_index:
            return
        start = self.entry_at(index)
        count = index - self.start_index
        self.bytes -= sum([len(entry.encoded) for entry in self.entries[:count]])
        del self.entries[:count]
        self.start_index, self.start_term, self.start_timestamp_ms = index, start.term, start.timestamp_ms
        # Entries that the state machine has flushed need no fsync of the log to be safe.
        self.queued_index = max(self.queued_index, index)
        self._set_end()

    def reset(self, index: int, term: int, timestamp_ms: int) -> None:
        """Replace the log with an empty one that starts at `index`, the last entry of an installed snapshot.

        The runtime has restarted the WAL in the same way.
        """
        self.entries.clear()
        self.bytes = 0
        self.start_index, self.start_term, self.start_timestamp_ms = index, term, timestamp_ms
        self._set_end()
        self.queued_index = self.stable_index = index
        self.pending.clear()

    def _set_end(self) -> None:
        if self.entries:
            last = self.entries[-1]
            self.last_index, self.last_term, self.last_timestamp_ms = last.index, last.term, last.timestamp_ms
        else:
            self.last_index, self.last_term = self.start_index, self.start_term
            self.last_timestamp_ms = self.start_timestamp_ms

    # ---- durability

    def queue(self, seq: int) -> tuple[Entry, ...]:
        """Return the entries for Persist `seq`: all that no earlier Persist includes."""
        if self.queued_index == self.last_index:
            return ()
        entries = tuple(self.entries[self.queued_index - self.start_index :])
        self.queued_index = self.last_index
        self.pending.append([seq, self.last_index])
        return entries

    def persisted(self, seq: int) -> None:
        """Record that the entries of Persist `seq` and all earlier ones are durable."""
        pending = self.pending
        while pending and pending[0][_SEQ] <= seq:
            index = pending.popleft()[_INDEX]
            if index > self.stable_index:
                self.stable_index = index
