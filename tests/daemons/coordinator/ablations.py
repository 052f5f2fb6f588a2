"""Ablations of the coordinator daemon: each disables one rule."""

from __future__ import annotations

import asyncio

import pytest

from raftkv.daemons.coordinator import two_phase_commit
from raftkv.daemons.coordinator.leader import Leader
from raftkv.daemons.coordinator.open_transactions import OpenTransaction
from raftkv.daemons.coordinator.outages import Outages
from raftkv.daemons.coordinator.takeover import Takeover
from raftkv.daemons.coordinator.voting import Ballot
from raftkv.machines.coordinator import TxnState
from raftkv.machines.shardkv.transactions.participants import COMMITTED, NO

# ---- two-phase commit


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
