"""Follower catch-up after a snapshot, using log entries that the leader no longer has in memory.

A snapshot of gigabytes takes minutes, and the leader's memory can't hold all entries written meanwhile. Without them
the follower would need one snapshot after another. So the runtime retains the log on disk (`Raft.log_needed_from`) and
reads it back in batches. The follower receives these entries in ordinary AppendEntries until it reaches the in-memory
log.

Only committed entries are read back, because all others are in memory. If a batch can't be read, the follower gets
another snapshot.
"""

from __future__ import annotations

from collections.abc import Sequence

from raftkv.raft.actions import EntriesWanted
from raftkv.raft.entry import Entry
from raftkv.raft.log import Log
from raftkv.raft.progress import SNAPSHOT, Progress
from raftkv.raft.state import RaftState

SILENT_TIMEOUTS_MAX = 300
"""The leader retains the log for a silent follower for this many maximum election timeouts. The default of 5 minutes
lets a machine restart, and resending a large snapshot would take longer."""


class CatchUp:
    """On the leader: tracks and fetches the entries that followers need after a snapshot."""

    __slots__ = ("state",)

    def __init__(self, state: RaftState) -> None:
        self.state = state

    def needed_from(self) -> int | None:
        """The first index that the runtime must keep on disk; None if no follower is catching up."""
        streams = self.state.snapshots.streams
        return min(
            (
                streams[p.replica].index if p.state is SNAPSHOT else p.match
                for p in self.state.progress.values()
                if p.catching_up
            ),
            default=None,
        )

    def batch_for(self, p: Progress) -> Log | None:
        """Return the batch of entries, read from disk, that contains the follower's next entry.

        If there is none, request it (or a snapshot, if the follower isn't catching up) and return None.
        """
        if not p.catching_up:
            self.state.snapshots.want(p)
            return None
        disk_batch = p.disk_batch
        if disk_batch is not None and disk_batch.start_index < p.next <= disk_batch.last_index:
            return disk_batch
        self._ask(p)
        return None

    def match_point(self, p: Progress) -> tuple[int, int]:
        """Return (prev_index, prev_term) for a heartbeat to a follower whose next entry isn't in memory.

        If the term of the previous entry is unknown, request it and return (0, 0), where all logs match.
        """
        term = p.disk_batch.term_at(p.next - 1) if p.disk_batch is not None else None
        if term is not None:
            return p.next - 1, term
        self._ask(p)
        return 0, 0

    def _ask(self, p: Progress) -> None:
        """Request the follower's next entries from disk, and the previous one if its term is unknown."""
        if p.asked is None:
            is_known = p.disk_batch is not None and p.disk_batch.last_index == p.next - 1
            p.asked = p.next if is_known else p.next - 1
            self.state.out.append(EntriesWanted(p.replica, p.asked, self.state.log.start_index))

    def read(self, to: int, entries: Sequence[Entry]) -> None:
        """Store the entries that the runtime has read for a follower. Late and duplicate results are ignored."""
        state = self.state
        first, last = entries[0], entries[-1]
        p = state.progress.get(to)
        if p is None or p.asked != first.index:
            return
        if state.log.term_at(last.index) not in (None, last.term):
            self.unavailable(to, first.index)  # the entries on disk conflict with the in-memory log
            return
        p.asked = None
        before = p.disk_batch
        if before is not None and before.last_index == first.index - 1:
            p.disk_batch = Log(before.last_index, before.last_term, 0, entries)
        else:
            p.disk_batch = Log(first.index, first.term, 0, entries[1:])
        state.replication.dirty = True

    def unavailable(self, to: int, first_index: int) -> None:
        p = self.state.progress.get(to)
        if p is not None and p.asked == first_index:
            self.state.snapshots.want(p)

    def heartbeat(self, p: Progress) -> None:
        """Stop retaining entries for a follower that has caught up, or has been silent for too long."""
        state = self.state
        if not p.catching_up or p.state is SNAPSHOT:
            return
        is_in_memory = p.match >= state.log.start_index
        if is_in_memory:
            p.disk_batch = None
        silent_ms = state.now_ms - p.last_heard_ms
        if (is_in_memory and state.changes.has_caught_up(p)) or (
            silent_ms >= SILENT_TIMEOUTS_MAX * state.config.election_timeout_ms_max
        ):
            p.end_catch_up()
