"""The queue of linearizable reads that wait until the applied state is recent enough.

Before a leader serves a read, it must confirm that it is still the leader. One quorum round (ReadIndex), or a lease,
confirms that for all queued reads. The core numbers the rounds. A follower requests a round from its leader.

A read must never proceed before the core has released its round.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from raftkv.daemons.replica.delays import QueueingDelay
from raftkv.daemons.replica.timeline import Batch, Timeline
from raftkv.daemons.replica.waiting import Waiter, deliver_to_all
from raftkv.protocol.errors import NotLeader, RaftKVError
from raftkv.raft import errors as refusal
from raftkv.raft.core import Raft

ROUNDS_MAX: Final = 2
"""The most quorum rounds in flight. Further reads wait to share the next one."""
GATHERED_MAX: Final = 32
"""A smaller batch of reads may wait for more; see `gathers`."""
PENDING_READS_MAX: Final = 65_536
"""The most reads that may wait for a round to begin; further ones fail with `Busy`."""


class ReadQueue:
    """The reads of one replica that wait for a quorum round.

    Those in `own` wait for a round that this replica begins as the leader, and those in `forwarded` for one that it
    requests from its leader.
    """

    def __init__(
        self, raft: Raft, now_ms: Callable[[], int], not_leader: Callable[[], NotLeader], timeline: Timeline
    ) -> None:
        self._timeline = timeline
        self._raft = raft
        self._now_ms = now_ms
        self._not_leader = not_leader
        self._seen = 0  # how many reads were queued at the last call of `gathers`
        self.own: list[Waiter] = []
        self.forwarded: list[Waiter] = []
        self.rounds: dict[int, list[Waiter]] = {}
        """The reads of each round in flight, by the core's round number."""
        self.delay = QueueingDelay()
        self.client_queued_ms = 0
        """When the first client's read in `own` was queued; 0 if there is none."""
        self._times: dict[int, Batch] = {}
        """The times of each round. A forwarded one doesn't count for `delay`, so its `began_ms` is -1."""

    @property
    def is_full(self) -> bool:
        return len(self.own) + len(self.forwarded) >= PENDING_READS_MAX

    @property
    def is_empty(self) -> bool:
        """Whether no read is queued or in flight."""
        return not (self.own or self.forwarded or self.rounds)

    def gathers(self) -> bool:
        """Whether the reads in `own` should wait for one more event-loop iteration, because others keep arriving.

        They wait only while a round is in flight, so a single client is never delayed.
        """
        before, self._seen = self._seen, len(self.own)
        return len(self.rounds) > 0 and before < self._seen < GATHERED_MAX

    def begin_round(self) -> None:
        """As the leader, begin a round for all reads in `own`, unless ROUNDS_MAX rounds are in flight."""
        if len(self.rounds) < ROUNDS_MAX:
            reads, self.own = self.own, []
            self._seen = 0
            self._register(reads, forward=False)
            self.client_queued_ms = 0

    def begin_forwarded_round(self) -> None:
        """As a follower, request a round for all reads in `forwarded`, unless ROUNDS_MAX rounds are in flight."""
        if len(self.rounds) < ROUNDS_MAX:
            reads, self.forwarded = self.forwarded, []
            self._register(reads, forward=True)

    def _register(self, reads: list[Waiter], *, forward: bool) -> None:
        now_ms = self._now_ms()
        try:
            number = self._raft.read(now_ms, forward=forward)
        except refusal.RaftRefusal:
            deliver_to_all(reads, self._not_leader())
        else:
            self.rounds[number] = reads
            self._times[number] = self._timeline.begin(-1 if forward else now_ms, self.client_queued_ms)

    def release(self, first: int, last: int) -> None:
        """Release the reads of rounds `first` to `last`: the applied state is recent enough for them."""
        for number in range(first, last + 1):
            times = self._times.pop(number, None)
            if times is not None:
                times.disk_s, times.quorum_s = 0.0, self._timeline.waited_s(times)
                if times.began_ms >= 0:
                    self.delay.observe(self._now_ms(), times.began_ms, times.client_queued_ms)
            self._timeline.answering = times
            deliver_to_all(self.rounds.pop(number, []), None)
            self._timeline.answering = None

    def fail(self, first: int, last: int) -> None:
        """Refuse the reads of rounds `first` to `last`: there is no leader, or it has changed."""
        error = self._not_leader()
        for number in range(first, last + 1):
            self._times.pop(number, None)
            deliver_to_all(self.rounds.pop(number, []), error)

    def refuse_pending(self, error: RaftKVError) -> None:
        """Refuse all reads for which no round has begun."""
        reads, self.own, self.forwarded = self.own + self.forwarded, [], []
        self.client_queued_ms = 0
        deliver_to_all(reads, error)

    def refuse_rounds(self, error: RaftKVError) -> None:
        """Refuse the reads of all rounds in flight."""
        rounds, self.rounds = self.rounds, {}
        self._times.clear()
        for reads in rounds.values():
            deliver_to_all(reads, error)
