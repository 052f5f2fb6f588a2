"""Invariants of each state and of each step between states (Raft, Figure 3; LogCabin's Invariants).

Tests and the simulator run these checks after every step, so their cost is bounded by what the step changed.
`ReplicaChecker` checks one replica, and `ClusterChecker` all replicas together. Neither modifies a replica.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NoReturn

from raftkv.raft.core import Raft
from raftkv.raft.entry import Entry
from raftkv.raft.progress import PROBE, SENT_BYTES, SNAPSHOT
from raftkv.raft.quorum import quorum_size
from raftkv.raft.state import CANDIDATE, FOLLOWER, LEADER, LEARNER, PRECANDIDATE


class InvariantViolation(AssertionError):
    """The invariant `name` doesn't hold. Ablation tests disable a safety rule and expect a specific name."""

    def __init__(self, name: str, detail: str) -> None:
        super().__init__(f"{name}: {detail}")
        self.name = name


def violated(name: str, detail: object) -> NoReturn:
    raise InvariantViolation(name, str(detail))


class ReplicaChecker:
    """Checks one replica's state, and each step's changes to it. A restarted replica needs a new checker."""

    def __init__(self, raft: Raft) -> None:
        self.term = raft.term
        self.vote = raft.vote
        self.role = raft.role
        self.commit_index = raft.commit_index
        self.applied_index = raft.applied_index
        self.start_index = raft.start_index
        self.persisted_seq = 0
        self.entries: list[Entry] = []
        """The log's entries at the last check, from index `entries_start` + 1 on. Entries are immutable, so the same
        object means the same entry."""
        self.entries_start = raft.start_index
        self.truncated = 0
        """The number of steps in which the replica truncated its log."""

    def check(self, raft: Raft) -> list[Entry]:
        """Check the replica's state, and its changes since the last call. Raise InvariantViolation.

        Return the newly appended entries.
        """
        self._check_state(raft)
        self._check_delta(raft)
        new = self._new_entries(raft)
        self.term, self.vote, self.role = raft.term, raft.vote, raft.role
        self.commit_index, self.applied_index = raft.commit_index, raft.applied_index
        self.start_index = raft.start_index
        self.persisted_seq = raft.state.persisted_seq
        return new

    def _check_state(self, raft: Raft) -> None:
        state = raft.state
        log = state.log
        bounds = (log.start_index, state.applied_index, state.emitted_index, state.commit_index, log.last_index)
        if list(bounds) != sorted(bounds):
            violated("IndexOrder", f"start ≤ applied ≤ emitted ≤ commit ≤ last: {bounds}")
        if not log.stable_index <= max(log.queued_index, log.start_index) <= log.last_index:
            violated("IndexOrder", (log.stable_index, log.queued_index, log.last_index))
        if log.last_index - log.start_index != len(log.entries) or log.bytes < 0:
            violated("LogAccounting", (log.start_index, log.last_index, len(log.entries), log.bytes))
        if state.term < log.last_term:
            violated("TermOfLog", f"term {state.term} is below its log's {log.last_term}")
        if state.role not in (FOLLOWER, LEARNER, PRECANDIDATE, CANDIDATE, LEADER):
            violated("Role", state.role)
        if state.role == CANDIDATE and state.vote != state.replica:
            violated("CandidateVotesForItself", state.vote)
        if (state.role == LEADER) != (state.leader == state.replica):
            violated("Role", f"{state.role} and its leader is {state.leader}")
        if state.role in (CANDIDATE, PRECANDIDATE) and not state.is_voter:
            violated("OnlyVotersCampaign", state.membership)
        newest_index, newest = state.changes.history[-1]
        if newest is not state.membership or newest_index > log.last_index:
            violated("MembershipInForce", (newest_index, log.last_index))
        if state.role == LEADER:
            self._check_leader(raft)
        elif state.progress or state.snapshots.streams or state.reads.batches or state.transfer.target is not None:
            violated("NoLeaderStateOnOthers", state.role)

    def _check_leader(self, raft: Raft) -> None:
        state = raft.state
        log = state.log
        if state.installing or state.snapshots.reception is not None:
            violated("LeaderTakesNoSnapshot", state.installing)
        members = set(state.membership.members) - {state.replica}
        if set(state.progress) != members:
            violated("ProgressOfMembers", (sorted(state.progress), sorted(members)))
        if log.last_term != state.term and log.last_index > log.start_index:
            violated("LeaderOpensTerm", "no entry of the leader's own term at the end of its log")
        config = state.config
        for p in state.progress.values():
            if not p.match < p.next <= log.last_index + 1 or p.match > log.last_index:
                violated("ProgressOrder", (p.replica, p.match, p.next, log.last_index))
            if p.inflight_bytes != sum(sent for _, sent in p.inflight):
                violated("WindowAccounting", (p.replica, p.inflight_bytes))
            if len(p.inflight) > config.inflight_messages_max:
                violated("WindowBound", (p.replica, len(p.inflight)))
            if len(p.inflight) > 1 and p.inflight_bytes - p.inflight[-1][SENT_BYTES] >= config.inflight_bytes_max:
                violated("WindowBound", (p.replica, p.inflight_bytes))
            if p.state is PROBE and len(p.inflight) > 1:
                violated("OneProbeAtATime", (p.replica, len(p.inflight)))
            if (p.state is SNAPSHOT) != (p.replica in state.snapshots.streams):
                violated("StreamOfState", (p.replica, p.state))
            if p.state is SNAPSHOT and not (p.catching_up and p.disk_batch is None and p.asked is None):
                violated("CatchUpAfterSnapshot", (p.replica, p.catching_up, p.asked))
            if p.disk_batch is not None and (not p.catching_up or p.disk_batch.last_index > state.commit_index):
                violated("OnlyCommittedReadBack", (p.replica, p.disk_batch.last_index, state.commit_index))
        waiting = log.entries[state.commit_index - log.start_index :]
        if len(waiting) < 64 and state.replication.uncommitted_bytes != sum(e.size_bytes for e in waiting):
            violated("UncommittedBytes", state.replication.uncommitted_bytes)

    def _check_delta(self, raft: Raft) -> None:
        if raft.term < self.term:
            violated("TermNeverFalls", (self.term, raft.term))
        if raft.term == self.term and self.vote is not None and raft.vote != self.vote:
            violated("OneVoteATerm", (raft.term, self.vote, raft.vote))
        if raft.commit_index < self.commit_index:
            violated("CommitNeverFalls", (self.commit_index, raft.commit_index))
        if raft.applied_index < self.applied_index:
            violated("AppliedNeverFalls", (self.applied_index, raft.applied_index))
        if raft.start_index < self.start_index:
            violated("StartNeverFalls", (self.start_index, raft.start_index))
        if raft.state.persisted_seq < self.persisted_seq:
            violated("PersistedNeverFalls", (self.persisted_seq, raft.state.persisted_seq))
        if raft.role == LEADER and self.role != LEADER and self.role not in (CANDIDATE, PRECANDIDATE, FOLLOWER):
            violated("Role", f"{self.role} became leader")

    def _new_entries(self, raft: Raft) -> list[Entry]:
        log = raft.state.log
        seen, seen_start = self.entries, self.entries_start
        if log.start_index > seen_start:
            del seen[: log.start_index - seen_start]
            seen_start = self.entries_start = log.start_index
        entries = log.entries
        common = min(len(seen), len(entries))
        while common and seen[common - 1] is not entries[common - 1]:
            common -= 1
        if common < len(seen):
            self.truncated += 1
            if raft.role == LEADER and self.role == LEADER and raft.term == self.term:
                violated("LeaderAppendOnly", f"entry {seen_start + common + 1} was replaced")
            if seen_start + common < self.commit_index and log.start_index < self.commit_index:
                violated("CommittedNeverCut", (seen_start + common + 1, self.commit_index))
        new = entries[common:]
        del seen[common:]
        seen.extend(new)
        before = entries[common - 1] if common else None
        for entry in new:
            if before is not None and (
                entry.index != before.index + 1 or entry.term < before.term or entry.timestamp_ms < before.timestamp_ms
            ):
                violated("LogGrowsInOrder", (before, entry))
            before = entry
        return new


class ClusterChecker:
    """Checks the invariants across all replicas over a whole run (Raft, Figure 3)."""

    def __init__(self) -> None:
        self.leaders: dict[int, int] = {}
        self.known: dict[tuple[int, int], tuple[bytes, int]] = {}
        """Every entry that any log has had: (index, term) → (encoded entry, term of the entry before it)."""
        self.committed: dict[int, Entry] = {}
        self.commit_index = 0
        self.commit_term = 0
        self._seen_commit: dict[int, int] = {}

    def restarted(self, replica: int, applied_index: int) -> None:
        self._seen_commit[replica] = applied_index

    def check(self, raft: Raft, new: list[Entry], is_durable: Callable[[int, int, int], bool] | None = None) -> None:
        """Check the cluster after a step of `raft`, which appended the `new` entries.

        `is_durable(replica, index, term)` returns whether a replica's disk has that entry, or a state that includes it.
        """
        if raft.role == LEADER:
            self._check_leader(raft)
        if new:
            self._check_matching(raft, new)
        seen = self._seen_commit.get(raft.replica, 0)
        if raft.commit_index > seen:
            self._check_commit(raft, seen, is_durable)
            self._seen_commit[raft.replica] = raft.commit_index

    def _check_leader(self, raft: Raft) -> None:
        known = self.leaders.setdefault(raft.term, raft.replica)
        if known != raft.replica:
            violated("ElectionSafety", f"replicas {known} and {raft.replica} lead term {raft.term}")
        if raft.term > self.commit_term and self.commit_index > raft.start_index:
            entry = self.committed[self.commit_index]
            if raft.term_at(self.commit_index) != entry.term:
                violated(
                    "LeaderCompleteness",
                    f"leader {raft.replica} of term {raft.term} lacks entry {entry.index} of term {entry.term}",
                )

    def _check_matching(self, raft: Raft, new: list[Entry]) -> None:
        before = raft.term_at(new[0].index - 1)
        for entry in new:
            fact = (entry.encoded, before if before is not None else -1)
            if self.known.setdefault((entry.index, entry.term), fact) != fact:
                violated("LogMatching", f"two logs differ at or before ({entry.index}, {entry.term})")
            before = entry.term

    def _check_commit(self, raft: Raft, seen: int, is_durable: Callable[[int, int, int], bool] | None) -> None:
        for index in range(max(seen, raft.start_index) + 1, raft.commit_index + 1):
            entry = raft.state.log.entry_at(index)
            known = self.committed.setdefault(index, entry)
            if known.encoded != entry.encoded:
                violated("StateMachineSafety", f"replica {raft.replica} committed another entry at {index}")
        if raft.commit_index > self.commit_index:
            self.commit_index = raft.commit_index
            self.commit_term = raft.term
            if is_durable is not None and raft.commit_index > raft.start_index:
                self._check_quorum(raft, is_durable)

    def _check_quorum(self, raft: Raft, is_durable: Callable[[int, int, int], bool]) -> None:
        index = raft.commit_index
        entry = self.committed[index]
        membership = raft.membership
        holders = [voter for voter in membership.voters if is_durable(voter, index, entry.term)]
        if len(holders) < quorum_size(len(membership.voters)):
            violated(
                "CommittedOnQuorum",
                f"entry {index} of term {entry.term} is on the disks of {holders} of {membership.voters} only",
            )
