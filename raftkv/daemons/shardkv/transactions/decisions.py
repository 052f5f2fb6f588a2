"""Coordinator decisions that a group's leader has received but not yet applied.

No client waits for a decision to be logged, so it is delayed briefly to share the next entry. Meanwhile its writes are
exposed (*handed over*) to unconfirmed reads. Under contention, one entry thus holds a commit and the next transaction's
vote.

A write gets its version when it is applied, so the handover predicts the shard's next revision. A wrong prediction is
safe: the key is locked until this write, so no other write can give the key that version, and validation fails.
Only a shard's next commit can be predicted, so a decision whose keys are wanted moves ahead of the other delayed ones.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from raftkv.daemons.shardkv.serving import Serving
from raftkv.machines.commands.base import Command
from raftkv.machines.commands.transactions import TxnAbort, TxnDecide
from raftkv.machines.records import Found
from raftkv.machines.shardkv.machine import KvMachine

DELAY_S = 0.01
"""How long a decision waits at most for another command. It doesn't wait while a request here needs its keys."""


class Decisions:
    """The decisions at one leader."""

    def __init__(self, machine: KvMachine, serving: Serving) -> None:
        self.txn_commands_in_flight = 0
        """How many transaction commands other than `TxnCommit` were submitted here, and have no result yet."""
        self._machine = machine
        self._serving = serving
        self._held: dict[bytes, list[tuple[TxnDecide | TxnAbort, Callable[[], None]]]] = {}
        """The delayed decisions whose order is still open, by txid."""
        self._ordered: list[Callable[[], None]] = []
        """The delayed decisions that will be submitted first, in this order."""
        self._held_txids: set[bytes] = set()
        self._commits: dict[int, list[bytes]] = {}
        """For each shard, the txids of the commits that are ordered or submitted, but not applied yet."""
        self._timer: asyncio.TimerHandle | None = None

    def hold(self, command: TxnDecide | TxnAbort, submit: Callable[[], None]) -> None:
        """Hold back a commit or an abort until `flush` calls `submit`. Call `answered` when it has its result."""
        self._held.setdefault(command.txid, []).append((command, submit))
        self._held_txids.add(command.txid)
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(DELAY_S, self.flush)

    def answered(self, command: Command) -> None:
        if type(command) is TxnDecide and command.commit:
            for shard in command.shards:
                self._commits[shard].remove(command.txid)

    def flush(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            for txid in list(self._held):
                self._order(txid)
            ordered, self._ordered, self._held_txids, self._timer = self._ordered, [], set(), None
            for submit in ordered:
                submit()

    def hurry(self, txid: bytes) -> None:
        """Submit the decisions now if one of them ends this transaction."""
        if txid in self._held_txids:
            self.flush()

    def handed_over(self, shard: int, key: bytes) -> Found | None:
        """Return the value and the version that a commit is about to give the key; None if they aren't known."""
        participants = self._machine.participants
        txid = participants.prepared_writer(shard, key)
        if txid is None:
            return None
        if txid in self._held:
            self._order(txid)
        commits = self._commits.get(shard)
        found = participants.prepared_write(shard, key, commits[0]) if commits else None
        return None if found is None or self._writes_pending() else found

    def _order(self, txid: bytes) -> None:
        for command, submit in self._held.pop(txid):
            self._ordered.append(submit)
            if type(command) is TxnDecide:
                for shard in command.shards:
                    self._commits.setdefault(shard, []).append(txid)

    def _writes_pending(self) -> bool:
        """Whether other commands are in flight, which may raise revisions."""
        return self._serving.replica.writes.pending > self.txn_commands_in_flight
