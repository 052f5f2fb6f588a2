"""The coordinator's request handlers: commit a transaction that spans groups, or report its outcome."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterator
from itertools import islice

from raftkv.daemons.context import Context
from raftkv.daemons.coordinator.locations import ShardLocations
from raftkv.daemons.coordinator.open_transactions import wire_state
from raftkv.daemons.coordinator.term import LeaderTerm
from raftkv.daemons.server.client_connection import ClientConnection, Handlers
from raftkv.machines.coordinator import CoordinatorMachine, TxnState
from raftkv.machines.txids import is_txid, txid_ms
from raftkv.protocol.errors import Busy, RaftKVError
from raftkv.protocol.replies.status import CoordinatorStatus, TransactionStatus
from raftkv.protocol.replies.transactions import State
from raftkv.protocol.requests.coordinators import (
    CoordinateCommit,
    CoordinateDefer,
    CoordinateDoubt,
    CoordinateRecover,
    CoordinateRequest,
    CoordinateResolve,
    CoordinateSnapshot,
    CoordinateStatus,
)

REQUESTS = (CoordinateRequest,)
"""The requests that this role handles, with their subclasses."""
SHOWN_MAX = 1_000
"""How many transactions a status lists."""


class CoordinatorRole:
    """The part of a daemon that coordinates transactions: answers requests with the verb COORDINATE."""

    def __init__(self, context: Context, machine: CoordinatorMachine) -> None:
        self.machine = machine
        self.ended: Counter[TxnState] = Counter()
        """How many transactions this process has driven to a decision, by the decision: committed or aborted."""
        self.leader: LeaderTerm | None = None
        self._context = context
        self._replica = context.replica
        self._view = context.view
        self._loop = asyncio.get_running_loop()
        self._locations = ShardLocations()
        self.handlers: Handlers = {CoordinateStatus: self._status_of, CoordinateRequest: self._coordinate}

    def stop(self) -> None:
        if self.leader is not None:
            self.leader.close()
            self.leader = None

    def status(self, shows_secrets: bool) -> CoordinatorStatus:
        logged = self.machine.open
        unlogged = {} if self.leader is None else self.leader.transactions.unlogged
        rows: Iterator[TransactionStatus] = (
            {
                "txid": txid if shows_secrets else b"",
                "state": txn.state.name.lower(),
                "shards": list(txn.shards),
                "age_ms": self._age_ms(txid),
                "client": driven.client if self.leader and (driven := self.leader.transactions.find(txid)) else None,
            }
            for txns in (logged, unlogged)
            for txid, txn in txns.items()
        )
        return {
            "config_num": self.config_num,
            "map_time_ms": self.machine.cluster_time_ms,
            "shards": [],
            "level_waits_for": self._view.term.cluster_version_waits_for,
            "transactions": list(islice(rows, SHOWN_MAX)),
            "open": self.open_count,
            "logged_commits": sum(bool(record.digest) for record in logged.values()),
            "in_progress": 0 if self.leader is None else self.leader.transactions.in_progress,
        }

    def _age_ms(self, txid: bytes) -> int:
        """Return the time since the commit reached this leader. Other replicas only have an upper bound."""
        txn = None if self.leader is None else self.leader.transactions.find(txid)
        if txn is not None:
            return int(1000 * (self._loop.time() - txn.opened_s))
        return max(0, max(self._view.time_now_ms(), self.machine.cluster_time_ms) - txid_ms(txid))

    @property
    def open_count(self) -> int:
        """How many transactions haven't ended. Only the leader knows those that their votes decide."""
        return len(self.machine.open) + (0 if self.leader is None else len(self.leader.transactions.unlogged))

    @property
    def config_num(self) -> int:
        """The number of the latest configuration that this replica knows; 0 before the first one."""
        return self._locations.config_num

    # ---- events of the replica

    def role_changed(self, role: str, term: int) -> None:
        self.stop()
        if role == "leader":
            self.leader = LeaderTerm(self._context, self.machine, self._locations, self.ended, term)

    def applied(self) -> None:
        """Do nothing: this role learns from the results of its own commands what is applied."""

    # ---- requests

    def _status_of(self, client: ClientConnection, request_id: int, request: CoordinateStatus) -> None:
        self._replica.read(self._answer_status, (client, request_id, request.txid), follower_ok=True)

    def _coordinate(self, client: ClientConnection, request_id: int, request: CoordinateRequest) -> None:
        """Handle the requests that only the leader serves."""
        leader = self.leader
        if leader is None or not self._replica.is_leader:
            raise self._replica.not_leader()
        if type(request) is CoordinateCommit:
            self._check_timestamp(request.txid)
            leader.transactions.commit(client, request_id, request.txid, request.parts)
        elif isinstance(request, CoordinateResolve):
            self._check_timestamp(request.txid)
            leader.transactions.resolve(client, request_id, request.txid, request.shards)
        elif isinstance(request, CoordinateSnapshot):
            leader.transactions.check_ready()
            leader.cuts.request(client, request_id)
        elif isinstance(request, CoordinateDefer):
            leader.cuts.defer(client, request_id, request.defer_ms)
        elif isinstance(request, CoordinateRecover):
            leader.transactions.recover(dict(request.voters))
            client.reply(request_id, [])
        else:
            assert isinstance(request, CoordinateDoubt)
            leader.transactions.doubt(client, request_id, request.txids)

    def _check_timestamp(self, txid: bytes) -> None:
        if is_txid(txid):  # a malformed one gets a permanent error later
            self._view.check_timestamp(txid_ms(txid), self.machine.cluster_time_ms)

    def _answer_status(self, token: tuple[ClientConnection, int, bytes], error: RaftKVError | None) -> None:
        client, request_id, txid = token
        if error is not None:
            client.refuse(request_id, error)
            return
        try:
            client.reply(request_id, [int(self._state_of(txid))])
        except RaftKVError as refusal:
            client.refuse(request_id, refusal)

    def _state_of(self, txid: bytes) -> State:
        """Return how a transaction stands. After UNKNOWN or EXPIRED the client asks the shards."""
        replica = self._replica
        replica.check_readable()
        txn = None if self.leader is None else self.leader.transactions.unlogged.get(txid)
        if txn is not None and txn.unknown is None and (txn.state != TxnState.BEGUN or txn.has_own_vote):
            return wire_state(txn.state)
        record = self.machine.record(replica.store.engine, txid)
        if record is not None:
            if record.state == TxnState.FENCED:
                raise Busy("the transaction is being resolved")  # not pending: its votes may have committed it
            return wire_state(record.state)
        if self.leader is None:
            raise replica.not_leader()
        return State.EXPIRED if self.machine.is_expired(txid) else State.UNKNOWN
