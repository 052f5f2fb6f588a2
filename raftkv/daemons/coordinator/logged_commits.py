"""Resolves the *logged commits* that data from below cluster version 2 may hold in doubt. No new one ever begins.

Such a transaction is prepared in its shards with `TxnPrepare`, and its record in the coordinators' log decides it:

    no record    its leader crashed before logging BEGIN; this module logs an abort
    BEGUN        the takeover aborts it
    decided      the takeover resends the decision (`fences.py`), unless the transaction has ended

A leader learns of prepared transactions from the groups: at its takeover, and when a group asks about them. It must
never abort one whose record says that it is committed, because other shards may have applied it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence

from raftkv.daemons.coordinator.broadcasts import BACKOFF_S_MAX, BACKOFF_S_MIN
from raftkv.daemons.coordinator.leader import Leader, logged_state
from raftkv.daemons.coordinator.lost_coordinators import LostCoordinators
from raftkv.daemons.coordinator.open_transactions import OpenTransaction, wire_state
from raftkv.daemons.replica.proposals import submit
from raftkv.daemons.server.client_connection import ClientConnection
from raftkv.machines.commands.coordinator import Fence
from raftkv.machines.results import Result
from raftkv.protocol.errors import Busy, RaftKVError
from raftkv.protocol.replies.transactions import State

DOUBT_REQUESTS_MAX = 256
"""How many DOUBT requests may be in progress."""


class LoggedCommits:
    """One leader's work on the logged commits that groups have prepared."""

    def __init__(self, leader: Leader, lost: LostCoordinators) -> None:
        self._leader = leader
        self._lost = lost
        self._doubt_requests = 0

    def doubt(self, client: ClientConnection, request_id: int, txids: Sequence[bytes]) -> None:
        """Reply with the state of each transaction, to a group that has prepared them and received no decision."""
        if self._doubt_requests >= DOUBT_REQUESTS_MAX:
            raise Busy("too many queries about in-doubt transactions are in progress")
        self._doubt_requests += 1
        self._leader.groups.start(self._answer_doubt(client, request_id, txids), "doubt")

    async def _answer_doubt(self, client: ClientConnection, request_id: int, txids: Sequence[bytes]) -> None:
        try:
            states = await self._states(txids)
        except RaftKVError as error:
            client.refuse(request_id, error)
        else:
            client.reply(request_id, [[txid, int(state)] for txid, state in states.items()])
        self._doubt_requests -= 1

    async def decide(self, prepared: Mapping[bytes, list[int]]) -> None:
        """Send the decision to the shards in `prepared`, by txid, unless the transaction's record already does."""
        leader = self._leader
        backoff_s = BACKOFF_S_MIN
        while True:
            try:
                states = await self._states(list(prepared))
                break
            except RaftKVError:
                backoff_s = await leader.back_off(backoff_s, BACKOFF_S_MAX)
        for txid, state in states.items():
            txn = leader.logged.by_txid.get(txid)
            if state != State.BEGUN and (txn is None or not set(prepared[txid]) <= set(txn.shards)):
                stray = OpenTransaction(txid, b"", prepared[txid], [], 0)
                leader.groups.start(self._decide_stray(stray, state == State.COMMITTED), "stray transaction")

    async def _decide_stray(self, txn: OpenTransaction, commit: bool) -> None:
        await self._leader.send_decision(txn, commit)
        self._leader.record_recovery(txn.txid, commit)

    async def _states(self, txids: Sequence[bytes]) -> dict[bytes, State]:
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
