"""The prefetcher bounds its memory and its work, on RocksDB and whatever the size of the values."""

import asyncio
import os
from contextlib import closing
from types import SimpleNamespace

import pytest

from raftkv.daemons.replica import prefetch
from raftkv.daemons.replica.prefetch import Prefetcher
from raftkv.daemons.replica.timeline import Timeline
from raftkv.machines.shardkv.read_plans import PageLoader
from raftkv.storage.disk_waits import DiskWaits
from raftkv.storage.engine import ScanHint
from raftkv.storage.read_plan import HEAD, VALUE, ReadPlan
from raftkv.storage.rocks.engine import RocksEngine
from tests.storage.helpers import run

ROW_BYTES = 200_000
KEYS = [b"%03d" % number for number in range(60)]


@pytest.fixture
def engine(tmp_path, monkeypatch):
    """A cold engine whose rows are too large for its cache."""
    monkeypatch.setattr(DiskWaits, "may_block", lambda _: False)
    with closing(RocksEngine(str(tmp_path))) as engine:
        engine.write({key: os.urandom(ROW_BYTES) for key in KEYS})
        run(engine.flush())
    with closing(RocksEngine(str(tmp_path), cache_bytes=1_000)) as engine:
        yield engine


def prefetched(engine, *plans):
    """Return the number of rows in flight at the start of each fetch, and of all that were fetched."""
    fetch, in_flight, fetched = engine.fetch, [0], []

    def counted(keys, scans, done):
        in_flight.append(in_flight[-1] + len(keys))
        fetched.extend(keys)
        fetch(keys, scans, lambda sizes: (in_flight.append(in_flight[-1] - len(keys)), done(sizes)))

    async def main():
        store = SimpleNamespace(engine=engine, waits=engine.waits)
        prefetcher = Prefetcher(store, Timeline(lambda: False))
        await asyncio.gather(*(prefetcher.wait(plan, owner) for owner, plan in enumerate(plans)))
        assert prefetcher._fetching_bytes == 0

    engine.fetch = counted
    run(main())
    return max(in_flight), len(fetched)


@pytest.mark.parametrize("need", [HEAD, VALUE])
def test_few_large_rows_are_in_flight(engine, need, monkeypatch):
    monkeypatch.setattr(prefetch, "FETCHING_BYTES_MAX", 5 * ROW_BYTES)
    assert prefetched(engine, ReadPlan(KEYS[:30], need), ReadPlan(KEYS[30:], need)) == (5, len(KEYS))


def test_a_plan_ends_at_its_size_limit(engine, monkeypatch):
    monkeypatch.setattr(prefetch, "FETCHING_BYTES_MAX", 5 * ROW_BYTES)
    _, count = prefetched(engine, ReadPlan(KEYS, VALUE, 3 * ROW_BYTES))
    assert count <= 10


def test_a_step_fetches_a_row_only_once(engine):
    plan, found = ReadPlan((), VALUE), []
    plan.steps += [lambda rows: found.append(len(rows.get(KEYS[0])))] * 2
    assert (prefetched(engine, plan), found) == ((1, 1), [ROW_BYTES] * 2)


def test_dry_runs_end_at_the_plans_size_limit(engine, monkeypatch):
    monkeypatch.setattr("raftkv.machines.shardkv.read_plans.page_key", lambda *_: KEYS[0])
    plan, runs = ReadPlan((), VALUE, 4 * ROW_BYTES), []

    def dry_run(number, rows):
        PageLoader(plan, rows).load(None, b"", b"", 1, [])
        runs.append(number)

    plan.steps += [lambda rows, number=number: dry_run(number, rows) for number in range(100)]
    prefetched(engine, plan)
    assert runs == [0, 1, 2, 3]


def test_a_plan_that_uses_whole_slices_lets_others_pass(engine, monkeypatch):
    monkeypatch.setattr(prefetch, "SLICE_S", -1.0)  # one step per slice
    order, plans = [], [ReadPlan(), ReadPlan()]
    plans[0].steps += [lambda _: order.append("long")] * 100
    plans[1].steps += [lambda _: order.append("short")] * 3
    prefetched(engine, *plans)
    assert order[:8].count("short") == 3


def test_scans_are_fetched_a_few_at_a_time(engine, monkeypatch):
    monkeypatch.setattr(prefetch, "CALL_SEEKS_MAX", 6)
    fetch, calls, plans = engine.fetch, [], [ReadPlan() for _ in range(5)]
    engine.fetch = lambda keys, scans, done: (calls.append(len(scans)), fetch(keys, scans, done))
    for plan, count in zip(plans, (3, 3, 3, 9, 3), strict=True):
        plan.scans += [ScanHint([(KEYS[0], KEYS[1])], 1)] * count
    prefetched(engine, *plans)
    assert calls == [6, 6, 9]
