"""Fences: log entries that permanently reject the commit of a transaction that has no record.

The leader logs a fence before it reports such a transaction's outcome, so that a late commit can't contradict the
report. For a client's query, the shards then determine the outcome, because the transaction may have committed without
a record. For a group that has prepared the transaction, the missing record means that it is aborted.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from raftkv.daemons.coordinator.leader import Leader, logged_state
from raftkv.daemons.coordinator.lost_coordinators import LostCoordinators
from raftkv.daemons.coordinator.open_transactions import OpenTransaction, wire_state
from raftkv.daemons.replica.proposals import propose, submit
from raftkv.machines.commands.coordinator import Fence, Settle, Unfence
from raftkv.machines.coordinator import TxnState
from raftkv.machines.group.participants import YES
from raftkv.machines.results import Result
from raftkv.protocol.errors import RaftKVError
from raftkv.protocol.replies.transactions import State


class Fences:
    """The fences of one leader."""

    def __init__(self, leader: Leader, lost: LostCoordinators) -> None:
        self._leader = leader
        self._lost = lost

    async def log(self, txn: OpenTransaction) -> TxnState:
        """Log a fence. Return FENCED, or the state in the transaction's record if it has one. Raise RaftKVError."""
        return logged_state(await propose(self._leader.replica, Fence(txn.txid, list(txn.shards))))

    async def settle(self, txn: OpenTransaction) -> TxnState | None:
        """Abort a fenced transaction in each shard that hasn't committed it, then log and return its outcome.

        If the shards have forgotten the outcome, remove the fence and return None.
        """
        leader = self._leader
        outcomes = await leader.send_decision(txn, False)
        await leader.failpoints.reach("coordinator got all outcomes")
        if leader.is_forgotten(outcomes):
            await leader.propose_until_applied(Unfence(txn.txid))
            return None
        return await leader.log_decision(Settle(txn.txid, YES in outcomes.values()))

    async def states_of_prepared(self, txids: Sequence[bytes]) -> dict[bytes, State]:
        """Return the states of transactions that a group has prepared. Those without a record are first aborted.

        A transaction of lost coordinators is reported as undecided, and its shards get the decision later.

        Raise a RaftKVError if a state can't be read or logged.
        """
        leader = self._leader
        leader.replica.check_readable()
        states: dict[bytes, State] = {}
        fences: dict[bytes, asyncio.Future[Result | RaftKVError]] = {}
        for txid in txids:
            record = leader.machine.record(leader.store.engine, txid)
            if self._lost.may_have_decided(txid):
                self._lost.start_resolving(txid)
                states[txid] = State.BEGUN
            elif record is None:
                fences[txid] = submit(leader.replica, Fence(txid, []))
            else:
                states[txid] = wire_state(record.state)
        for txid, fence in fences.items():
            states[txid] = wire_state(logged_state(await fence))
        return states
