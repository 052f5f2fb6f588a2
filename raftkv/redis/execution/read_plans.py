"""Predicts what local commands will read from a cold engine: their keys, and by a dry run the pages of collections."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING

from raftkv.machines.shardkv.read_plans import PageLoader, has_pages
from raftkv.redis.execution.view import View

if TYPE_CHECKING:
    from raftkv.machines.shardkv.machine import KvMachine
    from raftkv.redis.wire.parser import Request
    from raftkv.storage.engine import RowSource
    from raftkv.storage.read_plan import ReadPlan

Run = Callable[[View], object]


def add_dry_run(plan: ReadPlan, machine: KvMachine, keys: Request, runs: Sequence[Run]) -> None:
    """Add a step that executes `runs` on a view of `keys`, if any of them is a collection with pages."""
    plan.steps.append(partial(_dry_run, plan, machine, keys, runs))


def _dry_run(plan: ReadPlan, machine: KvMachine, keys: Request, runs: Sequence[Run], rows: RowSource) -> None:
    shards = {key: shard for key in keys if (shard := machine.planner.shard_of(key)) is not None}
    if len(shards) < len(set(keys)):
        return
    found = {key: machine.keyspace.read(rows, shard, key) for key, shard in shards.items()}
    if not any(map(has_pages, found.values())):
        return
    loader = PageLoader(plan, rows)

    def fetch_page(key: bytes, version: int, number: int, siblings: list[int]) -> bytes:
        return loader.load(shards[key], key, found[key].value or b"", number, siblings)

    view = View(found, fetch_page)
    for run in runs:
        run(view)
