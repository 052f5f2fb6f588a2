"""RocksDB's reading threads fetch the blocks that the event loop will need, and never make a stale value visible."""

import asyncio
import os
import random
import threading
from contextlib import closing

import pytest

from raftkv.storage.engine import ScanHint
from raftkv.storage.read_plan import BLOCK, HEAD, MISS, VALUE
from raftkv.storage.rocks import engine as rocks
from raftkv.storage.rocks import readers as rocks_readers
from raftkv.storage.rocks.engine import RocksEngine
from raftkv.storage.rocks.table import TableReader
from tests.storage.helpers import run
from tests.waiting import HANG_S, wait_until

ROWS = 2_000
BYTES = 1_000


def key(number):
    return b"a-long-prefix/" * 10 + b"%06d" % number


@pytest.fixture
def engine(tmp_path):
    """A reopened engine with the even keys in one table, and every tenth key in another."""
    with closing(RocksEngine(str(tmp_path))) as engine:
        for numbers in (range(0, ROWS, 2), range(5, ROWS, 10)):
            engine.write({key(number): os.urandom(BYTES) for number in numbers})
            run(engine.flush())
    with closing(RocksEngine(str(tmp_path))) as engine:
        yield engine


def fetch(engine, keys=(), scans=(), meanwhile=lambda: None):
    async def fetched():
        done = asyncio.Event()
        engine.fetch(list(keys), scans, lambda _: done.set())
        meanwhile()
        await asyncio.wait_for(done.wait(), HANG_S)

    run(fetched())


@pytest.mark.parametrize("need", [HEAD, VALUE, BLOCK])
def test_a_fetched_row_is_cached(engine, need):
    assert engine.touch(key(100), need) == engine.touch(key(100), need) == MISS
    fetch(engine, [key(100)])
    assert engine.touch(key(100), need) == BYTES
    assert engine.touch(key(1_000), need) == MISS
    assert engine.touch(b"absent", need) == 0
    assert engine.sorted_runs == 1


@pytest.mark.parametrize("new", [b"new", b"", None, "range"])
@pytest.mark.parametrize("is_settled", [False, True])
@pytest.mark.parametrize("is_fetched_again", [False, True])
def test_a_value_that_changes_after_a_thread_has_read_it_is_not_used(
    engine, new, is_settled, is_fetched_again, monkeypatch
):
    read, has_read = engine._readers._read, threading.Event()
    monkeypatch.setattr(engine._readers, "_read", lambda *arguments: (read(*arguments), has_read.set())[0])

    def write():
        assert has_read.wait(HANG_S)
        engine.write({}, [(key(99), key(101))]) if new == "range" else engine.write({key(100): new})
        if is_settled:
            engine._settle()
        if is_fetched_again:
            engine.fetch([key(100)], [], lambda _: None)

    fetch(engine, [key(100)], meanwhile=write)
    for _ in range(2):
        assert engine.get(key(100)) == (None if new == "range" else new)
        engine._settle()


def test_a_cached_block_does_not_hide_a_newer_table_that_is_not_cached(engine):
    fetch(engine, [key(100)])
    engine.write({key(100): b"new"})
    run(engine.flush())
    engine._forget_reads()
    assert engine.touch(key(100), VALUE) == MISS
    assert engine.get(key(100)) == b"new"


@pytest.mark.parametrize("is_reverse", [False, True])
@pytest.mark.parametrize("rows_max", [1, 10, 300])
def test_a_scan_fetches_the_blocks_of_its_rows_and_few_others(engine, tmp_path, is_reverse, rows_max, monkeypatch):
    extents, rng = [], random.Random(1)
    monkeypatch.setattr(rocks_readers, "_read_ahead", extents.extend)
    blocks = {}
    for name, size_bytes in engine.tables().items():
        reader = TableReader(tmp_path / name, size_bytes)
        index = reader.index()
        for handle in map(index.handle, range(len(index))):
            blocks |= dict.fromkeys((row.key for row in reader.rows(handle)), (str(tmp_path / name), handle))
    for _ in range(20):
        bounds = [key(number) for number in sorted(rng.sample(range(ROWS + 10), 4))]
        ranges = [(bounds[0], bounds[1])] if is_reverse else [(bounds[0], bounds[1]), (bounds[2], bounds[3])]
        scan = engine.scan_back if is_reverse else engine.scan
        keys = [found for start, end in ranges for found, _ in scan(start, end)][:rows_max]
        extents.clear()
        fetch(engine, scans=[ScanHint(ranges, rows_max, is_reverse=is_reverse)])
        for path, handle in map(blocks.get, keys):
            assert any(each.path == path and each.start <= handle.offset < handle.end <= each.end for each in extents)
        assert sum(each.end - each.start for each in extents) < 4 * BYTES * rows_max + 40_000


def test_errors_in_a_thread_are_ignored(engine, tmp_path):
    for name in engine.tables():
        os.truncate(tmp_path / name, 100)
    fetch(engine, [key(100)])
    fetch(engine, scans=[ScanHint([(key(0), key(ROWS))], 10)])
    assert engine.touch(key(100), VALUE) == MISS


@pytest.mark.parametrize("is_replaced", [False, True])
def test_the_engine_is_closed_only_after_its_threads(tmp_path, is_replaced, monkeypatch):
    engine, release, events = RocksEngine(str(tmp_path)), threading.Event(), []
    close_threads, close_db = engine._readers.close, engine._close_db
    monkeypatch.setattr(rocks_readers, "_read_ahead", lambda _: (release.wait(HANG_S), events.append("read")))
    monkeypatch.setattr(engine._readers, "close", lambda: (release.set(), close_threads()))
    monkeypatch.setattr(engine, "_close_db", lambda: (events.append("closed"), close_db()))

    async def close():
        engine.fetch([], [ScanHint([], 1)], lambda _: None)
        await engine.abandon() if is_replaced else engine.close()

    run(close())
    assert events == ["read", "closed"]


def test_new_tables_have_plain_indexes_and_keep_the_cache(engine, tmp_path):
    for name, size_bytes in engine.tables().items():
        assert TableReader(tmp_path / name, size_bytes).index()._block in (tmp_path / name).read_bytes()
    assert engine._db.property_int_value("rocksdb.block-cache-capacity") == 64 << 20


def test_one_call_reads_a_bounded_amount_ahead(engine, monkeypatch):
    extents = []
    monkeypatch.setattr(rocks_readers, "_read_ahead", extents.extend)
    monkeypatch.setattr(rocks_readers, "AHEAD_BYTES_MAX", 100 * BYTES)
    fetch(engine, scans=[ScanHint([(key(start), key(ROWS))], 10) for start in range(0, ROWS, 20)])
    assert 50 * BYTES < sum(each.end - each.start for each in extents) <= 100 * BYTES


def test_a_cold_engine_prefetches_for_a_size_estimate(engine, monkeypatch):
    extents, ranges = [], [(key(0), key(40))]
    monkeypatch.setattr(rocks_readers, "_read_ahead", extents.extend)
    engine.waits.is_cold = True
    assert run(engine.estimate_sizes(ranges))[0] >= 24 * BYTES
    assert sum(each.end - each.start for each in extents) >= 24 * BYTES


@pytest.mark.parametrize("is_reverse", [False, True])
def test_a_sparse_table_is_read_only_as_far_as_a_dense_one(engine, is_reverse, monkeypatch):
    extents = []
    monkeypatch.setattr(rocks_readers, "_read_ahead", extents.extend)
    fetch(engine, scans=[ScanHint([(key(0), key(ROWS))], 100, is_reverse=is_reverse)])
    dense, sparse = (each.end - each.start for each in extents)
    assert sparse < dense / 3 and engine.sorted_runs == 2


def test_many_cold_scans_have_level_0_compacted_early(engine):
    scans = [ScanHint([(key(0), key(10))], 1)] * (rocks.SCANNING_AFTER_RANGES // 2)
    fetch(engine, scans=scans)
    run(engine.flush())
    assert engine._mode is rocks._COMPACTING and len(engine.tables()) == 2
    fetch(engine, scans=scans)
    wait_until(lambda: len(engine.tables()) == 1, engine.tables)
    engine._scanning_until_s = 0
    run(engine.flush())
    assert engine._mode is rocks._COMPACTING


def test_overwritten_rows_do_not_shorten_a_prefetch(engine, monkeypatch):
    engine.write({key(number): os.urandom(BYTES) for number in range(0, ROWS, 2)})
    run(engine.flush())
    extents, ranges = [], [(key(start), key(start + 100)) for start in range(0, ROWS, 200)]
    monkeypatch.setattr(rocks_readers, "_read_ahead", extents.extend)
    fetch(engine, scans=[ScanHint(ranges, 600)])
    assert len(extents) == 3 * len(ranges)


def test_cold_scans_do_not_start_catching_up(engine, monkeypatch):
    monkeypatch.setattr(rocks, "BEHIND_FILES", 1)
    fetch(engine, scans=[ScanHint([(key(0), key(10))], 1)] * rocks.SCANNING_AFTER_RANGES)
    wait_until(lambda: engine._mode is not rocks._COMPACTING)
    assert engine._mode is rocks._SCANNING
