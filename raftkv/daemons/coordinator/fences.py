"""Fences: records in the coordinators' log that make the outcome of a transaction final.

A client that has lost the reply to its commit asks the coordinators to resolve the transaction:

1. The leader logs a fence. From then on it requests no votes for that txid.
2. It aborts the transaction in each shard that hasn't committed it, and waits for a shard that holds a vote.
3. It logs the outcome that the shards report, and replies.
4. It logs that the transaction has ended.

A txid that already has a record continues from the recorded state, so a new leader resumes from the records alone.
"""

from __future__ import annotations

import asyncio

from raftkv.daemons.coordinator.leader import Leader, is_forgotten, logged_state
from raftkv.daemons.coordinator.lost_coordinators import LostCoordinators
from raftkv.daemons.coordinator.open_transactions import OpenTransaction
from raftkv.daemons.replica.proposals import propose
from raftkv.machines.commands.coordinator import End, Fence, Settle, Unfence
from raftkv.machines.coordinator import TxnState
from raftkv.machines.shardkv.transactions.participants import YES
from raftkv.protocol.errors import RaftKVError

END_DELAY_S = 0.02
"""How long the leader waits before it logs that a transaction has ended, so that other transactions share the entry."""


class Fences:
    """Drives the transactions that have a record, at one leader."""

    def __init__(self, leader: Leader, lost: LostCoordinators) -> None:
        self._leader = leader
        self._lost = lost
        self._ended: list[bytes] = []
        """The transactions whose decision every shard has acknowledged, and whose end isn't logged yet."""
        self._has_ended = asyncio.Event()

    async def resolve(self, txn: OpenTransaction) -> None:
        """Fence a transaction unless it has a record, and drive it to its end."""
        leader = self._leader
        try:
            leader.replica.check_readable()
            if self._lost.may_have_decided(txn.txid) and not leader.machine.is_expired(txn.txid):
                await self._lost.resolve(txn)
                return
            state = logged_state(await propose(leader.replica, Fence(txn.txid, list(txn.shards))))
        except RaftKVError as error:
            leader.logged.fail(txn, error)
            return
        await leader.failpoints.reach("coordinator logged fence")
        await self.drive(txn, state)

    async def drive(self, txn: OpenTransaction, state: TxnState) -> None:
        """Take a transaction from its logged `state` to its end: settle a fence, reply, and notify the shards."""
        assert state != TxnState.BEGUN, "the takeover has aborted the transactions that had begun"
        leader = self._leader
        record = leader.machine.open.get(txn.txid)
        if record is not None:
            txn.shards = list(record.shards)
        was_fenced = state == TxnState.FENCED
        outcome = await self._settle(txn) if was_fenced else state
        if outcome is None:
            leader.expire(txn)
            return
        leader.logged.decided(txn, outcome, None)
        await leader.failpoints.reach("coordinator answered")
        if txn.txid in leader.machine.open:
            if not was_fenced:  # the shards of a fenced transaction logged its outcome before they answered
                await leader.send_decision(txn, outcome == TxnState.COMMITTED)
            await leader.failpoints.reach("coordinator got all acknowledgements")
            self._ended.append(txn.txid)
            self._has_ended.set()
        else:
            leader.logged.close(txn)

    async def _settle(self, txn: OpenTransaction) -> TxnState | None:
        """Abort a fenced transaction in each shard that hasn't committed it, then log and return its outcome.

        If the shards have forgotten the outcome, remove the fence and return None.
        """
        leader = self._leader
        outcomes = await leader.send_decision(txn, False)
        await leader.failpoints.reach("coordinator got all outcomes")
        if is_forgotten(outcomes):
            await leader.propose_until_applied(Unfence(txn.txid))
            return None
        return logged_state(await leader.propose_until_applied(Settle(txn.txid, YES in outcomes.values())))

    async def log_ends(self) -> None:
        """Log which transactions have ended, in batches, until the term ends."""
        logged = self._leader.logged
        while True:
            await self._has_ended.wait()
            await asyncio.sleep(END_DELAY_S)
            ended, self._ended = self._ended, []
            self._has_ended.clear()
            await self._leader.propose_until_applied(End(ended))
            for txid in ended:
                if txid in logged.by_txid:
                    logged.close(logged.by_txid[txid])
