"""Rules of the continuous backup, each with a way to switch it off in the daemons, the follower or the restore."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from copy import copy
from dataclasses import replace
from typing import cast

import pytest

from raftkv.backup.contents import Contents
from raftkv.backup.continuous import replay
from raftkv.backup.continuous.capture import Capture, trim_trails
from raftkv.backup.continuous.follower import Follower
from raftkv.backup.continuous.increments import Header, Wanted
from raftkv.backup.filling import Batch
from raftkv.daemons.replica import writes
from raftkv.machines.commands.base import Command
from raftkv.machines.commands.controller import RestoreStep
from raftkv.machines.commands.keys import TrimTrail
from raftkv.machines.commands.maintenance import RestoreRows
from raftkv.machines.controller.restore_book import RestoreBook
from raftkv.machines.machine import SessionedMachine
from raftkv.machines.results import Result
from raftkv.machines.rows import KIND_RECEIPT, KIND_VALUE, owner_id, prefix_end
from raftkv.machines.shard_states import ShardState
from raftkv.machines.shardkv.changes import trails
from raftkv.machines.shardkv.changes.trails import Trail, Trails
from raftkv.machines.shardkv.keys.collection_rows import fill_pages
from raftkv.machines.shardkv.keys.keyspace import Keyspace, generation_in
from raftkv.machines.shardkv.keys.replayed_rows import ReplayedRows
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.machines.shardkv.restores import Restores
from raftkv.machines.shardkv.shards import Shard
from raftkv.machines.slots import shard_of
from raftkv.raft.entry import Entry
from raftkv.sim.scenario import FollowerPlan, QueuePlan, parse
from raftkv.storage.engine import Overlay, StorageEngine
from tests.patching import returning
from tests.sim.ablations import Ablation

_SMALL = parse(
    {
        "virtual_seconds": 6,
        "cluster": {"controllers": 1, "replicas": 1, "coordinators": 1, "shards": 2, "snapshot_entries": 400},
        "workload": {"clients": 1, "workers": 0, "keys": 0},
    },
    "followed",
)
_PLAN = FollowerPlan(
    cut_s=(0.2, 0.2),
    full_backup_s=(60, 60),
    restore_every_s=(1, 1),
    fault_every_s=(60, 60),
    trail_bytes=(8000, 8000),
    roomy=0,
    new_keys=0,
    think_s=(0.02, 0.05),
    losses=0,
)
FOLLOWED = replace(_SMALL, follower=_PLAN)
CLEARED = replace(FOLLOWED, name="followed, range deletes", follower=replace(_PLAN, roomy=1, small_parts=0))
OVERFLOWING = replace(FOLLOWED, name="followed, overflows", follower=replace(_PLAN, trail_bytes=(300, 300)))
LOST = replace(FOLLOWED, name="followed, a lost group", virtual_seconds=3, follower=replace(_PLAN, losses=1))
RECEIPTS = replace(
    FOLLOWED,
    name="followed, receipts",
    workload=replace(FOLLOWED.workload, redis=1),
    queues=QueuePlan(users=3, think_s=(0.05, 0.05), mix={"push": 2, "slow_pop": 1}),
    follower=replace(_PLAN, full_backup_s=(1, 1), writers=0),
)
MOVING = replace(
    FOLLOWED,
    name="followed, migrations",
    cluster=replace(FOLLOWED.cluster, move_kib_per_s=(256, 256)),
    disk=replace(FOLLOWED.disk, sync_ms=(8, 8)),
    follower=replace(_PLAN, writers=4, think_s=(0.01, 0.03), trail_bytes=(6000, 6000), restore_every_s=(60, 60)),
    nemesis=replace(FOLLOWED.nemesis, start_s=(2, 2), every_s=(0.5, 0.5), faults={"move": 1}),
)
BUSY = replace(
    MOVING,
    name="followed, busy migrations",
    cluster=replace(FOLLOWED.cluster, shards=4),
    follower=replace(
        MOVING.follower, writers=20, think_s=(0.02, 0.2), new_keys=1, trail_bytes=(100_000, 100_000), small_parts=0
    ),
    disk=replace(FOLLOWED.disk, sync_ms=(20, 20)),
)


# ---- the trails


def trail_after_change_lists(patch: pytest.MonkeyPatch) -> None:
    def apply(self: KvMachine, view: Overlay, entry: Entry, commands: Sequence[Command] | None = None) -> list[Result]:
        results = SessionedMachine.apply(self, view, entry, commands)
        self.exports.note_changes(view, entry.index)
        self.shards.trails.record(view)
        self.shards.history.pack_run()
        return results

    patch.setattr(KvMachine, "apply", apply)


def long_entries(patch: pytest.MonkeyPatch) -> None:
    """Commands wait longer to share an entry, and the entry that installs a shard doesn't record the copied values.

    Neither does harm. The second is otherwise true only of a last pass that takes several entries.
    """
    arrived, record = Trails.arrived, Trails.record
    copied: dict[bytes, bytes | None] = {}

    def note_copied(self: Trails, view: Overlay, shard: trails.Shard) -> None:
        copied.update({key: row for key, row in view.changes.items() if key.startswith(shard.prefix + KIND_VALUE)})
        arrived(self, view, shard)

    def record_the_rest(self: Trails, view: Overlay) -> None:
        hidden = {key: view.changes.pop(key) for key, row in copied.items() if view.changes.get(key, b"") == row}
        copied.clear()
        record(self, view)
        view.changes.update(hidden)

    patch.setattr(writes, "SHARE_WITH_FEW_MS", 30)
    patch.setattr(Trails, "arrived", note_copied)
    patch.setattr(Trails, "record", record_the_rest)


def frozen_shard_not_recorded(patch: pytest.MonkeyPatch) -> None:
    long_entries(patch)
    append = Trails._append

    def if_served(self: Trails, view: Overlay, shard: trails.Shard, items: list[bytes]) -> None:
        if cast(Shard, shard).state is ShardState.SERVING:
            append(self, view, shard, items)

    patch.setattr(Trails, "_append", if_served)


def range_delete_not_recorded(patch: pytest.MonkeyPatch) -> None:
    record = Trails.record

    def without_ranges(self: Trails, view: Overlay) -> None:
        ranges, view.range_deletes = view.range_deletes, []
        record(self, view)
        view.range_deletes += ranges

    patch.setattr(Trails, "record", without_ranges)


def trim_drops_change_list(patch: pytest.MonkeyPatch) -> None:
    answer = KvMachine._answer

    def like_a_range_delete(self: KvMachine, view: Overlay, command: Command) -> Result:
        if isinstance(command, TrimTrail) and command.shard in self.shards.serving:
            self.exports.range_deleted(view, self.shards.serving[command.shard])
        return answer(self, view, command)

    patch.setattr(KvMachine, "_answer", like_a_range_delete)


def floor_ignored(patch: pytest.MonkeyPatch) -> None:
    def continues(self: Trail, chain: bytes, position: int) -> bool:
        return self.bytes_max > 0 and chain == self.chain and position <= self.end

    patch.setattr(Trail, "continues", continues)


def trim_before_storing(patch: pytest.MonkeyPatch) -> None:
    store = Follower._store_snapshot

    async def and_trim(self: Follower, capture: Capture, last: Header) -> None:
        ahead = Capture(capture._snapshot, last.chain, last.positions)
        await ahead.next_changes()
        await trim_trails(self._kv, last.chain, dict(enumerate(ahead.positions)) if last.number else {})
        await store(self, capture, last)

    patch.setattr(Follower, "_store_snapshot", and_trim)


# ---- the restore


def base_settled(patch: pytest.MonkeyPatch) -> None:
    """The full backup is loaded as for a plain restore: with its commits, and with its receipts requeued."""
    batches = replay._base_batches

    def settled(
        base: Contents, cut: Header, begun: replay.Progress, is_wanted: Wanted | None, batch_bytes: int
    ) -> Iterator[Batch[replay._Rows, replay.Progress]]:
        other = copy(base)
        other.shards = {}
        for number, (shard, _) in base.shards.items():
            view = base._at_rest(number)._view
            view.delete_range(shard.prefix + KIND_RECEIPT, prefix_end(shard.prefix + KIND_RECEIPT))
            other.shards[number] = shard, cast(StorageEngine, view)
        return batches(other, cut, begun, is_wanted, batch_bytes)

    patch.setattr(replay, "_base_batches", settled)


def lower_steps_accepted(patch: pytest.MonkeyPatch) -> None:
    enter = Restores._enter_step
    patch.setattr(
        Restores, "_enter_step", lambda self, view, restore, step: enter(self, view, restore, max(step, self.step))
    )


def expiry_row_stays(patch: pytest.MonkeyPatch) -> None:
    def generation(self: Keyspace, view: Overlay, shard: Shard, key: bytes) -> int:
        return generation_in(view.get(shard.value_prefix + key))

    patch.setattr(Keyspace, "unschedule", generation)


def old_generation_stays(patch: pytest.MonkeyPatch) -> None:
    def release(self: ReplayedRows, view: Overlay, shard: Shard, key: bytes, generation: int) -> None:
        self._keyspace.unschedule(view, shard, key)

    patch.setattr(ReplayedRows, "_release", release)


def clock_not_set(patch: pytest.MonkeyPatch) -> None:
    store = Restores.store_rows

    def and_stand_still(self: Restores, view: Overlay, command: RestoreRows) -> Result:
        clocks_ms = [(shard, shard.clock_ms) for shard in self._shards.here.values()]
        result = store(self, view, command)
        for shard, clock_ms in clocks_ms:
            shard.clock_ms = clock_ms
        return result

    patch.setattr(Restores, "store_rows", and_stand_still)


def floor_not_raised(patch: pytest.MonkeyPatch) -> None:
    """Each step has the floor with which the restore began."""
    patch.setattr(replay, "floor_of", lambda manifest, now_ms: 0)


def floor_not_raised_at_controllers(patch: pytest.MonkeyPatch) -> None:
    begin = RestoreBook.begin_step

    def with_the_old_floor(self: RestoreBook, view: Overlay, command: RestoreStep) -> Result:
        command.floor_ms = self.latest.floor_ms
        return begin(self, view, command)

    patch.setattr(RestoreBook, "begin_step", with_the_old_floor)


def page_routed_by_owner_id(patch: pytest.MonkeyPatch) -> None:
    """A page goes to the shard of the digest in its row's name, among those of its group."""
    store = ReplayedRows.store

    def by_digest(self: ReplayedRows, view: Overlay, command: RestoreRows, version: int) -> bool:
        pages, command.pages = command.pages, []
        shards = list(self._shards.here.values())
        for key, generation, rows in pages:
            fill_pages(view, shards[shard_of(owner_id(key, generation), len(shards))], key, generation, rows)
        return store(self, view, command, version)

    patch.setattr(ReplayedRows, "store", by_digest)


CUT, RESTORED = ("CutEqualsSnapshot",), ("RestoredCutIsSnapshot",)
ROWS = (*RESTORED, "RestoreLeavesNoRows")
GAP = (*CUT, "TrailReachesIncrement", "PositionsNeverFall")
FOLLOWER_ABLATIONS = {
    "trail written after the change lists": Ablation(trail_after_change_lists, MOVING, GAP, 10),
    "no trail for a shard that the entry froze": Ablation(frozen_shard_not_recorded, BUSY, CUT, 20, long_entries),
    "range delete missing from the trail": Ablation(range_delete_not_recorded, CLEARED, CUT, 10),
    "a trim drops the change list": Ablation(trim_drops_change_list, MOVING, ("MigrationSurvivesTrims",), 10),
    "trimmed items stay at the destination": Ablation(returning(Trails, "arrived", None), MOVING, ("TrailIsBounded",)),
    "trail read below its floor": Ablation(floor_ignored, FOLLOWED, ("TrailReachesIncrement",), 5),
    "trail trimmed before its increment is stored": Ablation(trim_before_storing, FOLLOWED, ("TrimFollowsIncrement",)),
    "trail outgrows its limit": Ablation(returning(Trails, "end", None), OVERFLOWING, ("TrailIsBounded",), 5),
    "thawed shard keeps its trail": Ablation(returning(Trails, "thawed", None), LOST, GAP, 10),
    "base of a replay isn't raw": Ablation(base_settled, RECEIPTS, RESTORED, 10),
    "lower steps of a restore accepted": Ablation(lower_steps_accepted, FOLLOWED, ROWS, 10),
    "replaced row keeps its expiry row": Ablation(expiry_row_stays, FOLLOWED, ("RestoreLeavesNoRows",), 10),
    "replaced row keeps its old generation": Ablation(old_generation_stays, FOLLOWED, ("RestoreLeavesNoRows",), 10),
    "steps don't set the shards' clocks": Ablation(clock_not_set, FOLLOWED, ("RestoreKeepsDeadlines",), 10),
    "steps don't raise the floor": Ablation(floor_not_raised, FOLLOWED, ("RestoreRaisesVersions",), 10),
    "steps don't raise the controllers' floor": Ablation(
        floor_not_raised_at_controllers, FOLLOWED, ("RestoreRaisesVersions",), 10
    ),
    "page routed without its key": Ablation(page_routed_by_owner_id, FOLLOWED, ROWS, 10),
}
