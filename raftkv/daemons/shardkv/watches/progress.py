"""Tracks the read barriers with which a replica confirms that a watcher has missed no change.

A replica behind a partition looks idle. While watchers wait for a confirmation, the replica therefore passes one read
barrier per tick, for all of them. A *ticket* is the number of a barrier. A commit is acknowledged before its shards
apply it, so a confirmation also waits for the matching transactions that were prepared at the barrier.
"""

from __future__ import annotations

import random

from raftkv.machines.shardkv.machine import KvMachine
from raftkv.protocol.replies.watches import Filter, PollQuery


class WatchProgress:
    """The barriers of one replica. At most one is in flight."""

    def __init__(self, machine: KvMachine, rng: random.Random) -> None:
        self.passed = 0
        """The ticket of the last barrier that has passed."""
        self.is_barrier_wanted = False
        self.prepared: dict[tuple[int, bytes], int] = {}
        """For each (shard, txid) that was prepared at the last barrier, the ticket of the first barrier that saw it."""
        self._machine = machine
        self._rng = rng
        self._first_ticket = 0
        """Random, so that another replica's tickets aren't valid here."""
        self._is_in_flight = False

    def ticket_for(self, presented: int) -> int:
        """Return a poll's ticket: the one that it presents if that is valid here, else that of the next barrier."""
        if not self._first_ticket:
            self._first_ticket = (self._rng.getrandbits(28) << 32) + 2
            self.passed = self._first_ticket - 1
        newest = self.passed + (2 if self._is_in_flight else 1)
        ticket = presented if self._first_ticket <= presented <= newest else newest
        if ticket > self.passed:
            self.is_barrier_wanted = True
        return ticket

    def want_barrier(self, ticket: int) -> None:
        """Request a barrier, unless that of the ticket has passed or is in flight."""
        if ticket > self.passed + self._is_in_flight:
            self.is_barrier_wanted = True

    def begin_barrier(self) -> bool:
        """Return whether the caller has to start a read barrier now. It must then call `end_barrier`."""
        if not self.is_barrier_wanted or self._is_in_flight:
            return False
        self._is_in_flight, self.is_barrier_wanted = True, False
        return True

    def end_barrier(self, has_passed: bool) -> None:
        self._is_in_flight = False
        if has_passed:
            self.passed += 1
            writers = self._machine.participants.writers()
            self.prepared = {each: self.prepared.get(each, self.passed) for each in writers}

    def is_in_doubt(self, ticket: int, poll: PollQuery) -> bool:
        """Whether a transaction that was prepared at the ticket's barrier may still write a watched key."""
        for (shard, txid), seen_at in self.prepared.items():
            if seen_at <= ticket and poll.follows(shard) and may_write(self._machine, shard, txid, poll.filter):
                return True
        return False


def may_write(machine: KvMachine, number: int, txid: bytes, keys: Filter) -> bool:
    """Whether the transaction is prepared in shard `number`, with a write to one of the keys."""
    shard = machine.shards.serving.get(number)
    prepared = None if shard is None else shard.locks.prepared.get(txid)
    if prepared is not None:
        for key, _ in prepared.writes:
            if keys.matches(key):
                return True
    return False
