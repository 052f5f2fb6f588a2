"""Follower catch-up after a snapshot, using log entries that the leader no longer has in memory.

A snapshot of gigabytes takes minutes, and the leader's memory can't hold all entries written meanwhile. Without them
the follower would need one snapshot after another. So the driver retains the log on disk (`Raft.log_needed_from`) and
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
from raftkv.raft.state import Node

SILENT_TIMEOUTS_MAX = 300
"""The log is kept for a follower until it has been silent for so many election timeouts (the longest ones): by default
5 minutes, in which a machine can restart. Copying a large snapshot once more would take longer."""


class CatchUp:
    """On the leader: what followers that were sent a snapshot still need of the log, and how they get it."""

    __slots__ = ("node",)

    def __init__(self, node: Node) -> None:
        self.node = node

    def needed_from(self) -> int | None:
        """The first entry that the shell has to keep on disk; None if no follower needs that."""
        streams = self.node.snapshots.streams
        return min(
            (
                streams[p.replica].index if p.state is SNAPSHOT else p.match
                for p in self.node.progress.values()
                if p.catching_up
            ),
            default=None,
        )

    def stretch(self, p: Progress) -> Log | None:
        """Return the stretch of the log, read from disk, in which the follower's next entry is.

        Return None if it has to be read first, or if the follower needs a snapshot. The one or the other is then asked
        for.
        """
        if not p.catching_up:
            self.node.snapshots.want(p)
            return None
        older = p.older
        if older is not None and older.start_index < p.next <= older.last_index:
            return older
        self._ask(p)
        return None

    def match_point(self, p: Progress) -> tuple[int, int]:
        """Return (index, term) of an entry for a heartbeat to a follower whose next entry isn't in memory.

        That is the entry before the next one if its term is known. Otherwise it is (0, 0), where all logs begin.
        """
        term = p.older.term_at(p.next - 1) if p.older is not None else None
        if term is not None:
            return p.next - 1, term
        self._ask(p)
        return 0, 0

    def _ask(self, p: Progress) -> None:
        """Ask the shell for the follower's next entries, and for the one before them if its term isn't known."""
        if p.asked is None:
            is_known = p.older is not None and p.older.last_index == p.next - 1
            p.asked = p.next if is_known else p.next - 1
            self.node.out.append(EntriesWanted(p.replica, p.asked, self.node.log.start_index))

    def read(self, to: int, entries: Sequence[Entry]) -> None:
        """Take the entries that the shell has read for a follower. Answers that come late or twice change nothing."""
        node = self.node
        first, last = entries[0], entries[-1]
        p = node.progress.get(to)
        if p is None or p.asked != first.index:
            return
        if node.log.term_at(last.index) not in (None, last.term):
            self.unavailable(to, first.index)  # the disk has another log than memory
            return
        p.asked = None
        before = p.older
        if before is not None and before.last_index == first.index - 1:
            p.older = Log(before.last_index, before.last_term, 0, entries)
        else:
            p.older = Log(first.index, first.term, 0, entries[1:])
        node.replication.dirty = True

    def unavailable(self, to: int, first_index: int) -> None:
        p = self.node.progress.get(to)
        if p is not None and p.asked == first_index:
            self.node.snapshots.want(p)

    def heartbeat(self, p: Progress) -> None:
        """Forget what was read for a follower, and needs no more to be kept for it, once it has reached the others.

        That also happens when it has been silent for too long.
        """
        node = self.node
        if not p.catching_up or p.state is SNAPSHOT:
            return
        is_in_memory = p.match >= node.log.start_index
        if is_in_memory:
            p.older = None
        silent_ms = node.now_ms - p.last_heard_ms
        if (is_in_memory and node.changes.has_caught_up(p)) or (
            silent_ms >= SILENT_TIMEOUTS_MAX * node.config.election_timeout_ms_max
        ):
            p.end_catch_up()
