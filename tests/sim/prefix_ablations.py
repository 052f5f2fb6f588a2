"""Rules that keep scans, counts and deletions of a prefix exact, each with a way to switch it off; see `ablations`."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from raftkv.machines.commands.keys import DeleteSlice
from raftkv.machines.key_ranges import KeyRange, subtree_of
from raftkv.machines.records import RangePage
from raftkv.machines.rows import prefix_end
from raftkv.machines.shardkv.keys import ranges, writes
from raftkv.machines.shardkv.keys.keyspace import Keyspace
from raftkv.machines.shardkv.keys.page_cache import PageCache
from raftkv.machines.shardkv.keys.ranges import RangeReads
from raftkv.machines.shardkv.keys.slices import Slice, plan_slice
from raftkv.sim.scenario import load
from raftkv.storage.engine import Overlay, Run
from tests.sim.ablations import Ablation
from tests.sim.counter_ablations import bypass_session

_WHOLE = load("prefixes")
PREFIXES = replace(
    _WHOLE,
    virtual_seconds=6,
    operations_min=0,
    faults_min=0,
    workload=replace(_WHOLE.workload, scans=0.0),
)
"""A short form of the scenario."""
LOST_REPLIES = replace(
    PREFIXES,
    prefixes=replace(PREFIXES.prefixes, users=4, keys=(4, 20), page_keys=(1, 3)),
    nemesis=replace(PREFIXES.nemesis, faults={"lost_replies": 3.0, "reset": 1.0}),
)
EXACT = ("PrefixesAreExact",)


def migrated_shards_not_reported(patch: pytest.MonkeyPatch) -> None:
    """A reply treats a shard that the group doesn't serve as empty."""
    read = RangeReads.read

    def read_served(self: RangeReads, engine: Any, request: Any, *more: Any, **options: Any) -> RangePage:
        page = read(self, engine, request, *more, **options)
        page.unserved = [number for number in page.unserved if number in self._serving]
        return page

    patch.setattr(RangeReads, "read", read_served)


def prepared_writes_skipped(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ranges, "prepared_writes", lambda *_: [])


def cached_page_outlives_a_write(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(PageCache, "_drop", lambda *_: None)


def subtree_without_its_delimiter(patch: pytest.MonkeyPatch) -> None:
    """After the name `1.`, a listing also skips `10.` to `19.`."""

    def wider(key: bytes, prefix: bytes, delimiters: tuple[bytes, ...]) -> KeyRange | None:
        subtree = subtree_of(key, prefix, delimiters)
        return subtree and KeyRange(subtree.prefix[:-1])

    patch.setattr(ranges, "subtree_of", wider)


def locked_keys_not_reported(patch: pytest.MonkeyPatch) -> None:
    def plan(*arguments: Any) -> Slice:
        return plan_slice(*arguments)._replace(locked=[])

    patch.setattr(writes, "plan_slice", plan)


def slice_missing_from_change_list(patch: pytest.MonkeyPatch) -> None:
    """A slice uses range deletes, whose keys a migration's change list doesn't get."""
    delete_rows = Keyspace.delete_rows

    def delete_ranges(
        self: Keyspace, view: Overlay, shard: Any, rows: list[tuple[bytes, bytes]], has_gaps: bool
    ) -> None:
        delete_rows(self, view, shard, rows, has_gaps)
        for row_key, _ in rows:
            view.delete_range(row_key, row_key + b"\0")

    patch.setattr(Keyspace, "delete_rows", delete_ranges)


def run_without_bounds(patch: pytest.MonkeyPatch) -> None:
    """The engine's range delete also covers the rows after a slice, which the next one should have counted."""

    def bounds(self: Run) -> tuple[bytes, bytes]:
        return self.keys[0], prefix_end(self.keys[-1].rpartition(b"/")[0])

    patch.setattr(Run, "bounds", property(bounds))


PREFIX_ABLATIONS = {
    "group scan omits a migrated shard": Ablation(migrated_shards_not_reported, PREFIXES, EXACT),
    "group scan ignores prepared writes": Ablation(prepared_writes_skipped, PREFIXES, EXACT),
    "a cached page outlives a write": Ablation(cached_page_outlives_a_write, PREFIXES, EXACT),
    "a listing skips more than a subtree": Ablation(subtree_without_its_delimiter, PREFIXES, EXACT),
    "a retried slice applies again": Ablation(lambda patch: bypass_session(patch, DeleteSlice), LOST_REPLIES, EXACT),
    "slice doesn't report locked keys": Ablation(locked_keys_not_reported, PREFIXES, EXACT),
    "a range delete exceeds its slice": Ablation(run_without_bounds, PREFIXES, EXACT),
    "slice missing from the change list": Ablation(slice_missing_from_change_list, PREFIXES, EXACT),
}
