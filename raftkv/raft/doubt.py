"""Decides when a doubtful follower has regained every entry that it may have lost (docs/decisions/0028-integrity.md).

The lost entries were acknowledged in the term of the restart or earlier. The leader's commit index doesn't bound them:
an acknowledgement may still be in flight, and commit its entry later. One durable entry ends the doubt, because the log
then matches its leader's up to there (Raft §5.3):

* an entry of a later term, whose leader has all entries that earlier terms can commit (Raft §5.4); or
* the last entry that the leader of the same term had after the restart. The follower asks for its index, since a
  heartbeat neither says where the leader's log ends, nor proves that it was sent after the restart.
"""

from __future__ import annotations

from raftkv.raft.messages import LogEndReply, LogEndRequest
from raftkv.raft.state import LEADER, RaftState


class Doubt:
    """Both sides of the LogEndRequest. The doubt also ends when the replica wins an election (`election.py`)."""

    __slots__ = ("ask_ms", "context", "end_index", "state", "term")

    def __init__(self, state: RaftState) -> None:
        self.state = state
        self.term = state.term
        """The term at the restart."""
        self.end_index: int | None = None
        """The last index of that term's leader, once it has replied."""
        self.context = state.rng.getrandbits(60) if state.is_doubtful else 0
        """Distinguishes this run's requests from those before the restart."""
        self.ask_ms = state.now_ms

    def flush(self) -> None:
        """On a doubtful replica: end the doubt if possible, or ask the leader, at most once per heartbeat interval."""
        state = self.state
        if self.has_regained_entries():
            state.end_doubt()
        elif (
            self.end_index is None
            and state.term == self.term
            and state.leader is not None
            and state.now_ms >= self.ask_ms
        ):
            self.ask_ms = state.now_ms + state.config.heartbeat_ms
            state.send(state.leader, LogEndRequest(state.term, state.replica, self.context))

    def has_regained_entries(self) -> bool:
        log = self.state.log
        term = log.term_at(log.stable_index)
        if term is None or term < self.term:
            return False
        return term > self.term or (self.end_index is not None and log.stable_index >= self.end_index)

    def on_request(self, message: LogEndRequest) -> None:
        state = self.state
        if state.role == LEADER:
            state.send(message.source, LogEndReply(state.term, state.replica, message.context, state.log.last_index))

    def on_reply(self, message: LogEndReply) -> None:
        if message.context == self.context and self.end_index is None:
            self.end_index = message.last_index
