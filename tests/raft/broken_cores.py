"""Raft cores that each lack one safety rule, and the invariants that must detect it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from raftkv.raft.actions import Action, HardState, Persist, Send
from raftkv.raft.changes import Changes
from raftkv.raft.core import Raft
from raftkv.raft.doubt import Doubt
from raftkv.raft.election import Election
from raftkv.raft.entry import Entry
from raftkv.raft.following import Following
from raftkv.raft.log import Log
from raftkv.raft.messages import AppendEntries, AppendReply, LogEndReply, LogEndRequest, RequestVote
from raftkv.raft.reads import Reads
from raftkv.raft.replication import Replication
from tests.raft.scenarios import (
    figure_8,
    late_acknowledgement,
    overwritten_twice,
    stale_ack,
    two_memberships,
    vote_and_reboot,
)


class CommitsOldTerms(Replication):
    """Raft §5.4.2 is off: entries of earlier terms are committed by counting."""

    def may_commit(self, index: int) -> bool:
        return True


class NoBarrier(Changes):
    """The own-term barrier of membership changes off."""

    def may_change(self) -> bool:
        return True


class CountsAnyAck(Replication):
    """Acks count for reads whichever round they answer."""

    def on_reply(self, message: AppendReply) -> None:
        super().on_reply(replace(message, round=self.state.round))


class ReadsBeforeNoop(Reads):
    """Reads are not held until the leader has committed in its term."""

    def flush(self) -> None:
        if self.queued is not None and self.state.role == "leader":
            self.state.replication.begin_round()
        else:
            super().flush()

    def round_began(self, round_number: int) -> None:
        term_start = self.state.replication.term_start
        self.state.replication.term_start = 0
        super().round_began(round_number)
        self.state.replication.term_start = term_start


class VotesForAnybody(Election):
    """Raft §5.4.1 is off: a vote is granted whatever the candidate's log."""

    def on_request(self, message: RequestVote) -> None:
        message = RequestVote(message.term, message.source, 1 << 40, 1 << 40, message.pre, message.transfer)
        super().on_request(message)


class CountsItselfAtOnce(Log):
    """The leader counts itself before its own fsync."""

    def queue(self, seq: int) -> tuple[Entry, ...]:
        entries = super().queue(seq)
        self.stable_index = self.last_index
        return entries


class ForgetsOverwrites(Log):
    """The ABA rule off: an old fsync vouches for entries that have replaced those it wrote."""

    def truncate(self, index: int) -> None:
        before = [list(completion) for completion in self.pending]
        super().truncate(index)
        for completion, (_, last) in zip(self.pending, before, strict=True):
            completion[1] = last


class CommitsUnmatched(Following):
    """The commit index follows the leader's beyond what is known to match."""

    def on_append(self, message: AppendEntries) -> None:
        super().on_append(message)
        state = self.state
        commit = min(message.commit, state.log.last_index)
        if commit > state.commit_index and state.leader == message.source and not state.installing:
            state.replication.commit_to(commit)


class CutsAlways(Following):
    """Every append cuts the log behind its entries, conflict or not."""

    def on_append(self, message: AppendEntries) -> None:
        self.follow(message.source)
        state = self.state
        end = message.prev_index + len(message.entries)
        known = state.log.term_at(message.prev_index) == message.prev_term
        if known and state.commit_index <= end < state.log.last_index and not state.installing:
            state.log.truncate(end + 1)
            state.changes.truncated(end + 1)
        super().on_append(message)


class ReportsCommitIndex(Doubt):
    """A doubt ends at the leader's commit index instead of its last index."""

    def on_request(self, message: LogEndRequest) -> None:
        state = self.state
        state.send(message.source, LogEndReply(state.term, state.replica, message.context, state.commit_index))


def part(name: str, kind: type) -> Callable[..., Raft]:
    """A Raft with one part replaced."""

    def make(*args: Any, **start: Any) -> Raft:
        raft = Raft(*args, **start)
        state = raft.state
        if name == "changes":
            state.changes = kind(state, start["start_membership"])
        elif name == "log":
            state.log = kind(start["start_index"], start["start_term"], start["timestamp_ms"], start["entries"])
        elif name == "following":
            raft._following = kind(state)
            raft._handlers[AppendEntries] = raft._following.on_append
            state.snapshots.following = raft._following
        elif name == "doubt":
            raft._handlers[LogEndRequest] = kind(state).on_request
        else:
            setattr(state, name, kind(state))
        return raft

    return make


class ForgetsVotes(Raft):
    """The vote is not written to disk."""

    def take_actions(self) -> list[Action]:
        actions = super().take_actions()
        for action in actions:
            if isinstance(action, Persist) and action.hard_state is not None:
                action.hard_state = HardState(action.hard_state.term, None)
        return actions


class AcksBeforeSync(Raft):
    """A follower acknowledges entries that are not on its disk yet."""

    def take_actions(self) -> list[Action]:
        actions = super().take_actions()
        for action in actions:
            if isinstance(action, Send) and isinstance(action.message, AppendReply):
                action.after = 0
        return actions


RANDOM: dict[str, tuple[Callable[..., Raft], set[str]]] = {
    "up-to-date check": (part("election", VotesForAnybody), {"LeaderCompleteness", "SafetyViolation"}),
    "self-count after fsync": (part("log", CountsItselfAtOnce), {"CommittedOnQuorum"}),
    "ack after fsync": (AcksBeforeSync, {"CommittedOnQuorum"}),
    "no-op before reads": (part("reads", ReadsBeforeNoop), {"LinearizableRead"}),
    "commit only what matches": (part("following", CommitsUnmatched), {"StateMachineSafety", "SafetyViolation"}),
    "cut only conflicts": (part("following", CutsAlways), {"CommittedOnQuorum", "LeaderCompleteness"}),
}

DIRECTED: dict[str, tuple[Callable[..., Raft], Callable[..., object], set[str]]] = {
    "own-term commit": (part("replication", CommitsOldTerms), figure_8, {"LeaderCompleteness"}),
    "vote persistence": (ForgetsVotes, vote_and_reboot, {"ElectionSafety"}),
    "own-term barrier": (part("changes", NoBarrier), two_memberships, {"LeaderCompleteness"}),
    "ABA rule": (part("log", ForgetsOverwrites), overwritten_twice, {"AckedBeforeDurable"}),
    "fresh round for reads": (part("replication", CountsAnyAck), stale_ack, {"LinearizableRead"}),
    "doubt outlasts late acks": (part("doubt", ReportsCommitIndex), late_acknowledgement, {"LeaderCompleteness"}),
}
