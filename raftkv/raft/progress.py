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
    """One follower, as the leader sees it.

    Up to `match` its log is durable and equal to the leader's. `next` is the next index to send.
    """

    __slots__ = (
        "acked_round",
        "asked",
        "catching_up",
        "goal",
        "goal_ms",
        "inflight",
        "inflight_bytes",
        "last_heard_ms",
        "match",
        "match_round",
        "next",
        "older",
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
        """While it isn't known where the logs match (PROBE): the follower gets only heartbeats, and no entries, until
        it has replied."""
        self.probe_round = 0
        """The number of the newest quorum round when the last probe was sent. If the follower answers a later round and
        lacks the probe's entries, the probe was lost."""
        self.inflight: deque[tuple[int, int]] = deque()
        """(last index, bytes) of each AppendEntries with entries that is not acknowledged."""
        self.inflight_bytes = 0
        self.round_sent = 0
        self.acked_round = 0
        self.match_round = 0
        """The newest quorum round when `match` was last raised. Only a reply to a later round can show that the
        follower has lost entries since."""
        self.last_heard_ms = now_ms
        """When the follower last answered in this term. A new leader takes all followers as just heard."""
        self.goal = 0
        self.goal_ms = now_ms
        """When `goal` was set to the commit index of that moment. As long as the follower lacks that entry, it has been
        behind at least since then."""
        self.regressed = False
        """The follower has lost entries that it had acknowledged. It still gets entries, but counts for no quorum."""
        self.catching_up = False
        """The follower has needed a snapshot, and hasn't reached the end of the log since. For so long the log that it
        needs stays on the leader's disk."""
        self.older: Log | None = None
        """For a follower that is catching up: entries that are no longer in memory, and were read from disk."""
        self.asked: int | None = None
        """The first entry of those that the shell is reading for this follower; None if it reads none."""

    def sent(self, last_index: int, sent_bytes: int) -> None:
        """Note that entries up to `last_index` were sent. After a probe `next` moves only with the reply."""
        self.inflight.append((last_index, sent_bytes))
        self.inflight_bytes += sent_bytes
        if self.state is REPLICATE:
            self.next = last_index + 1

    def acked(self, index: int, newest_round: int) -> bool:
        """Note that the follower has acknowledged all entries up to `index`, so that more may be sent to it.

        Return False if it had acknowledged as much before. `newest_round` is the number of the newest quorum round.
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
        """If the follower has reached its goal, set it the next one: the present commit index.

        `behind_ms` tells for how long it has missed its goal.
        """
        if self.match >= self.goal:
            self.goal, self.goal_ms = commit_index, now_ms

    def behind_ms(self, now_ms: int) -> int:
        """For how long the follower has lacked an entry that is committed; 0 if it has reached the goal."""
        return 0 if self.match >= self.goal else now_ms - self.goal_ms

    def become_probe(self, next_index: int) -> None:
        """Send only one message at a time, from `next_index` on, until it is known where the logs match.

        Whatever is in flight is given up as lost.
        """
        self.state = PROBE
        self.next = max(next_index, self.match + 1)
        self.paused = False
        self._clear_window()

    def become_replicate(self, acked_round: int) -> None:
        """Send entries without waiting for each reply from now on, because it is known where the logs match.

        Go on after the entries that the probe has sent. But if the probe was sent before `acked_round`, the quorum
        round that the follower has answered, and its entries aren't acknowledged, they are lost and get sent again.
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
        self.older = self.asked = None

    def _clear_window(self) -> None:
        self.inflight.clear()
        self.inflight_bytes = 0
