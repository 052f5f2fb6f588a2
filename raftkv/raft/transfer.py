"""Leadership transfer (thesis §3.10): wait until the target has the whole log, then tell it to campaign immediately.

The leader rejects proposals during the transfer. After an election timeout it cancels the transfer and accepts them
again. Its read lease ends when it tells the target to campaign.

A damaged leader starts a transfer itself, as soon as another voter is up to date.
"""

from __future__ import annotations

from typing import Final

from raftkv.raft.actions import TransferEnded
from raftkv.raft.errors import ChangeRefused, NotLeader
from raftkv.raft.messages import TimeoutNow
from raftkv.raft.progress import Progress
from raftkv.raft.state import FOLLOWER, LEADER, NEVER_MS, RaftState

RETIRE_BACKOFF_MS_MAX: Final = 60_000
"""A damaged leader's transfers back off exponentially, because the other replicas may be damaged too."""


class Transfer:
    """Leadership transfer. `target` is the next leader, or None if no transfer is in progress."""

    __slots__ = ("deadline_ms", "retire_backoff_ms", "retire_ms", "state", "target")

    def __init__(self, state: RaftState) -> None:
        self.state = state
        self.target: int | None = None
        self.deadline_ms = NEVER_MS
        self.retire_ms = -NEVER_MS
        """The earliest time for the next transfer because of damage."""
        self.retire_backoff_ms = state.config.election_timeout_ms_max

    def start(self, target: int | None) -> None:
        state = self.state
        if state.role != LEADER:
            raise NotLeader(state.leader)
        if self.target is not None and target in (None, self.target):
            return
        if self.target is not None:
            raise ChangeRefused(f"leadership is already being transferred to replica {self.target}")
        if target == state.replica:
            raise ChangeRefused(f"replica {target} is already the leader")
        chosen = self._best() if target is None else state.progress.get(target)
        if chosen is None or chosen.replica not in state.membership.voters:
            raise ChangeRefused("there is no other voter" if target is None else f"replica {target} is not a voter")
        if chosen.regressed:
            raise ChangeRefused(f"replica {chosen.replica} lost part of its log and must be replaced")
        self.target = chosen.replica
        self.deadline_ms = state.now_ms + state.config.election_timeout_ms_max
        self.progressed(chosen)

    def _best(self) -> Progress | None:
        """Return the other voter with the highest match index; None if there is none.

        Ties go to the most recent reply, then to the lowest member ID.
        """
        candidates = self.state.election.counted
        return max(candidates, key=lambda p: (p.match, p.last_heard_ms, -p.replica), default=None)

    def progressed(self, p: Progress) -> None:
        """Send TimeoutNow to the target `p` if it has the whole log."""
        if p.match == self.state.log.last_index:
            self.send_timeout_now(p.replica)

    def send_timeout_now(self, target: int) -> None:
        self.state.reads.void_lease()
        self.state.send(target, TimeoutNow(self.state.term, self.state.replica))

    def heartbeat(self) -> None:
        """Resend TimeoutNow, which may have been lost. On a damaged leader, start a transfer."""
        p = self.state.progress.get(self.target) if self.target is not None else None
        if p is not None:
            self.progressed(p)
        elif self.state.is_damaged and self.state.now_ms >= self.retire_ms:
            self._retire()

    def _retire(self) -> None:
        """Transfer leadership to a random voter that responds and keeps up, if there is one."""
        state = self.state
        recent_ms = state.config.election_timeout_ms_min
        targets = [
            p.replica
            for p in state.election.counted
            if p.match >= state.replication.term_start
            and max(state.now_ms - p.last_heard_ms, p.behind_ms(state.now_ms)) < recent_ms
        ]
        if targets:
            self.retire_backoff_ms = min(2 * self.retire_backoff_ms, RETIRE_BACKOFF_MS_MAX)
            self.retire_ms = state.now_ms + self.retire_backoff_ms
            self.start(targets[int(state.rng.random() * len(targets))])

    def tick(self) -> None:
        if self.target is not None and self.state.now_ms >= self.deadline_ms:
            self.cancel()

    def cancel(self) -> None:
        assert self.target is not None
        self.state.out.append(TransferEnded(self.target))
        self.clear()

    def membership_changed(self) -> None:
        if self.target is not None and self.target not in self.state.membership.voters:
            self.cancel()

    def clear(self) -> None:
        self.target = None
        self.deadline_ms = NEVER_MS

    def leadership_begins(self) -> None:
        self.clear()

    def on_timeout_now(self, message: TimeoutNow) -> None:
        """On the target: campaign, if it is a voter and knows no leader but the sender."""
        if self.state.role == FOLLOWER and self.state.leader in (None, message.source):
            self.state.election.timeout_now()
