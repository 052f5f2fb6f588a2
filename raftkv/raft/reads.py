"""Linearizable reads that write nothing to the log: ReadIndex, leases, forwarding by followers (Raft §8; thesis §6.4).

Before a read is served, a quorum confirms the leader in a round that *began after* the read was registered. All reads
of one event-loop iteration share a round. A leader delays reads until it has committed the no-op of its own term,
because until then its commit index may be stale. With `RaftConfig.lease_reads`, a recently confirmed round is
sufficient: it gives the leader a lease.

Reads start a round only while fewer than `ROUNDS_MAX` are in flight. Otherwise they join the next one, so they can't
flood a leader that gets no responses.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from typing import Final

from raftkv.raft.actions import ReadFailed, ReadReady
from raftkv.raft.errors import NotLeader
from raftkv.raft.messages import ReadIndexReply, ReadIndexRequest
from raftkv.raft.state import LEADER, NEVER_MS, RaftState

ROUNDS_MAX: Final = 2
SENT_ROUNDS_KEPT_MAX: Final = 128
"""The number of quorum rounds whose send time the leader keeps. A lease starts when its round is sent, so older rounds
can't extend it."""

# Positions in the record of a quorum round that was sent
_ROUND: Final = 0
_SENT_MS: Final = 1


@dataclass(slots=True)
class Batch:
    """Reads that share one quorum round.

    `first` … `last` are the IDs of the local reads; there are none if `last` < `first`.
    """

    first: int
    last: int
    remote: list[tuple[int, int]]
    """(follower, context) of each ReadIndexRequest in the batch."""
    round: int = 0
    index: int = 0
    deadline_ms: int = NEVER_MS


class Reads:
    """This replica's pending reads and, on the leader, its lease."""

    __slots__ = (
        "batches",
        "context",
        "forwarded",
        "lease_until_ms",
        "lease_void",
        "next_id",
        "queued",
        "sent_rounds",
        "state",
        "waiting",
    )

    def __init__(self, state: RaftState) -> None:
        self.state = state
        self.next_id = 1
        self.queued: Batch | None = None
        """Reads that wait for the next quorum round. On a follower, the next `flush` forwards them to the leader."""
        self.batches: deque[Batch] = deque()
        """On the leader: reads that wait for a quorum to acknowledge their round, oldest first."""
        self.forwarded: dict[int, Batch] = {}
        """On a follower: reads that wait for a ReadIndexReply, by request context."""
        self.waiting: list[Batch] = []
        """Confirmed reads that wait until the state machine has applied their `index`."""
        # Contexts must not repeat after a restart: a late reply to an earlier request would carry a stale index.
        self.context = state.rng.getrandbits(40) << 20
        self.sent_rounds: deque[tuple[int, int]] = deque(maxlen=SENT_ROUNDS_KEPT_MAX)
        self.lease_until_ms = 0
        self.lease_void = False
        """Whether this leader has sent a TimeoutNow, which disables leases for the term.

        A lease relies on voters rejecting other candidates, but they do vote for the target of a TimeoutNow.
        """

    # ---- registering

    def read(self, *, forward: bool) -> int:
        state = self.state
        if state.role != LEADER and not (forward and state.leader is not None):
            raise NotLeader(state.leader)
        read_id = self.next_id
        self.next_id = read_id + 1
        if self.queued is None:
            if self.lease_valid():
                self._confirmed(Batch(read_id, read_id, [], index=state.commit_index))
                return read_id
            self.queued = Batch(read_id, read_id, [])
        elif self.queued.last < self.queued.first:
            self.queued.first = self.queued.last = read_id
        else:
            self.queued.last = read_id
        return read_id

    def on_request(self, message: ReadIndexRequest) -> None:
        """On the leader: queue a follower's request for a read index."""
        state = self.state
        if state.role != LEADER:
            self.refuse(message)
            return
        if self.queued is None:
            self.queued = Batch(0, -1, [])
        self.queued.remote.append((message.source, message.context))

    def refuse(self, message: ReadIndexRequest) -> None:
        state = self.state
        state.send(message.source, ReadIndexReply(state.term, state.replica, message.context, -1))

    def flush(self) -> None:
        """Start a quorum round for the queued reads, if allowed. A follower forwards them instead."""
        queued = self.queued
        if queued is None:
            return
        state = self.state
        if state.role != LEADER:
            self._forward(queued)
        elif state.replication.has_committed_in_term and len(self.batches) < ROUNDS_MAX:
            state.replication.begin_round()

    def _forward(self, queued: Batch) -> None:
        state = self.state
        self.queued = None
        if state.leader is None:
            self._fail(queued)
            return
        self.context += 1
        queued.deadline_ms = state.now_ms + state.config.election_timeout_ms_max
        self.forwarded[self.context] = queued
        state.send(state.leader, ReadIndexRequest(state.term, state.replica, self.context))

    # ---- rounds

    def leadership_begins(self) -> None:
        self.sent_rounds.clear()
        self.lease_until_ms = 0
        self.lease_void = False

    def round_began(self, round_number: int) -> None:
        """On the leader: attach all queued reads to the quorum round that has just started.

        They stay queued while the commit index may be stale (Raft §8).
        """
        state = self.state
        self.sent_rounds.append((round_number, state.now_ms))
        if self.queued is not None and state.replication.has_committed_in_term:
            batch, self.queued = self.queued, None
            batch.round = round_number
            batch.index = state.commit_index
            self.batches.append(batch)
        if len(state.membership.voters) == 1:
            self.round_acked(round_number)

    def round_acked(self, round_number: int) -> None:
        """Confirm the reads of all rounds that a quorum has acknowledged, and extend the lease."""
        state = self.state
        sent = self.sent_rounds
        if not self.batches and not state.config.lease_reads:
            return
        election = state.election
        confirmed = election.quorum_of([p.acked_round for p in election.counted], state.round)
        lease_from = -NEVER_MS
        while sent and sent[0][_ROUND] <= confirmed:
            lease_from = sent.popleft()[_SENT_MS]
        if state.config.lease_reads and not self.lease_void:
            self.lease_until_ms = max(self.lease_until_ms, lease_from + state.config.lease_ms)
        while self.batches and self.batches[0].round <= confirmed:
            self._confirmed(self.batches.popleft())

    def lease_valid(self) -> bool:
        """Whether this replica is the leader and holds a lease, so that it may serve reads without a quorum round.

        This is safe only if clock drift between the replicas is bounded (thesis §6.4.1).
        """
        state = self.state
        return (
            state.config.lease_reads
            and state.role == LEADER
            and not self.lease_void
            and state.now_ms < self.lease_until_ms
            and state.replication.has_committed_in_term
        )

    def void_lease(self) -> None:
        self.lease_void = True
        self.lease_until_ms = 0

    # ---- results

    def on_reply(self, message: ReadIndexReply) -> None:
        batch = self.forwarded.pop(message.context, None)
        if batch is None:
            return
        if message.index < 0:
            self._fail(batch)
            return
        batch.index = message.index
        self._confirmed(batch)

    def _confirmed(self, batch: Batch) -> None:
        state = self.state
        for follower, context in batch.remote:
            state.send(follower, ReadIndexReply(state.term, state.replica, context, batch.index))
        batch.remote = []
        if batch.last < batch.first:
            return
        if state.applied_index >= batch.index:
            state.out.append(ReadReady(batch.first, batch.last, batch.index))
        else:
            self.waiting.append(batch)

    def _fail(self, batch: Batch) -> None:
        for follower, context in batch.remote:
            self.state.send(follower, ReadIndexReply(self.state.term, self.state.replica, context, -1))
        if batch.last >= batch.first:
            self.state.out.append(ReadFailed(batch.first, batch.last))

    def applied(self) -> None:
        """Release the reads whose index the state machine has applied."""
        if not self.waiting:
            return
        state = self.state
        applied = state.applied_index
        for batch in self.waiting:
            if batch.index <= applied:
                state.out.append(ReadReady(batch.first, batch.last, batch.index))
        self.waiting = [batch for batch in self.waiting if batch.index > applied]

    def fail_unconfirmed(self) -> None:
        """Fail all unconfirmed reads, because the leader has changed or is unknown.

        Confirmed reads remain valid, because their index is committed.
        """
        batches = list(self.batches)
        self.batches.clear()
        batches.extend(self.forwarded.values())
        self.forwarded = {}
        if self.queued is not None:
            batches.append(self.queued)
            self.queued = None
        for batch in sorted(batches, key=lambda batch: batch.first):
            self._fail(batch)

    def next_deadline_ms(self) -> int:
        deadline = NEVER_MS
        for batch in self.forwarded.values():
            deadline = min(deadline, batch.deadline_ms)
        for batch in self.waiting:
            deadline = min(deadline, batch.deadline_ms)
        return deadline

    def tick(self) -> None:
        """Fail forwarded reads whose reply hasn't arrived, or whose index isn't applied, by their deadline."""
        now_ms = self.state.now_ms
        for context, batch in list(self.forwarded.items()):
            if batch.deadline_ms <= now_ms:
                del self.forwarded[context]
                self._fail(batch)
        for batch in self.waiting:
            if batch.deadline_ms <= now_ms:
                self._fail(batch)
        self.waiting = [batch for batch in self.waiting if batch.deadline_ms > now_ms]
