"""The follower's side of log replication (Raft §5.3; Figure 2, AppendEntries RPC).

The log is truncated only where an entry conflicts with the leader's. A conflict at or below the commit index proves
that committed entries are lost, and the replica stops. One reply covers all appends of an event-loop iteration, once
they are on disk. A new quorum round is echoed immediately, because confirming leadership needs no disk write.
"""

from __future__ import annotations

from raftkv.raft.actions import ClusterVersionAppended, Send
from raftkv.raft.cluster_version import ClusterVersion
from raftkv.raft.entry import Entry
from raftkv.raft.errors import SafetyViolation
from raftkv.raft.messages import AppendEntries, AppendReply
from raftkv.raft.replication import CLUSTER_VERSION, MEMBERSHIP
from raftkv.raft.state import FOLLOWER, LEADER, LEARNER, RaftState


class Following:
    """On a follower: appends the leader's entries, and acknowledges them in batches."""

    __slots__ = ("ack_index", "ack_round", "ack_term", "ack_to", "promised_index", "round_echoed", "state")

    def __init__(self, state: RaftState) -> None:
        self.state = state
        self.ack_to: int | None = None
        """The leader that gets a reply at the next `flush`; None if none is due."""
        self.ack_term = 0
        """The term of leader `ack_to`. `ack_index`, `ack_round`, `round_echoed` and `promised_index` are valid only in
        this term."""
        self.ack_index = 0
        """The last index up to which this log is known to match the leader's."""
        self.ack_round = 0
        """The leader's newest quorum round. Echoing it confirms that this replica still follows that leader."""
        self.round_echoed = 0
        self.promised_index = 0
        """The highest index whose acknowledgement is already emitted. The runtime sends it once the entries are
        durable."""

    def on_append(self, message: AppendEntries) -> None:
        state = self.state
        self.follow(message.source)
        if self.ack_term != state.term or self.ack_to not in (None, message.source):
            self.ack_to = None
            self.ack_term = state.term
            self.ack_index = self.ack_round = self.round_echoed = self.promised_index = 0
        log = state.log
        prev_index = message.prev_index
        entries = message.entries
        commit_index = state.commit_index
        if state.installing:
            entries = ()
        if prev_index < commit_index:
            entries = self._beyond_commit(prev_index, message.prev_term, entries)
            prev_index = commit_index
        elif log.term_at(prev_index) != message.prev_term:
            if prev_index == commit_index:
                raise SafetyViolation(
                    f"replica {state.replica}: committed entry {prev_index} has term "
                    f"{log.term_at(prev_index)}, but leader {message.source} has term {message.prev_term} there"
                )
            self._reject(message)
            return
        if entries:
            self._append_missing(entries)
            matched = entries[-1].index
        else:
            matched = prev_index
        if message.commit > commit_index and not state.installing:
            commit = message.commit if message.commit < matched else matched
            if commit > commit_index:
                state.replication.commit_to(commit)
        if self.ack_to is None:
            self.ack_to = message.source
            self.ack_index = matched
            self.ack_round = message.round
        else:
            if matched > self.ack_index:
                self.ack_index = matched
            if message.round > self.ack_round:
                self.ack_round = message.round

    def follow(self, leader: int) -> None:
        """Accept the sender of a leader-only message as this term's leader, and reset the election timer.

        Raise SafetyViolation if this replica leads the same term.
        """
        state = self.state
        if state.leader != leader or state.role not in (FOLLOWER, LEARNER):
            if state.role == LEADER:
                raise SafetyViolation(f"replicas {state.replica} and {leader} both lead term {state.term}")
            state.become_follower(state.term, leader)
        state.election.heard_leader()

    def _beyond_commit(self, prev_index: int, prev_term: int, entries: tuple[Entry, ...]) -> tuple[Entry, ...]:
        """Return the entries after this replica's commit index.

        Raise SafetyViolation if the skipped prefix conflicts with this log.
        """
        state = self.state
        log = state.log
        commit_index = state.commit_index
        known = entries[: commit_index - prev_index]
        pairs = [(prev_index, prev_term)]
        if known:
            pairs.append((known[-1].index, known[-1].term))
        for index, term in pairs:
            mine = log.term_at(index)
            if mine is not None and mine != term:
                raise SafetyViolation(
                    f"replica {state.replica}: committed entry {index} has term {mine}, but the leader's has "
                    f"term {term}"
                )
        return entries[len(known) :]

    def _append_missing(self, entries: tuple[Entry, ...]) -> None:
        """Append the entries that the log lacks. Truncate the log only at a conflicting entry (Figure 2)."""
        state = self.state
        log = state.log
        first = entries[0].index
        last = log.last_index
        if first <= last:
            known = 0
            for entry in entries:
                index = entry.index
                if index > last:
                    break
                if log.term_at(index) != entry.term:
                    if index <= state.commit_index:
                        raise SafetyViolation(f"replica {state.replica}: committed entry {index} would be truncated")
                    log.truncate(index)
                    state.changes.truncated(index)
                    break
                known += 1
            if known:
                entries = entries[known:]
                if not entries:
                    return
        log.extend(entries)
        for entry in entries:
            if entry.kind == MEMBERSHIP:
                state.changes.appended(entry)
            elif entry.kind == CLUSTER_VERSION:
                state.out.append(ClusterVersionAppended(ClusterVersion.decode(entry.data)))

    def _reject(self, message: AppendEntries) -> None:
        """Reject entries that fail the consistency check, with a hint of where the logs may still match.

        The hint is never below the commit index, because the logs match up to there.
        """
        state = self.state
        log = state.log
        hint = log.last_possible_match(message.prev_index, message.prev_term)
        if hint < state.commit_index:
            hint = state.commit_index
        term = log.term_at(hint)
        assert term is not None, (hint, log.start_index, log.last_index)
        state.send(
            message.source,
            AppendReply(
                state.term,
                state.replica,
                False,
                message.prev_index,
                hint,
                term,
                log.last_index,
                state.commit_index,
                message.round,
            ),
        )
        self.round_echoed = max(self.round_echoed, message.round)

    def reject_stale(self, source: int) -> None:
        """Send the current term to a leader of an older term, so that it steps down (thesis §4.2.3)."""
        state = self.state
        log = state.log
        state.send(
            source,
            AppendReply(state.term, state.replica, False, 0, 0, 0, log.last_index, state.commit_index, 0),
        )

    def flush(self) -> None:
        """Acknowledge all entries received since the last call. The reply is sent once they are durable.

        A new quorum round is echoed immediately in a separate reply, which covers only the entries that are already
        durable.
        """
        state = self.state
        to = self.ack_to
        if to is None:
            return
        self.ack_to = None
        if self.ack_term != state.term or state.leader != to:
            return
        stable = state.log.stable_index
        if stable >= self.ack_index:
            self._send_ack(to, self.ack_index, state.after())
            return
        if self.ack_round > self.round_echoed:
            self._send_ack(to, min(stable, self.ack_index), state.after())
        if self.ack_index > self.promised_index:
            self.promised_index = self.ack_index
            self._send_ack(to, self.ack_index, max(state.next_seq - 1, state.after()))

    def _send_ack(self, to: int, index: int, after: int) -> None:
        state = self.state
        self.round_echoed = max(self.round_echoed, self.ack_round)
        reply = AppendReply(
            state.term,
            state.replica,
            True,
            index,
            index,
            0,
            state.log.last_index,
            state.commit_index,
            self.ack_round,
        )
        state.out.append(Send(to, reply, after))
