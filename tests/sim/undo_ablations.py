"""Rules of journals and undo, each with a way to switch it off; see `ablations`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from copy import copy
from dataclasses import replace
from types import SimpleNamespace
from typing import Any, cast

import pytest
from msgspec.structs import replace as replace_fields

from raftkv.client import kv
from raftkv.client.core import ClientCore
from raftkv.client.kv import RaftKV
from raftkv.client.undo import prefixes
from raftkv.client.undo.changes import check_floor
from raftkv.client.undo.cut import UndoCut
from raftkv.client.undo.prefixes import UndoPlan
from raftkv.client.undo.rules import Journal
from raftkv.client.undo.steps import Step
from raftkv.daemons import failpoints
from raftkv.daemons.shardkv import entry_budget, term
from raftkv.daemons.shardkv.entry_budget import EntryBudget
from raftkv.daemons.shardkv.journals import trim_journals
from raftkv.machines.commands.keys import Retain
from raftkv.machines.commands.maintenance import WallTime
from raftkv.machines.results import Result
from raftkv.machines.rows import pack_u64
from raftkv.machines.shardkv.changes import journals
from raftkv.machines.shardkv.changes.journals import Journals
from raftkv.machines.shardkv.keys import clearing
from raftkv.machines.shardkv.shards import Shard
from raftkv.protocol.requests.reads import Gets
from raftkv.protocol.runtime.wall_clock import wall_clock
from raftkv.sim.nemesis import failpoints as stalls
from raftkv.sim.scenario import RetentionPlan, Scenario, load
from raftkv.storage.engine import Overlay
from tests.patching import both, returning, setting
from tests.sim.ablations import Ablation

WHOLE = load("undo")
UNDO = replace(WHOLE, undo=replace(WHOLE.undo, bulk_think_s=(0, 0)), workload=replace(WHOLE.workload, redis=0))
BOUNDED = ("EntriesAreBounded",)
RETAINED = ("RetentionIsHonoured",)
TOTAL, EXACT, COMPLETE = ("UndoKeepsTheTotal",), ("UndoIsExact",), ("JournalsAreComplete",)


def only(
    name: str, mix: dict[str, float], faults: dict[str, float], *, skewed: float, plan: RetentionPlan = UNDO.undo
) -> Scenario:
    """Return a short `undo` with these actions and faults, in groups of one replica."""
    return replace(
        UNDO,
        name=f"undo, {name}",
        virtual_seconds=10,
        operations_min=0,
        faults_min=0,
        cluster=replace(UNDO.cluster, controllers=1, replicas=1, coordinators=1),
        undo=replace(plan, mix=mix, skewed=skewed),
        nemesis=replace(UNDO.nemesis, faults=faults),
    )


SHORT, LARGE = replace(UNDO.undo, keep_s=(1, 1)), replace(UNDO.undo, accounts=100, plans=20)
PLANS = {"transfer": 10.0, "plans": 1.0}
SKEW = only("skew", PLANS, {"wall_clock_step": 1}, skewed=1, plan=SHORT)
TRUE_CLOCKS = only("true clocks", PLANS, {"stall_at_step": 1}, skewed=0)
WRITTEN = only("written", {"transfer": 5, "undo": 1}, {"move": 1}, skewed=0)
RULES = {"transfer": 10.0, "plans": 3.0, "remove_rule": 1.0}
NEW_RULES = only("new rules", {"transfer": 30, "plans": 1, "remove_rule": 2}, {}, skewed=1, plan=LARGE)
LATE_DECISIONS = only("late decisions", RULES, {"stall_at_step": 1}, skewed=0)
OUTAGES = only("outages", {"write": 1}, {"kill_leader": 1, "cut_group_from_controllers": 1}, skewed=0, plan=SHORT)
CLEARS = only("clears", {"write": 5, "transfer": 5, "delete_many": 1, "plans": 1, "retain": 1}, {}, skewed=0.5)
BUSY_BULK = replace(UNDO.undo, users=1, keep_s=(1, 1), think_s=(1, 2), bulk_think_s=(0.1, 0.3))
BULK = replace(only("bulk", {"write": 1}, {}, skewed=0, plan=BUSY_BULK), workload=WHOLE.workload, virtual_seconds=5)


def no_budget(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(EntryBudget, "admit", lambda self, commands: len(commands))


def batches_not_split(patch: pytest.MonkeyPatch) -> None:
    async def whole(store: Callable[[list[Any]], Awaitable[object]], records: list[Any]) -> None:
        await store(records)

    patch.setattr(kv, "in_halves", whole)


def values_dropped(patch: pytest.MonkeyPatch) -> None:
    def keeps_values(self: Journals) -> bool:
        return self.kept_bytes < self.entry_bytes_max // 2

    patch.setattr(Journals, "keeps_values", property(keeps_values))


def transactions_cut_by_time(patch: pytest.MonkeyPatch) -> None:
    async def nothing(self: UndoCut) -> None:
        pass

    patch.setattr(UndoCut, "close_over_transactions", nothing)


def earlier_changes_of_the_key_ignored(patch: pytest.MonkeyPatch) -> None:
    def lower_one(self: UndoCut, shard: int, key: bytes, revision: int, txn: bytes, era: int) -> None:
        update = "UPDATE changes SET era = ? WHERE shard = ? AND key = ? AND revision = ?"
        self._database.execute(update, (era, shard, key, revision))

    patch.setattr(UndoCut, "_lower_key", lower_one)


def trimmed_parts_ignored(patch: pytest.MonkeyPatch) -> None:
    fill = UndoPlan._fill

    async def fill_untrimmed(self: UndoPlan, cut: UndoCut, pinned: ClientCore, journal: Journal) -> None:
        for state in journal.states.values():
            state.trimmed_txn_ms = 0
        await fill(self, cut, pinned, journal)

    patch.setattr(UndoPlan, "_fill", fill_untrimmed)


def no_confirmation(patch: pytest.MonkeyPatch) -> None:
    """Each shard's floor is the time at which it got the rule."""
    retain = Journals.retain

    def confirm_at_once(self: Journals, view: Overlay, shard: Shard, command: Retain) -> Result:
        is_new = journals.rule_of(shard, command.prefix) is None
        result = retain(self, view, shard, command)
        if is_new and command.keep_ms:
            result = retain(self, view, shard, replace_fields(command, confirms=True))
        return result

    patch.setattr(Journals, "retain", confirm_at_once)


def _commits_use_decision_time(patch: pytest.MonkeyPatch, *, only_below_the_floor: bool) -> None:
    begin_commit = Journals.begin_commit

    def begin(self: Journals, view: Overlay, shard: Shard, txid: bytes, writes: Any, shard_count: int) -> None:
        for rule in journals._written_rules(shard, writes) if txid in shard.locks.prepared else ():
            if not only_below_the_floor or view.get(rule.end + txid) is None:
                view.put(rule.end + txid, pack_u64(self._now_us()))
        begin_commit(self, view, shard, txid, writes, shard_count)

    patch.setattr(Journals, "begin_commit", begin)


def early_votes_not_below_the_floor(patch: pytest.MonkeyPatch) -> None:
    _commits_use_decision_time(patch, only_below_the_floor=True)


def decision_time(patch: pytest.MonkeyPatch) -> None:
    _commits_use_decision_time(patch, only_below_the_floor=False)


def only_decisions_stall(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(failpoints, "NAMES", ("group got decision",))
    patch.setattr(stalls, "STEP_STALL_S", (0.2, 1.0))


def live_journals(patch: pytest.MonkeyPatch) -> None:
    """The plan reads the journals and the values without a snapshot."""
    make = UndoPlan.make

    async def make_live(self: UndoPlan, pinned: ClientCore, with_ttl: bool) -> None:
        async def read(call: Any, request: Any, decode: Any) -> Any:
            if isinstance(request, Gets):
                return [await cast("RaftKV", self._kv).get(key) for key in request.keys]
            return await self._kv._read(call, request, decode)

        live = copy(pinned)
        vars(live).update(_read=read)
        await make(self, live, with_ttl)

    patch.setattr(UndoPlan, "make", make_live)


def versions_not_validated(patch: pytest.MonkeyPatch) -> None:
    async def commit(self: UndoPlan, steps: list[Step]) -> int:
        async with cast("RaftKV", self._kv).transaction() as txn:
            for step in steps:
                await (txn.delete(step.key) if step.target is None else txn.put(step.key, step.target))
        return len(steps)

    patch.setattr(UndoPlan, "_commit", commit)


def entangled_transactions_accepted(patch: pytest.MonkeyPatch) -> None:
    async def nothing(self: UndoCut, shards: object) -> None:
        pass

    patch.setattr(UndoCut, "note_foreign_transactions", nothing)


def always_refused(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(prefixes, "check_floor", lambda journal, prefix, since_us: check_floor(journal, prefix, 1))


def trimmed_by_wall_clock(patch: pytest.MonkeyPatch) -> None:
    """The records and the trimmer both use the leaders' wall clocks."""

    class WallClock:
        @property
        def cluster_time_ms(self) -> int:
            return int(wall_clock()() * 1000)

    view: Any = SimpleNamespace(term=WallClock())
    patch.setattr(Journals, "_cluster_ms", lambda self: Journals._now_us(self) // 1000)
    patch.setattr(term, "trim_journals", lambda machine, replica, _: trim_journals(machine, replica, view))


def outage_not_noticed(patch: pytest.MonkeyPatch) -> None:
    """Until a new leader hears from the controllers, it derives cluster time from group time."""
    set_time = Journals.set_time

    def keep_offset(self: Journals, view: Overlay, command: WallTime) -> Result:
        return set_time(self, view, WallTime(command.unix_us, command.cluster_ms or self._cluster_ms()))

    patch.setattr(Journals, "set_time", keep_offset)


def not_loaded_after_a_migration(patch: pytest.MonkeyPatch) -> None:
    load_shard = Journals.load_shard

    def load_at_start(self: Journals, rows: Any, shard: Shard) -> None:
        if not isinstance(rows, Overlay):
            load_shard(self, rows, shard)

    patch.setattr(Journals, "load_shard", load_at_start)


def clear_deletes_ranges(patch: pytest.MonkeyPatch) -> None:
    """Every `Clear` is logged, as if it had raced with a `Retain`, and it deletes even one key as a range."""
    patch.setattr(EntryBudget, "_refusal", lambda self, command: None)
    patch.setattr(clearing, "FEW_KEYS_MAX", 0)


UNDO_ABLATIONS = {
    "journal drops old values": Ablation(values_dropped, BULK, COMPLETE),
    "entry has no budget": Ablation(no_budget, BULK, BOUNDED),
    "budget ignores writes in flight": Ablation(returning(entry_budget._Growth, "add", None), BULK, BOUNDED),
    "budget ignores slices": Ablation(returning(EntryBudget, "_range_bytes", 0), BULK, BOUNDED),
    "budget admits any lone command": Ablation(returning(EntryBudget, "_refusal", None), BULK, BOUNDED),
    "bulk writer doesn't split its batch": Ablation(batches_not_split, BULK, ("BulkWritersSplit",)),
    "undo ignores a transaction's other changes": Ablation(transactions_cut_by_time, SKEW, TOTAL),
    "undo ignores a key's later changes": Ablation(earlier_changes_of_the_key_ignored, SKEW, TOTAL),
    "undo doesn't look back": Ablation(returning(UndoCut, "add_earlier", None), SKEW, TOTAL),
    "undo ignores trimmed parts": Ablation(trimmed_parts_ignored, SKEW, TOTAL),
    "undo accepts entangled transactions": Ablation(entangled_transactions_accepted, TRUE_CLOCKS, TOTAL),
    "undo reads live journals": Ablation(live_journals, WRITTEN, TOTAL),
    "undo doesn't validate versions": Ablation(versions_not_validated, WRITTEN, (*TOTAL, "UndoIsWritten")),
    "undo changes nothing": Ablation(setting(Step, "is_needed", False), TRUE_CLOCKS, EXACT),
    "undo always refuses": Ablation(always_refused, TRUE_CLOCKS, EXACT),
    "retention rule isn't confirmed": Ablation(no_confirmation, NEW_RULES, TOTAL, seeds=100),
    "votes before the floor count as later": Ablation(
        both(only_decisions_stall, early_votes_not_below_the_floor),
        LATE_DECISIONS,
        TOTAL + EXACT,
        beside=only_decisions_stall,
    ),
    "journal has the decision's time": Ablation(decision_time, TRUE_CLOCKS, EXACT),
    "range delete doesn't restart the journal": Ablation(
        both(clear_deletes_ranges, returning(Journals, "restart", None)), CLEARS, COMPLETE, beside=clear_deletes_ranges
    ),
    "journal trimmed by the wall clock": Ablation(trimmed_by_wall_clock, SKEW, RETAINED),
    "journal records age during an outage": Ablation(outage_not_noticed, OUTAGES, RETAINED),
    "journal not loaded after a migration": Ablation(not_loaded_after_a_migration, WRITTEN, COMPLETE),
}
