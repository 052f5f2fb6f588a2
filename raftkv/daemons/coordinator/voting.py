"""One-round commit: the shards' votes alone decide a transaction.

The leader requests all votes, replies to the client after the last yes, and then notifies the shards. It logs nothing.
A leader that finds a predecessor's votes *probes* the shards and reaches the same outcome.

Two rules make this safe (docs/decisions/0021-votes-are-the-commit.md):

- An abort is reported only after some shard has logged a tombstone.
- A probe withdraws this leader's unsealed votes. So after sending a probe, the leader never counts those votes, and it
  keeps the transaction in memory until every shard has an outcome.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence

from raftkv.daemons.coordinator.broadcasts import Broadcast, Groups, StateRequests, VoteRequests
from raftkv.daemons.coordinator.open_transactions import OpenTransaction, OpenTransactions
from raftkv.machines.commands.transactions import TxnAbort, TxnDecide, TxnProbe, TxnVote
from raftkv.machines.coordinator import TxnState
from raftkv.machines.shardkv.transactions.participants import COMMITTED, FORGOTTEN, NO, VOTED, YES
from raftkv.protocol.errors import Aborted, Busy, Conflict, Expired, OutcomeUnknown, RaftKVError, TooLarge


class Ballot:
    """Drives one transaction until all its shards have its outcome. `gid` and `term` identify this leader."""

    def __init__(self, txn: OpenTransaction, txns: OpenTransactions, groups: Groups, gid: int, term: int) -> None:
        self._txn = txn
        self._txns = txns
        self._groups = groups
        self._gid = gid
        self._term = term
        self._requests: Broadcast | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._refusal: RaftKVError | None = None
        self._is_exact = False
        """Whether this leader knows the answer to every request for a vote that it has sent."""
        self._has_met_loss = False

    # ---- votes

    def ask_for_votes(self, timeout_s: float) -> None:
        """Request all votes, and abort the transaction if they haven't come within `timeout_s`."""
        txn = self._txn
        txid, gid, term, voters = txn.txid, self._gid, self._term, txn.shards
        self._requests = VoteRequests(
            self._groups, txn.parts, lambda parts: TxnVote(txid, gid, term, voters, parts), self._voted
        )
        self._timer = asyncio.get_running_loop().call_later(timeout_s, self._timed_out, timeout_s)
        self._requests.send(txn.shards)

    def _voted(self, vote: int | RaftKVError) -> None:
        requests = self._requests
        assert isinstance(requests, VoteRequests)
        if isinstance(vote, int):
            self._txn.has_own_vote |= vote == YES
            self._txn.is_inherited |= vote == VOTED  # the client's retry came before the takeover found it
            if vote == COMMITTED or not requests.unvoted:
                self._conclude(True, "coordinator got all votes")
        elif isinstance(vote, (Conflict, Aborted)):  # the shard has logged a tombstone
            self._refusal = vote
            self._conclude(False, "coordinator got all outcomes")
        elif isinstance(vote, Expired):
            self._refusal, self._is_exact = vote, requests.is_exact
            self.probe()
        elif isinstance(vote, (Busy, TooLarge)):  # this is no vote: an earlier request may have got a yes
            self._refusal = Aborted(vote.what) if isinstance(vote, Busy) else vote
            self.probe()
        else:  # the txid is in use for different contents, which this leader must not decide
            self._stop_requests()
            self._txns.fail(self._txn, vote)

    def _timed_out(self, timeout_s: float) -> None:
        requests = self._requests
        if isinstance(requests, VoteRequests) and not requests.is_over:
            self._refusal = requests.timed_out(timeout_s)
            self.probe()

    # ---- recovery

    def probe(self) -> None:
        """Make the votes of all shards final, and decide by them. Shards that haven't voted can't vote yes any more."""
        txn = self._txn
        self._stop_requests()
        self._txns.drop_parts(txn)
        txid, gid, term = txn.txid, self._gid, self._term
        self._requests = StateRequests(
            self._groups, lambda shards: TxnProbe(txid, gid, term, shards), txid, self._probed
        )
        self._requests.send(txn.shards)

    def _probed(self, states: dict[int, int]) -> None:
        commit = verdict(states, self._txn.shards)
        if commit is None:
            return
        if not commit and NO not in states.values():
            if VOTED in states.values() and not self._has_met_loss:
                self._has_met_loss = True  # `leave --lost --salvaged` may have committed it since those shards answered
                self.probe()
                return
            txn = self._txn
            txn.unknown = (self._is_exact and self._refusal) or OutcomeUnknown(f"transaction {txn.txid.hex()}")
            txn.refuse(txn.unknown)
        self._conclude(commit, "coordinator got all outcomes")

    # ---- the outcome

    def _conclude(self, commit: bool, failpoint: str) -> None:
        self._stop_requests()
        self._groups.failpoints.pass_by(failpoint, self._answer, commit)

    def _answer(self, commit: bool) -> None:
        if not self._groups.closed:
            self._txns.decided(self._txn, TxnState.COMMITTED if commit else TxnState.ABORTED, self._refusal)
            self._groups.failpoints.pass_by("coordinator answered", self._tell, commit)

    def _tell(self, commit: bool) -> None:
        txid = self._txn.txid

        def outcome_for(shards: list[int]) -> TxnDecide | TxnAbort:
            return TxnDecide(txid, True, shards) if commit else TxnAbort(txid, shards)

        StateRequests(self._groups, outcome_for, txid, self._told).send(self._txn.shards)

    def _told(self, states: dict[int, int]) -> None:
        if len(states) == len(self._txn.shards):
            self._groups.failpoints.pass_by("coordinator got all acknowledgements", self._txns.close, self._txn)

    def _stop_requests(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if self._requests is not None:
            self._requests.cancel()
        self._timer = self._requests = None


def verdict(states: Mapping[int, int], shards: Sequence[int]) -> bool | None:
    """Return whether a transaction over `shards` is committed, by their answers to a probe; None if more are needed.

    A shard that has lost its data answers FORGOTTEN. That means abort only if no other shard has committed.
    """
    found = states.values()
    if YES in found or NO in found:
        return YES in found
    return FORGOTTEN not in found if len(states) == len(shards) else None
