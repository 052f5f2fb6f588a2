"""The leader's replication state and flow control for one follower.

`Progress` holds counters and is in one of three states. It sends nothing itself.

* PROBE: the leader guesses where the logs match. It sends one message with entries (a probe), and waits for the reply
  to that message or to a heartbeat.
* REPLICATE: the leader knows where the logs match. `next` runs ahead of the acknowledgements, within a window of
  messages and bytes.
* SNAPSHOT: the next entry is no longer in the log. The follower gets a snapshot, and heartbeats meanwhile.

After a snapshot, the next entries may exist only on the leader's disk. The follower is then `catching_up`
(`catch_up.py`), in one of the first two states.
"""

from __future__ import annotations

from collections import deque
from enum import Enum
from typing import Final

from raftkv.raft.log import Log


class ProgressState(Enum):
    PROBE = "probe"
    REPLICATE = "replicate"
    SNAPSHOT = "snapshot"


PROBE, REPLICATE, SNAPSHOT = ProgressState.PROBE, ProgressState.REPLICATE, ProgressState.SNAPSHOT

# Positions in a record of `Progress.inflight`
LAST_INDEX: Final = 0
SENT_BYTES: Final = 1


class Progress:
    """The leader's view of one follower.

    Its log durably matches the leader's up to `match`. `next` is the next index to send.
    """

    __slots__ = (
        "acked_round",
        "asked",
        "catching_up",
        "disk_batch",
        "goal",
        "goal_ms",
        "inflight",
        "inflight_bytes",
        "last_heard_ms",
        "match",
        "match_round",
        "next",
        "paused",
        "probe_round",
        "regressed",
        "replica",
        "round_sent",
        "state",
    )

    def __init__(self, replica: int, next_index: int, now_ms: int) -> None:
        self.replica = replica
        self.state = PROBE
        self.match = 0
        self.next = next_index
        self.paused = False
        """In PROBE: the follower gets only heartbeats until it replies."""
        self.probe_round = 0
        """The newest quorum round when the last probe was sent. If the follower acknowledges a later round without the
        probe's entries, the probe was lost."""
        self.inflight: deque[tuple[int, int]] = deque()
        """(last index, bytes) of each unacknowledged AppendEntries that has entries."""
        self.inflight_bytes = 0
        self.round_sent = 0
        self.acked_round = 0
        self.match_round = 0
        """The newest quorum round when `match` was last raised. Only a reply to a later round can show that the
        follower has lost entries since."""
        self.last_heard_ms = now_ms
        """When the follower last replied in this term. A new leader initializes it to the current time."""
        self.goal = 0
        self.goal_ms = now_ms
        """When `goal` was set to the commit index. While the follower lacks that entry, it has been behind at least
        since then."""
        self.regressed = False
        """Whether the follower has lost acknowledged entries. It still gets entries, but counts for no quorum."""
        self.catching_up = False
        """Whether the follower needed a snapshot and hasn't caught up since. Meanwhile the leader keeps the entries
        that it needs on disk."""
        self.disk_batch: Log | None = None
        """For a follower that is catching up: entries read from disk, because they are no longer in memory."""
        self.asked: int | None = None
        """The first index of the pending EntriesWanted for this follower; None if there is none."""

    def sent(self, last_index: int, sent_bytes: int) -> None:
        """Record that entries up to `last_index` were sent. In PROBE, only the reply advances `next`."""
        self.inflight.append((last_index, sent_bytes))
        self.inflight_bytes += sent_bytes
        if self.state is REPLICATE:
            self.next = last_index + 1

    def acked(self, index: int, newest_round: int) -> bool:
        """Record that the follower has acknowledged all entries up to `index`, which frees space in the window.

        Return whether `match` advanced. `newest_round` is the newest quorum round.
        """
        if index <= self.match:
            return False
        self.match = index
        self.match_round = newest_round
        if index >= self.next:
            self.next = index + 1
        inflight = self.inflight
        while inflight and inflight[0][LAST_INDEX] <= index:
            self.inflight_bytes -= inflight.popleft()[SENT_BYTES]
        return True

    def set_goal(self, commit_index: int, now_ms: int) -> None:
        """Set `goal` to the commit index, if the follower has reached the previous goal. See `behind_ms`."""
        if self.match >= self.goal:
            self.goal, self.goal_ms = commit_index, now_ms

    def behind_ms(self, now_ms: int) -> int:
        """How long the follower has lacked a committed entry; 0 if it has reached its goal."""
        return 0 if self.match >= self.goal else now_ms - self.goal_ms

    def become_probe(self, next_index: int) -> None:
        """Send one message at a time, starting at `next_index`, until the leader knows where the logs match.

        In-flight messages are considered lost.
        """
        self.state = PROBE
        self.next = max(next_index, self.match + 1)
        self.paused = False
        self._clear_window()

    def become_replicate(self, acked_round: int) -> None:
        """Start pipelining entries, because the leader now knows where the logs match.

        Continue after the probe's entries. But if the probe was sent before `acked_round`, the quorum round that the
        follower has echoed, its unacknowledged entries were lost and are resent.
        """
        self.state = REPLICATE
        if acked_round > self.probe_round:
            self._clear_window()
        self.next = max(self.match, self.inflight[-1][LAST_INDEX] if self.inflight else 0) + 1
        self.paused = False

    def become_snapshot(self) -> None:
        self.state = SNAPSHOT
        self.paused = False
        self._clear_window()
        self.end_catch_up()
        self.catching_up = True

    def end_catch_up(self) -> None:
        self.catching_up = False
        self.disk_batch = self.asked = None

    def _clear_window(self) -> None:
        self.inflight.clear()
        self.inflight_bytes = 0
