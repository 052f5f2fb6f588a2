"""Drives the transactions that have a record in the coordinators' log: commits below cluster version 2, and fences.

1. Each participating group is asked to *prepare* the transaction, and votes.
2. If all vote yes, the coordinators log the commit. That entry is the decision, which is resent to every shard until
   the shard acknowledges it.
3. The coordinators log that the transaction has ended.

No in-memory state has to survive a crash. A transaction's state consists of its record in the coordinators' log and
what the groups report from their own logs, so a new leader resumes from the records alone. Shards may migrate, so the
group is looked up before every attempt. See docs/decisions/0006-transactions.md for the rationale.
"""

from __future__ import annotations

import asyncio

from raftkv.daemons.coordinator.broadcasts import VoteRequests
from raftkv.daemons.coordinator.fences import Fences
from raftkv.daemons.coordinator.leader import Leader, logged_state
from raftkv.daemons.coordinator.lost_coordinators import LostCoordinators
from raftkv.daemons.coordinator.open_transactions import OpenTransaction
from raftkv.daemons.replica.proposals import submit
from raftkv.machines.commands.coordinator import Begin, Decide, End
from raftkv.machines.commands.transactions import TxnPrepare
from raftkv.machines.coordinator import TxnState
from raftkv.protocol.errors import Aborted, Expired, RaftKVError

END_DELAY_S = 0.02
"""How long the leader waits before it logs that a transaction has ended, so that other transactions share the entry."""

Verdict = asyncio.Future[RaftKVError | None]
"""The outcome of the votes: None if all shards have voted yes, else the reason for the abort."""
Votes = tuple[VoteRequests, Verdict]


class LoggedCommits:
    """The logged commit protocol at one leader."""

    def __init__(self, leader: Leader, fences: Fences, lost: LostCoordinators) -> None:
        self._leader = leader
        self._fences = fences
        self._lost = lost
        self._ended: list[bytes] = []
        """The transactions whose decision every shard has acknowledged, and whose end isn't logged yet."""
        self._has_ended = asyncio.Event()

    async def commit(self, txn: OpenTransaction) -> None:
        """Log BEGIN, request the votes in parallel, and drive the transaction to its end.

        A client thus waits for two rounds of consensus instead of three. The votes are requested this early only if the
        transaction is new: it has no record, although all entries of earlier terms are applied, and this leader doesn't
        drive it yet. If this leader crashes before BEGIN is logged, the next one finds what the groups have prepared,
        and aborts it (`takeover.py`).
        """
        leader, machine = self._leader, self._leader.machine
        votes: Votes | None = None
        try:
            leader.replica.check_readable()
            if self._lost.may_have_decided(txn.txid) and not machine.is_expired(txn.txid):
                await self._lost.resolve(txn)
                return
            record = machine.record(leader.store.engine, txn.txid)
            begun = submit(leader.replica, Begin(txn.txid, txn.digest, txn.shards))
            if record is None and not machine.is_expired(txn.txid) and not begun.done():
                votes = self._request_votes(txn)
            state = logged_state(await begun)
            await leader.failpoints.reach("coordinator logged begin")
            await self.drive(txn, state, votes)
        except RaftKVError as error:
            leader.logged.fail(txn, error)
        finally:
            if votes is not None:
                requests, _ = votes
                requests.cancel()

    async def resolve(self, txn: OpenTransaction) -> None:
        """Fence a transaction, and drive it to its end. One that has a record continues from the recorded state."""
        leader = self._leader
        try:
            leader.replica.check_readable()
            if self._lost.may_have_decided(txn.txid) and not leader.machine.is_expired(txn.txid):
                await self._lost.resolve(txn)
                return
            state = await self._fences.log(txn)
        except RaftKVError as error:
            leader.logged.fail(txn, error)
            return
        await leader.failpoints.reach("coordinator logged fence")
        await self.drive(txn, state)

    async def drive(self, txn: OpenTransaction, state: TxnState, votes: Votes | None = None) -> None:
        """Take a transaction from its logged `state` to its end: count votes, log the decision, notify the shards.

        `votes` is given if the votes have already been requested.
        """
        leader = self._leader
        record = leader.machine.open.get(txn.txid)
        if record is not None:
            txn.shards = list(record.shards)
        was_fenced = state == TxnState.FENCED
        refusal: RaftKVError | None = None
        if state == TxnState.BEGUN:
            refusal = await self._count_votes(*(votes or self._request_votes(txn)))
            if refusal is None:
                await leader.failpoints.reach("coordinator got all votes")
            state = await leader.log_decision(Decide(txn.txid, refusal is None))
            await leader.failpoints.reach("coordinator logged decision")
        elif was_fenced:
            outcome = await self._fences.settle(txn)
            if outcome is None:
                leader.expire(txn)
                return
            state = outcome
        leader.logged.decided(txn, state, refusal)
        await leader.failpoints.reach("coordinator answered")
        if txn.txid in leader.machine.open:
            if not was_fenced:  # the shards of a fenced transaction logged its outcome before they answered
                await leader.send_decision(txn, state == TxnState.COMMITTED)
            await leader.failpoints.reach("coordinator got all acknowledgements")
            self._ended.append(txn.txid)
            self._has_ended.set()
        else:
            leader.logged.close(txn)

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

    # ---- votes

    def _request_votes(self, txn: OpenTransaction) -> Votes:
        leader = self._leader
        verdict: Verdict = asyncio.get_running_loop().create_future()

        def on_vote(vote: int | RaftKVError) -> None:
            if not verdict.done() and (isinstance(vote, RaftKVError) or not requests.unvoted):
                verdict.set_result(vote if isinstance(vote, RaftKVError) else None)

        txid, gid, term = txn.txid, leader.gid, leader.groups.term
        requests = VoteRequests(leader.groups, txn.parts, lambda parts: TxnPrepare(txid, gid, term, parts), on_vote)
        if txn.parts:
            requests.send(list(requests.unvoted))
        else:
            verdict.set_result(Aborted("the coordinator no longer has the transaction's contents"))
        return requests, verdict

    async def _count_votes(self, requests: VoteRequests, verdict: Verdict) -> RaftKVError | None:
        """Wait for the votes. Return None if all shards vote yes, else the reason for the abort.

        A group's Expired becomes Aborted: Expired would tell the client that the outcome is unknown.
        """
        timeout_s = self._leader.votes_timeout_s(len(requests.unvoted))
        await asyncio.wait([verdict], timeout=timeout_s)
        requests.cancel()
        refusal = verdict.result() if verdict.done() else requests.timed_out(timeout_s)
        return Aborted(str(refusal)) if isinstance(refusal, Expired) else refusal
