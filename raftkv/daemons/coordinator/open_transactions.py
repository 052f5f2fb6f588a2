"""The transactions in progress at the coordinator leader, and the requests that wait for their outcomes."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Sequence

from raftkv.daemons.coordinator.outages import Outages
from raftkv.daemons.server.client_connection import ClientConnection
from raftkv.machines.coordinator import TxnState
from raftkv.protocol.errors import Aborted, BadRequest, Busy, OutcomeUnknown, RaftKVError
from raftkv.protocol.parts import Part
from raftkv.protocol.replies.status import ClientStatus
from raftkv.protocol.replies.transactions import State

OPEN_MAX = 4_096
"""How many transactions may be in progress at once, not counting those that wait for a group that is down."""
OPEN_BYTES_MAX = 64 * 1024 * 1024
"""How many bytes the keys and values of the open transactions may have; further transactions are refused with Busy. The
bytes of a transaction are kept while its votes are requested."""
WAITERS_MAX = 64
"""How many requests may wait for the same transaction."""

Waiter = tuple[ClientConnection, int, bool]
"""A request that waits for the decision: (client, request id, whether it is a COMMIT and not a RESOLVE)."""


class OpenTransaction:
    """What the leader knows of a transaction that hasn't ended. `digest` is empty if its content isn't known."""

    def __init__(self, txid: bytes, digest: bytes, shards: Sequence[int], parts: list[Part], size_bytes: int) -> None:
        self.opened_s = asyncio.get_running_loop().time()
        """When this leader learned of it. The timestamp in the txid may be minutes older than the transaction."""
        self.txid = txid
        self.digest = digest
        self.shards = list(shards)
        self.parts = parts
        self.size_bytes = size_bytes
        self.state = TxnState.BEGUN
        self.client: ClientStatus | None = None
        self.waiters: list[Waiter] = []
        self.has_own_vote = False
        """Whether this leader got a new yes to `TxnVote`. Then no earlier leader has reported the commit."""
        self.is_inherited = False
        """Whether an earlier leader began it, so that deciding it is a recovery."""
        self.unknown: RaftKVError | None = None
        """The answer to all requests if no shard has a trace of it any more: it may have committed long ago."""

    @staticmethod
    def inherited(txid: bytes, digest: bytes, shards: Sequence[int]) -> OpenTransaction:
        txn = OpenTransaction(txid, digest, shards, [], 0)
        txn.is_inherited = True
        return txn

    def wait(self, waiter: Waiter, digest: bytes = b"") -> None:
        """Answer a request once the transaction is decided. `digest` stands for the content of a COMMIT."""
        if digest and self.digest not in (b"", digest):
            raise BadRequest("this transaction ID was already used to commit different reads or writes")
        if self.unknown is not None:
            client, request_id, _ = waiter
            client.refuse(request_id, self.unknown)
            return
        if self.state in (TxnState.COMMITTED, TxnState.ABORTED):
            answer(waiter, self.state, None)
            return
        self.waiters = [(other, its_id, is_commit) for other, its_id, is_commit in self.waiters if not other.closed]
        if len(self.waiters) >= WAITERS_MAX:
            raise Busy("too many requests are waiting for this transaction")
        self.waiters.append(waiter)

    def refuse(self, error: RaftKVError) -> None:
        waiters, self.waiters = self.waiters, []
        for client, request_id, _ in waiters:
            client.refuse(request_id, error)


class OpenTransactions:
    """A bounded set of open transactions, `by_txid`. Decisions are counted in `ended`."""

    def __init__(self, ended: Counter[TxnState], outages: Outages) -> None:
        self.by_txid: dict[bytes, OpenTransaction] = {}
        self.size_bytes = 0
        self.on_close: Callable[[], None] = lambda: None
        self.on_recovered: Callable[[bytes, bool], None] = lambda txid, is_committed: None
        self._ended = ended
        self._outages = outages

    def admit(self, txn: OpenTransaction) -> OpenTransaction:
        """Add a transaction. Raise Busy if there is no room for it."""
        active = len(self.by_txid) - len(self._outages.parked)
        if active >= OPEN_MAX or self.size_bytes + txn.size_bytes > OPEN_BYTES_MAX:
            raise Busy("too many transactions are in progress")
        self.by_txid[txn.txid] = txn
        self.size_bytes += txn.size_bytes
        return txn

    def decided(self, txn: OpenTransaction, state: TxnState, refusal: RaftKVError | None) -> None:
        """Note that a transaction is decided, and answer the requests that wait for it."""
        txn.state = state
        self._ended[state] += 1
        if txn.is_inherited:
            self.on_recovered(txn.txid, state == TxnState.COMMITTED)
        self.drop_parts(txn)
        waiters, txn.waiters = txn.waiters, []
        for waiter in waiters:
            answer(waiter, state, refusal)

    def drop_parts(self, txn: OpenTransaction) -> None:
        """Free a transaction's keys and values, because no further votes are requested."""
        txn.parts = []
        self.size_bytes -= txn.size_bytes
        txn.size_bytes = 0

    def close(self, txn: OpenTransaction) -> None:
        if self.by_txid.get(txn.txid) is txn:
            del self.by_txid[txn.txid]
            self.size_bytes -= txn.size_bytes
            self.on_close()

    def fail(self, txn: OpenTransaction, error: RaftKVError) -> None:
        """Close an undecided transaction, and refuse the requests that wait for it."""
        self.close(txn)
        txn.refuse(error)

    def abandon(self) -> None:
        """Answer all waiting requests with OutcomeUnknown, because this replica doesn't lead any more."""
        for txn in self.by_txid.values():
            txn.refuse(OutcomeUnknown(f"transaction {txn.txid.hex()}"))
        self.by_txid = {}
        self.size_bytes = 0


def wire_state(state: TxnState) -> State:
    """Return a state in the form in which clients and groups are told it."""
    return State.BEGUN if state == TxnState.FENCED else State(state)


def answer(waiter: Waiter, state: TxnState, refusal: RaftKVError | None) -> None:
    """Tell a request the decision. `refusal` is why the transaction was aborted, if that is known."""
    client, request_id, is_commit = waiter
    if is_commit and state != TxnState.COMMITTED:
        client.refuse(
            request_id, refusal or Aborted("the transaction was cancelled, or the coordinator leader changed")
        )
    else:
        client.reply(request_id, [int(state)])
