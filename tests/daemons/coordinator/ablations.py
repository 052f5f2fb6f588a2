"""Ablations of the coordinator daemon: each disables one rule."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from raftkv.daemons.coordinator import two_phase_commit
from raftkv.daemons.coordinator.leader import Leader
from raftkv.daemons.coordinator.logged_commits import LoggedCommits, Votes
from raftkv.daemons.coordinator.open_transactions import OpenTransaction
from raftkv.daemons.coordinator.outages import Outages
from raftkv.daemons.coordinator.takeover import Takeover
from raftkv.daemons.coordinator.voting import Ballot
from raftkv.machines.commands.coordinator import Decide, Settle
from raftkv.machines.coordinator import TxnState
from raftkv.machines.group.participants import COMMITTED, NO

LATER_S = 0.2


# ---- two-phase commit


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


# ---- outages of groups


def no_group_is_ever_down(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Outages, "note", lambda self, gid, answer: None)


def waiting_transactions_are_unlimited(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(two_phase_commit, "WAITING_MAX", 10**9)


def parked_requests_are_dropped(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Outages, "_wake", lambda self: self.parked.clear())
