"""Ablations of transactions: each disables one rule in the real daemons or clients.

Two more need coincidences that only the worlds of tests/machines/transaction_world.py are dense enough for: fences that
a new leader aborts, and a decision that a group acknowledges without the shard.
"""

from __future__ import annotations

import asyncio
import contextlib
from functools import partial
from typing import Any

import pytest

from raftkv.client.txn.commit import Commit, _SeveralGroups
from raftkv.client.txn.transaction import Transaction
from raftkv.daemons.coordinator import safe_point
from raftkv.daemons.coordinator import term as coordinator_daemon
from raftkv.daemons.coordinator.broadcasts import StateRequests
from raftkv.daemons.coordinator.open_transactions import OpenTransactions
from raftkv.daemons.coordinator.voting import Ballot
from raftkv.daemons.remote import map_follower
from raftkv.machines import coordinator
from raftkv.machines.commands.transactions import TxnDecide
from raftkv.machines.coordinator import CoordinatorMachine
from raftkv.machines.results import EXPIRED
from raftkv.machines.shardkv.transactions import participants
from raftkv.machines.shardkv.transactions.locks import unpack_outcome
from raftkv.machines.shardkv.transactions.participants import Participants
from raftkv.machines.txids import txid_ms
from raftkv.protocol.errors import Aborted, Expired, OutcomeUnknown, Timeout
from raftkv.sim.scenario import Scenario
from tests.machines.transaction_ablations import (
    lock_released_before_the_decision,
    locks_stay_behind,
    no_outcome_of_one_group,
    no_tombstone,
    prepared_holder_wounded,
)
from tests.sim.ablations import Ablation, scenario


def reads_not_rechecked(patch: pytest.MonkeyPatch) -> None:
    """A transaction that only reads is done when it has read."""

    async def nothing(self: Transaction) -> None:
        pass

    patch.setattr(Transaction, "_check_reads", nothing)


def expired_taken_as_unknown(patch: pytest.MonkeyPatch) -> None:
    """A txid without a record is a new one, however old it is."""
    known = Participants._known

    def new(self: Participants, view: Any, txid: bytes, shards: Any) -> Any:
        result = known(self, view, txid, shards)
        return None if result is not None and result[0] == EXPIRED else result

    patch.setattr(Participants, "_known", new)
    patch.setattr(CoordinatorMachine, "is_expired", lambda self, txid: False)
    short_lifetime(patch)


def path_changed_on_retry(patch: pytest.MonkeyPatch) -> None:
    """Each attempt is routed by the current shard map, even if an earlier attempt's outcome is unknown."""
    run = Commit.run

    async def forgetful(self: Commit, was_sent: bool = False) -> None:
        attempt_s = 0.8
        while True:
            left_s = self._deadline - asyncio.get_running_loop().time()
            if was_sent or left_s < attempt_s:
                return await run(self, was_sent)
            self._call = self._cluster.caller.call(self._call.what, None, is_write=True, timeout_s=attempt_s)
            self._driver = None
            with contextlib.suppress(OutcomeUnknown, Timeout, Expired):
                try:
                    return await self._at_one_group()
                except _SeveralGroups:
                    self._driver = await self._find_driver()
                    return await self._driver.commit(self._call, self._parts)

    patch.setattr(Commit, "run", forgetful)


def abort_reported_before_its_tombstone(patch: pytest.MonkeyPatch) -> None:
    """A leader that times out or steps down takes missing votes for a no."""
    timed_out, abandon = Ballot._timed_out, OpenTransactions.abandon

    def report_first(self: Ballot, timeout_s: float) -> None:
        self._txn.refuse(Aborted("it has timed out"))
        timed_out(self, timeout_s)

    def report_all(self: OpenTransactions) -> None:
        for txn in self.by_txid.values():
            txn.refuse(Aborted("the leader steps down"))
        abandon(self)

    patch.setattr(Ballot, "_timed_out", report_first)
    patch.setattr(OpenTransactions, "abandon", report_all)


def first_shard_hears_early(patch: pytest.MonkeyPatch) -> None:
    """The other shards of a commit hear of it when the first one's outcome is old, which does no harm."""
    tell = Ballot._tell

    def slowly(self: Ballot, commit: bool) -> None:
        if commit:
            txid = self._txn.txid
            StateRequests(self._groups, partial(TxnDecide, txid, True), txid, lambda _: None).send(self._txn.shards[:1])
        asyncio.get_running_loop().call_later(5.0 if commit else 0.0, tell, self, commit)

    patch.setattr(Ballot, "_tell", slowly)
    short_lifetime(patch)


def swept_without_a_safe_point(patch: pytest.MonkeyPatch) -> None:
    def is_old(self: Participants, txid: bytes, row: bytes) -> bool:
        return max(unpack_outcome(row).recorded_ms, txid_ms(txid)) < self._horizon_ms

    patch.setattr(Participants, "_is_garbage", is_old)
    first_shard_hears_early(patch)


def unconfirmed_read_escapes(patch: pytest.MonkeyPatch) -> None:
    """One read that wasn't confirmed isn't validated, as if it had been."""
    always = property(lambda self: True, lambda self, value: None)
    patch.setattr(Transaction, "_is_confirmed", always, raising=False)


def short_lifetime(patch: pytest.MonkeyPatch) -> None:
    """Outcomes are dropped after one second instead of an hour, and every group hears of each second that passes."""
    patch.setattr(participants, "OUTCOME_LIFETIME_MS", 1_000)
    patch.setattr(coordinator, "OUTCOME_LIFETIME_MS", 1_000)
    patch.setattr(map_follower, "CLUSTER_TIME_STEP_MS", 1_000)
    patch.setattr(coordinator_daemon, "CLUSTER_TIME_STEP_MS", 1_000)
    patch.setattr(safe_point, "ROUND_S", 0.5)


WRONG = (
    "BankKeepsItsMoney",
    "RingStaysARing",
    "DecisionNeverChanges",
    "NotWell",
    "G0",
    "G1a",
    "G1b",
    "G1c",
    "G-single",
    "G2",
    "phantom",
    "internal",
    "incompatible-order",
    "duplicate-elements",
    "EndOnlyAfterAll",
    "UnexpectedException",
)
"""The names of the violations that the transaction checkers report."""


def transacting(name: str, faults: dict[str, float], **settings: Any) -> Scenario:
    cluster = {"groups": 2, "shards": 4, "coordinators": 3, "controllers": 1} | settings.pop("cluster", {})
    transactions = {"users": 2, "lists": 6, "accounts": 4, "ring": 4} | settings.pop("transactions", {})
    settings = {
        "nemesis": {"every_s": [0.3, 0.9]},
        "workload": {"workers": 1, "keys": 4, "think_s": 2.0, "timeout_s": [1.0, 10.0]},
        "liveness_seconds": 60,
        **settings,
    }
    return scenario(name, faults, cluster=cluster, transactions=transactions, **settings)


STEPS = {"crash_at_step": 10.0, "stall_at_step": 6.0}
LOSS = {"reset": 10.0, "clog": 3.0, "half_open": 3.0, "cut_client": 3.0}
PLAIN = transacting("transactions", {"reset": 2.0})
ISOLATING = transacting("transactions and leaders that are cut off", {"isolate_leader": 20.0, "clog": 4.0})
STALE = transacting(
    "transactions that read at deposed leaders",
    {"isolate_leader": 20.0, "pause": 6.0},
    transactions={"retried": 1.0, "lists": 2, "mix": {"read": 2.0, "plain": 1.0}},
)
LAGGING = transacting("transactions that one group hears of late", {"transfer": 10.0, "kill_leader": 4.0})
MOVING = transacting("transactions and moves", STEPS | {"move": 20.0, "kill_leader": 3.0})
LOSING = transacting("transactions and lost answers", LOSS | {"move": 6.0, "kill_leader": 3.0})
LATE = transacting("transactions and late steps", {"stall_at_step": 16.0, "isolate_leader": 4.0, "clog": 4.0})
STALLED = transacting(
    "transactions that come late",
    {"stall_at_step": 20.0, "move": 2.0},
    workload={"workers": 1, "keys": 4, "think_s": 2.0, "timeout_s": [0.5, 2.0]},
    nemesis={"every_s": [0.2, 0.5], "at_once": 8},
)
WANDERING = transacting(
    "transactions whose shards come together", {"stall_at_step": 12.0, "move": 20.0, "clog": 4.0, "kill_leader": 2.0}
)
CUT_OFF = transacting(
    "transactions of clients that are cut off",
    {"cut_client": 20.0, "clog": 6.0},
    workload={"workers": 1, "keys": 4, "think_s": 2.0, "timeout_s": [10.0, 20.0]},
    nemesis={"every_s": [0.3, 0.6], "at_once": 6},
)
LOCKING = transacting(
    "transactions that lock", LATE.nemesis.faults, transactions={"locked": 0.8, "lists": 3, "mix": {"lists": 1.0}}
)

TXN_ABLATIONS: dict[str, Ablation] = {
    "abort reported before its tombstone": Ablation(abort_reported_before_its_tombstone, ISOLATING, WRONG),
    "outcome swept before the safe point": Ablation(
        swept_without_a_safe_point, LAGGING, WRONG, beside=first_shard_hears_early
    ),
    "unconfirmed read escapes": Ablation(unconfirmed_read_escapes, STALE, (*WRONG, "stale-read", "cycle")),
    "lock released before the decision is applied": Ablation(lock_released_before_the_decision, PLAIN, WRONG),
    "reads not re-checked": Ablation(reads_not_rechecked, PLAIN, WRONG),
    "tombstone missing": Ablation(no_tombstone, STALLED, WRONG),
    "locks not migrated": Ablation(locks_stay_behind, MOVING, WRONG),
    "one-group outcome not kept": Ablation(no_outcome_of_one_group, LOSING, WRONG),
    "commit route changed on retry": Ablation(path_changed_on_retry, WANDERING, WRONG),
    "expired transaction treated as new": Ablation(expired_taken_as_unknown, CUT_OFF, WRONG, beside=short_lifetime),
    "prepared holder wounded": Ablation(prepared_holder_wounded, LOCKING, WRONG),
}
