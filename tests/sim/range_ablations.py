"""Rules for ranges in transactions and for snapshots, each with a way to switch it off; see `ablations`."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import Any

import pytest

from raftkv.client.txn.scanned import ScannedRanges
from raftkv.daemons.coordinator.broadcasts import Groups
from raftkv.daemons.coordinator.commit_gate import CommitGate
from raftkv.daemons.shardkv.pins import Pins
from raftkv.machines.commands import TXN_DECIDE, TXN_VOTE
from raftkv.machines.group import range_checks
from raftkv.machines.group.keyspace import key_of
from raftkv.machines.group.locks import ShardLocks
from raftkv.machines.group.range_checks import RangeChecks
from raftkv.protocol.messages import Verb
from raftkv.protocol.pin_messages import PinOp
from raftkv.sim.scenario import BackupPlan, load
from tests.sim.ablations import Ablation, Patch

_WHOLE = load("ranges")
RANGES = replace(
    _WHOLE,
    virtual_seconds=7,
    operations_min=0,
    faults_min=0,
    backups=BackupPlan(),
    transactions=replace(_WHOLE.transactions, think_s=(0.02, 0.05)),
    nemesis=replace(_WHOLE.nemesis, faults={"clog": 1.0, "slow_disk": 1.0, "move": 1.0}),
)
"""A short and dense form of the scenario."""
ANOMALIES = ("G2", "G-single", "internal", "OneTokenMoves", "SeatsAreNeverOverbooked", "BankKeepsItsMoney")


def empty_shards_not_asked(patch: pytest.MonkeyPatch) -> None:
    by_shard = ScannedRanges.by_shard

    def with_keys(self: ScannedRanges) -> Any:
        return {shard: ranges for shard, ranges in by_shard(self).items() if any(count for *_, count in ranges)}

    patch.setattr(ScannedRanges, "by_shard", with_keys)


def range_not_locked(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ShardLocks, "of_range", lambda *_: None)


def vote_ignores_prepared_inserts(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(RangeChecks, "_locked_keys", lambda *_: [])


def check_ignores_prepared_inserts(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(range_checks, "prepared_writes", lambda *_: [])


def read_set_instead_of_count(patch: pytest.MonkeyPatch) -> None:
    def unread(self, view, shard, txid, keys, count, read, left):
        rows = self._keyspace.rows(view, shard, keys.prefix, keys.low, keys.high)
        live = [key_of(shard, row_key) for row_key, row in rows if self._keyspace.is_live(shard, row)]
        return next((key for key in live if key not in read), None), left

    patch.setattr(RangeChecks, "_recount", unread)


def history_not_searched(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(RangeChecks, "_changed_key", lambda *_: None)


def late_at_group_1(number: int) -> Patch:
    """Return a patch that delays one of the coordinators' commands, so that the groups see it at different times."""

    def delay(patch: pytest.MonkeyPatch) -> None:
        send = Groups.send

        def late(self, gid, command, deliver):
            if gid != 1 or command[0] != number:
                return send(self, gid, command, deliver)

            async def later() -> None:
                await asyncio.sleep(0.1)
                send(self, gid, command, deliver)

            return self.start(later(), "late command")

        patch.setattr(Groups, "send", late)

    delay.__name__ = f"command {number} late at group 1"
    return delay


def holds_lapse(patch: pytest.MonkeyPatch) -> None:
    """Group 1 resumes its writes before group 2 gets its HOLD. A cut then fails more often."""
    request = Groups.request

    async def late(self, gid, verb, body):
        if verb == Verb.PIN and body[0] == PinOp.HOLD:
            await asyncio.sleep(0.2 * (gid - 1))
            body = [*body[:2], 20, *body[3:]]
        return await request(self, gid, verb, body)

    patch.setattr(Groups, "request", late)


def cut_not_confirmed(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Pins, "_is_unchanged", lambda *_: True)


def commits_not_drained(patch: pytest.MonkeyPatch) -> None:
    """Not a safety rule: a cut then fails more often."""

    async def drained(self: CommitGate) -> bool:
        return True

    patch.setattr(CommitGate, "drained", drained)
    late_at_group_1(TXN_DECIDE)(patch)


def prepared_transaction_pinned(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Pins, "_has_prepared", lambda *_: False)


def ablation(rule: Patch, beside: Patch | None = None) -> Ablation:
    def both(patch: pytest.MonkeyPatch) -> None:
        rule(patch)
        if beside is not None:
            beside(patch)

    return Ablation(both, RANGES, ANOMALIES, beside=beside)


RANGE_ABLATIONS = {
    "empty shards of a range don't vote": ablation(empty_shards_not_asked),
    "prepared range doesn't block writes": ablation(range_not_locked, late_at_group_1(TXN_VOTE)),
    "vote ignores prepared inserts": ablation(vote_ignores_prepared_inserts, late_at_group_1(TXN_DECIDE)),
    "read-only check ignores prepared inserts": ablation(check_ignores_prepared_inserts, late_at_group_1(TXN_DECIDE)),
    "range validated by the read set": ablation(read_set_instead_of_count),
    "read-only check ignores the history": ablation(history_not_searched),
    "cut not confirmed": ablation(cut_not_confirmed, holds_lapse),
    "prepared transaction pinned": ablation(prepared_transaction_pinned, commits_not_drained),
}
