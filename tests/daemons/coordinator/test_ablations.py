"""Ablations of two-phase commit: the clients' history, or a leftover lock, must reveal each rule that is disabled.

One rule is missing: a DECIDE at a group that doesn't serve the shard is no acknowledgement. Disabling it does no
lasting harm, because the shard's new group asks for the decision.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from raftkv.daemons.coordinator.leader import Leader
from raftkv.daemons.coordinator.logged_commits import LoggedCommits, Votes
from raftkv.daemons.coordinator.open_transactions import OpenTransaction
from raftkv.daemons.coordinator.takeover import Takeover
from raftkv.daemons.coordinator.voting import Ballot
from raftkv.machines.commands.coordinator import Decide, Settle
from raftkv.machines.coordinator import TxnState
from raftkv.machines.group.participants import COMMITTED, NO
from raftkv.protocol.levels import VOTES_LEVEL
from tests.daemons.coordinator.rig import LOGGED_LEVEL
from tests.daemons.coordinator.test_random_transactions import run
from tests.patching import assert_patch_applies

Patch = Callable[[pytest.MonkeyPatch], None]
SEEDS = 12
LATER_S = 0.2
WRONG_OUTCOME = "half a transaction|not what its client was told|EndOnlyAfterAll"


def answer_before_the_decision_is_logged(patch: pytest.MonkeyPatch) -> None:
    commits_of: dict[Leader, LoggedCommits] = {}
    init = LoggedCommits.__init__

    def register(self: LoggedCommits, leader: Leader, *others: Any) -> None:
        init(self, leader, *others)
        commits_of[leader] = self

    async def log_later(self: Leader, decision: Decide | Settle) -> TxnState:
        async def later() -> None:
            await asyncio.sleep(LATER_S)
            await self.propose_until_applied(decision)
            commits_of[self]._ended.append(decision.txid)  # an end that was logged before the decision had no effect
            commits_of[self]._has_ended.set()

        self.groups.start(later(), "decision")
        return TxnState.COMMITTED if decision.commit else TxnState.ABORTED

    patch.setattr(LoggedCommits, "__init__", register)
    patch.setattr(Leader, "log_decision", log_later)


def one_vote_is_enough(patch: pytest.MonkeyPatch) -> None:
    request_all = LoggedCommits._request_votes

    def request_one(self: LoggedCommits, txn: OpenTransaction) -> Votes:
        parts, txn.parts = txn.parts, txn.parts[:1]
        votes = request_all(self, txn)
        txn.parts = parts
        return votes

    patch.setattr(LoggedCommits, "_request_votes", request_one)


def nothing_is_taken_over(patch: pytest.MonkeyPatch) -> None:
    async def skip(self: Takeover) -> None:
        self.has_resumed = True

    patch.setattr(Takeover, "run", skip)


def a_fence_is_settled_by_the_first_that_answers(patch: pytest.MonkeyPatch) -> None:
    send_decision = Leader.send_decision

    async def assume_aborted(self: Leader, txn: OpenTransaction, commit: bool) -> dict[int, int]:
        if txn.state != TxnState.BEGUN or txn.digest:
            return await send_decision(self, txn, commit)
        await asyncio.sleep(0)
        return dict.fromkeys(txn.shards, NO)

    patch.setattr(Leader, "send_decision", assume_aborted)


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
"""For each rule: its patch, the cluster version, and a pattern for the failure. A patch that no longer fits the code
fails the run too, but with another message."""


@pytest.mark.parametrize("rule", ABLATIONS)
def test_the_patch_still_applies(rule: str) -> None:
    switch_off, _, _ = ABLATIONS[rule]
    assert_patch_applies(switch_off)


@pytest.mark.release
@pytest.mark.timeout(900)
@pytest.mark.parametrize("rule", ABLATIONS)
def test_a_disabled_rule_is_detected(rule: str, monkeypatch: pytest.MonkeyPatch) -> None:
    switch_off, level, failure = ABLATIONS[rule]
    switch_off(monkeypatch)
    with pytest.raises(AssertionError, match=failure) as noticed:
        for seed in range(2_000, 2_000 + SEEDS):
            run(seed, level)
    print(noticed.value)
