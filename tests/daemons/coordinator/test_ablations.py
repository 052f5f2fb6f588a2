"""Rules of two-phase commit, switched off one at a time: each is noticed by the clients' history, or by a lock left.

That DECIDE at a group which doesn't serve the shard is no acknowledgement isn't among them: switched off, nothing goes
wrong for good, since the group that gets the shard asks.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest

from raftkv.daemons.coordinator.open_transactions import OpenTransaction
from raftkv.daemons.coordinator.two_phase_commit import TwoPhaseCommit, Votes
from raftkv.daemons.coordinator.voting import Ballot
from raftkv.machines.coordinator import TxnState
from raftkv.machines.group.participants import COMMITTED, NO
from raftkv.protocol.levels import VOTES_LEVEL
from tests.daemons.coordinator.rig import LOGGED_LEVEL
from tests.daemons.coordinator.test_random_transactions import run

Patch = Callable[[pytest.MonkeyPatch], None]
SEEDS = 12
LATER_S = 0.2
WRONG_OUTCOME = "half a transaction|not what its client was told|EndOnlyAfterAll"


def answer_before_the_decision_is_logged(patch: pytest.MonkeyPatch) -> None:
    async def log_end(self: TwoPhaseCommit, command: int, txid: bytes, commit: bool) -> TxnState:
        async def later() -> None:
            await asyncio.sleep(LATER_S)
            await self._propose_surely([command, txid, commit])
            self._ended.append(txid)  # an end that was logged before the decision had no effect
            self._has_ended.set()

        self._groups.start(later(), "decision")
        return TxnState.COMMITTED if commit else TxnState.ABORTED

    patch.setattr(TwoPhaseCommit, "_log_end", log_end)


def one_vote_is_enough(patch: pytest.MonkeyPatch) -> None:
    ask_all = TwoPhaseCommit._ask_for_votes

    def ask_one(self: TwoPhaseCommit, txn: OpenTransaction) -> Votes:
        parts, txn.parts = txn.parts, txn.parts[:1]
        votes = ask_all(self, txn)
        txn.parts = parts
        return votes

    patch.setattr(TwoPhaseCommit, "_ask_for_votes", ask_one)


def nothing_is_taken_over(patch: pytest.MonkeyPatch) -> None:
    async def take_over(self: TwoPhaseCommit) -> None:
        self._has_taken_over = True
        await self._log_ends()

    patch.setattr(TwoPhaseCommit, "_take_over", take_over)


def a_fence_is_settled_by_the_first_that_answers(patch: pytest.MonkeyPatch) -> None:
    tell = TwoPhaseCommit._tell

    async def tell_one(self: TwoPhaseCommit, txn: OpenTransaction, commit: bool) -> dict[int, int]:
        if txn.state != TxnState.BEGUN or txn.digest:
            return await tell(self, txn, commit)
        await asyncio.sleep(0)
        return dict.fromkeys(txn.shards, NO)

    patch.setattr(TwoPhaseCommit, "_tell", tell_one)


def the_first_yes_commits(patch: pytest.MonkeyPatch) -> None:
    voted = Ballot._voted
    patch.setattr(Ballot, "_voted", lambda self, vote: voted(self, COMMITTED if isinstance(vote, int) else vote))


ABLATIONS: dict[str, tuple[Patch, int, str]] = {
    "answer before the decision is logged": (answer_before_the_decision_is_logged, LOGGED_LEVEL, WRONG_OUTCOME),
    "one vote is enough": (one_vote_is_enough, LOGGED_LEVEL, WRONG_OUTCOME),
    "nothing is taken over": (nothing_is_taken_over, LOGGED_LEVEL, "no lock is left|tasks did not end"),
    "a fence is settled by the first that answers": (
        a_fence_is_settled_by_the_first_that_answers,
        LOGGED_LEVEL,
        WRONG_OUTCOME,
    ),
    "the first yes commits": (the_first_yes_commits, VOTES_LEVEL, WRONG_OUTCOME),
}
"""For each rule: how it is switched off, at which level, and what the failure must say. A patch that no longer fits
the code fails a run too, but with other words."""


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("rule", ABLATIONS)
def test_is_noticed_when_switched_off(rule: str, monkeypatch: pytest.MonkeyPatch) -> None:
    switch_off, level, failure = ABLATIONS[rule]
    switch_off(monkeypatch)
    with pytest.raises(AssertionError, match=failure) as noticed:
        for seed in range(2_000, 2_000 + SEEDS):
            run(seed, level)
    print(noticed.value)
