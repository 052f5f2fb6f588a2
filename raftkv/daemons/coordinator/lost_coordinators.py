"""Resolves the transactions of coordinators that have lost all their disks, and with them their records.

Their successors, and other coordinator groups, resolve such a transaction from its shards: it is committed if any shard
has committed it, and aborted otherwise. The coordinators log nothing for it. A repeated attempt reaches the same
outcome, because no shard commits the transaction unless one has before.
"""

from __future__ import annotations

import asyncio

from raftkv.daemons.coordinator.broadcasts import BACKOFF_S_MAX, BACKOFF_S_MIN
from raftkv.daemons.coordinator.leader import Leader, is_forgotten
from raftkv.daemons.coordinator.open_transactions import OpenTransaction
from raftkv.machines.coordinator import TxnState
from raftkv.machines.shardkv.transactions.participants import YES
from raftkv.machines.txids import txid_ms
from raftkv.protocol.errors import RaftKVError, WrongGroup
from raftkv.protocol.replies.transactions import State
from raftkv.protocol.requests.reads import NO_FLAGS, ReadOutcome


class LostCoordinators:
    """One leader's work on the transactions of lost coordinators."""

    def __init__(self, leader: Leader) -> None:
        self._leader = leader
        self._locations = leader.locations

    def may_have_decided(self, txid: bytes) -> bool:
        """Whether lost coordinators may have decided the transaction: it predates the loss, and has no record here."""
        lost_ms = self._locations.coordinators_lost.values()
        if not lost_ms or txid_ms(txid) > max(lost_ms):
            return False
        return self._leader.machine.record(self._leader.store.engine, txid) is None

    def may_be_retry(self, txid: bytes) -> bool:
        """Whether a commit may have gone to lost coordinators before. It keeps its gid, so other losses don't count."""
        return txid_ms(txid) <= self._locations.coordinators_lost.get(self._leader.gid, -1)

    def start_resolving(self, txid: bytes) -> None:
        """Resolve a transaction in the background, without knowing which shards have prepared it."""
        leader = self._leader
        if txid not in leader.logged.by_txid:
            assert self._locations.latest is not None
            txn = leader.logged.admit(OpenTransaction.inherited(txid, b"", range(self._locations.latest.shards)))
            leader.groups.start(self.resolve(txn, only_prepared=True), "stray transaction")

    async def resolve(self, txn: OpenTransaction, *, only_prepared: bool = False) -> None:
        """Decide a transaction from its state in its shards, notify them, and answer the waiting requests.

        With `only_prepared`, only the shards that have prepared it are notified.
        """
        leader = self._leader
        states = await asyncio.gather(*(self._state_in(txn.txid, shard) for shard in txn.shards))
        commit = State.COMMITTED in states
        if only_prepared:
            txn.shards = [n for n, state in zip(txn.shards, states, strict=True) if state is State.BEGUN]
        if txn.shards:
            outcomes = await leader.send_decision(txn, commit)
            commit |= YES in outcomes.values()  # late votes may have committed it
            if not commit and is_forgotten(outcomes):
                leader.expire(txn)
                return
        leader.logged.decided(txn, TxnState.COMMITTED if commit else TxnState.ABORTED, None)
        leader.logged.close(txn)

    async def _state_in(self, txid: bytes, shard: int) -> State:
        """Query a transaction's state in a shard, with retries.

        If live coordinators have prepared the transaction there, wait until they have decided it.
        """
        backoff_s = BACKOFF_S_MIN
        while self._locations.given_up_ms <= txid_ms(txid):
            gid = self._locations.group_of(shard)
            try:
                answer = await self._leader.groups.request(gid, ReadOutcome(NO_FLAGS, shard, txid))
                state, _, *prepared_by = answer or [State.UNKNOWN, 0]
                if state != State.BEGUN or self._locations.coordinators_lost.keys() >= set(prepared_by) - {0}:
                    return State(state)
            except WrongGroup as error:
                self._locations.not_here(shard, gid, error.holder_gid)
            except RaftKVError:
                pass
            backoff_s = await self._leader.back_off(backoff_s, BACKOFF_S_MAX)
        return State.UNKNOWN
