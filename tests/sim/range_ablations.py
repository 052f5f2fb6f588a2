"""Rules for ranges in transactions and for snapshots, each with a way to switch it off; see `ablations`."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import Any, NoReturn

import pytest

from raftkv.client.txn.core import TransactionCore
from raftkv.client.txn.scanned import Scanned, ScannedRanges
from raftkv.client.txn.transaction import Transaction
from raftkv.daemons.coordinator.broadcasts import Groups
from raftkv.daemons.coordinator.commit_gate import CommitGate
from raftkv.daemons.shardkv.pins import Pins
from raftkv.machines.commands.transactions import TxnCommand, TxnDecide, TxnVote
from raftkv.machines.key_ranges import KeyRange
from raftkv.machines.shardkv.keys.keyspace import key_of
from raftkv.machines.shardkv.transactions import range_checks
from raftkv.machines.shardkv.transactions.locks import ShardLocks
from raftkv.machines.shardkv.transactions.range_checks import RangeChecks
from raftkv.protocol.errors import RaftKVError
from raftkv.protocol.requests.base import Request
from raftkv.protocol.requests.pins import SnapshotHold
from raftkv.sim.scenario import BackupPlan, load
from tests.patching import Patch, both
from tests.sim.ablations import Ablation

_WHOLE = load("ranges")
RANGES = replace(
    _WHOLE,
    virtual_seconds=7,
    served_within_s=0,
    operations_min=0,
    faults_min=0,
    backups=BackupPlan(),
    transactions=replace(_WHOLE.transactions, think_s=(0.02, 0.05), task_users=0, multi_get_users=0),
    nemesis=replace(_WHOLE.nemesis, faults={"clog": 1.0, "slow_disk": 1.0, "move": 1.0}),
)
"""A short and dense form of the scenario."""
TASKS = replace(
    RANGES,
    name="ranges: tasks",
    workload=replace(RANGES.workload, think_s=(0.3, 0.3)),
    transactions=replace(RANGES.transactions, users=0, range_users=0, task_users=2),
)
ANOMALIES = ("G2", "G-single", "internal", "OneTokenMoves", "SeatsAreNeverOverbooked", "BankKeepsItsMoney")


def empty_shards_not_asked(patch: pytest.MonkeyPatch) -> None:
    by_shard = ScannedRanges.by_shard

    def with_keys(self: ScannedRanges, shards: int) -> Any:
        parts = by_shard(self, shards)
        return {shard: ranges for shard, ranges in parts.items() if any(count for *_, count in ranges)}

    patch.setattr(ScannedRanges, "by_shard", with_keys)


def range_not_locked(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ShardLocks, "of_range", lambda *_: None)


def vote_ignores_prepared_inserts(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(RangeChecks, "_locked_keys", lambda *_: [])


def check_ignores_prepared_inserts(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(range_checks, "prepared_writes", lambda *_: [])


def read_set_instead_of_count(patch: pytest.MonkeyPatch) -> None:
    def unread(
        self: RangeChecks, view: Any, shard: Any, txid: bytes, keys: KeyRange, count: int, read: set[bytes], left: int
    ) -> tuple[bytes | None, int]:
        rows = self._keyspace.rows(view, shard, keys.prefix, keys.low, keys.high)
        live = [key_of(shard, row_key) for row_key, row in rows if self._keyspace.is_live(shard, row)]
        return next((key for key in live if key not in read), None), left

    patch.setattr(RangeChecks, "_recount", unread)


def history_not_searched(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(RangeChecks, "_changed_key", lambda *_: None)


def origins_of_another_scan(patch: pytest.MonkeyPatch) -> None:
    """A range is validated from when a range within it was read, although its own scan may have begun earlier."""
    plus = ScannedRanges.plus

    def inheriting(self: ScannedRanges, new: Scanned, found: list[bytes]) -> ScannedRanges:
        for inner in self._ranges:
            if new.keys.covers(inner.keys):
                new = new._replace(origins=new.origins | inner.origins)
        return plus(self, new, found)

    patch.setattr(ScannedRanges, "plus", inheriting)


def prefix_deletion_ignores_other_tasks(patch: pytest.MonkeyPatch) -> None:
    async def delete_prefix(self: Transaction, prefix: bytes | str = b"", **bounds: Any) -> int:
        keys = [key async for key, _ in self.scan(prefix, keys_only=True, **bounds)]
        for key in keys:
            await self.delete(key)
        return len(keys)

    patch.setattr(Transaction, "delete_prefix", delete_prefix)


def late_call_aborts(patch: pytest.MonkeyPatch) -> None:
    async def fail(self: TransactionCore, error: RaftKVError) -> NoReturn:
        await self._abort(error)
        raise error

    patch.setattr(TransactionCore, "_fail", fail)


def late_at_group_1(kind: type[TxnCommand]) -> Patch:
    """Return a patch that delays one of the coordinators' commands, so that the groups see it at different times."""

    def delay(patch: pytest.MonkeyPatch) -> None:
        send = Groups.send

        def late(self: Groups, gid: int, command: TxnCommand, deliver: Any) -> asyncio.Task[None] | None:
            if gid != 1 or type(command) is not kind:
                return send(self, gid, command, deliver)

            async def later() -> None:
                await asyncio.sleep(0.1)
                send(self, gid, command, deliver)

            return self.start(later(), "late command")

        patch.setattr(Groups, "send", late)

    delay.__name__ = f"{kind.__name__} late at group 1"
    return delay


def holds_lapse(patch: pytest.MonkeyPatch) -> None:
    """Group 1 resumes its writes before group 2 gets its HOLD. A cut then fails more often."""
    request = Groups.request

    async def late(self: Groups, gid: int, sent: Request) -> Any:
        if type(sent) is SnapshotHold:
            await asyncio.sleep(0.2 * (gid - 1))
            sent = SnapshotHold(sent.cut, 20, sent.tokens)
        return await request(self, gid, sent)

    patch.setattr(Groups, "request", late)


def cut_not_confirmed(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Pins, "_is_unchanged", lambda *_: True)


def commits_not_drained(patch: pytest.MonkeyPatch) -> None:
    """Not a safety rule: a cut then fails more often."""

    async def drained(self: CommitGate) -> bool:
        return True

    patch.setattr(CommitGate, "drained", drained)
    late_at_group_1(TxnDecide)(patch)


def prepared_transaction_pinned(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Pins, "_has_prepared", lambda *_: False)


def ablation(rule: Patch, beside: Patch | None = None) -> Ablation:
    return Ablation(rule if beside is None else both(rule, beside), RANGES, ANOMALIES, beside=beside)


RANGE_ABLATIONS = {
    "empty shards of a range don't vote": ablation(empty_shards_not_asked),
    "prepared range doesn't block writes": ablation(range_not_locked, late_at_group_1(TxnVote)),
    "vote ignores prepared inserts": ablation(vote_ignores_prepared_inserts, late_at_group_1(TxnDecide)),
    "read-only check ignores prepared inserts": ablation(check_ignores_prepared_inserts, late_at_group_1(TxnDecide)),
    "range validated by the read set": ablation(read_set_instead_of_count),
    "read-only check ignores the history": ablation(history_not_searched),
    "cut not confirmed": ablation(cut_not_confirmed, holds_lapse),
    "prepared transaction pinned": ablation(prepared_transaction_pinned, commits_not_drained),
    "range validated from another scan's origin": Ablation(origins_of_another_scan, TASKS, ("OrdersMatchTheirTotal",)),
    "prefix deletion ignores other tasks": Ablation(
        prefix_deletion_ignores_other_tasks, TASKS, ("CallsAreAtomic", "OrdersMatchTheirTotal")
    ),
    "failed call aborts an ended transaction": Ablation(
        late_call_aborts, TASKS, ("OutcomeIsAsReported", "CallsAreAtomic")
    ),
}
