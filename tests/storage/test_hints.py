"""The hints with which a write saves RocksDB tombstones."""

from __future__ import annotations

import random
from contextlib import closing

import pytest

from raftkv.storage.engine import Hints, Run
from raftkv.storage.errors import WriteStall
from raftkv.storage.read_plan import VALUE
from raftkv.storage.rocks import engine as rocks
from raftkv.storage.rocks.engine import RUN_ROWS_MIN, RocksEngine
from tests.storage.helpers import run


def hints(runs=(), inserted=()):
    made = Hints()
    made.runs, made.inserted = list(runs), list(inserted)
    return made


@pytest.fixture
def engine(tmp_path):
    with closing(RocksEngine(str(tmp_path / "engine"))) as engine:
        yield engine


@pytest.mark.parametrize("seed", range(3))
def test_hints_change_no_result(engine, monkeypatch, seed):
    """Rows may be cached or buffered, and the same write may put keys inside a run's bounds."""
    monkeypatch.setattr(rocks, "RUN_ROWS_MIN", 3)
    monkeypatch.setattr(rocks, "RECENT_ROWS_MAX", 16)
    rng, rows = random.Random(seed), {}
    keys = [b"%02d" % number for number in range(40)]
    for turn in range(400):
        changes, runs = {}, []
        at = rng.randrange(len(keys))
        if rng.random() < 0.3 and (deleted := [key for key in keys[at : at + 10] if key in rows]):
            changes, runs = dict.fromkeys(deleted), [Run(deleted, 0)]
        changes |= {key: b"%d" % turn * rng.choice([1, 5_000]) for key in rng.sample(keys, 3)}
        changes[rng.choice(keys[:4])] = rng.choice([None, b"short-lived"])
        engine.write(changes, (), hints(runs, [key for key in changes if key not in rows]))
        rows = {key: row for key, row in (rows | changes).items() if row is not None}
        for key in rng.sample(keys, 10):
            assert (engine.head(key) or b"")[:17] == rows.get(key, b"")[:17]
            assert engine.get(key) == rows.get(key)
        if turn % 50 == 0:
            assert dict(engine.scan(b"", b"z")) == dict(engine.scan_back(b"", b"z")) == rows
            run(engine.flush())


@pytest.mark.parametrize(("count", "tombstones"), [(RUN_ROWS_MIN - 1, RUN_ROWS_MIN - 1), (RUN_ROWS_MIN, 0)])
def test_only_a_long_run_replaces_its_tombstones(engine, count, tombstones):
    keys = [b"%04d" % number for number in range(count)]
    engine.write(dict.fromkeys(keys, b"v"))
    engine.pin().close()
    engine.write(dict.fromkeys(keys), (), hints([Run(keys, 0)]))
    assert (list(engine.scan(b"", b"z")), engine.deletions) == ([], tombstones)


@pytest.mark.parametrize("was_stored", [False, True])
def test_row_that_is_inserted_and_deleted_in_the_buffer_leaves_no_tombstone(engine, was_stored):
    if was_stored:
        engine.write({b"k": b"old"})
        run(engine.flush())
        engine.write({b"k": None})
    engine.write({b"k": b"v", b"other": b"v"}, (), hints(inserted=[b"k"]))
    engine.write({b"k": None})
    run(engine.flush())
    assert engine.get(b"k") is None
    assert was_stored or [file["num_entries"] for file in engine._db.live_files()] == [1]


def test_scans_stay_bounded_after_a_deletion_under_a_pin(engine):
    keys = [b"%05d" % number for number in range(50_000)]
    engine.write(dict.fromkeys(keys, b"v"))
    pin = engine.pin()
    engine.write(dict.fromkeys(keys), (), hints([Run(keys, 0)]))
    run(engine.flush())
    run(engine.reclaim([(b"", b"z")]))
    assert engine.reach(b"", b"z", 1_000).stop is not None
    assert [key for key, _ in pin.scan(b"", b"z")] == keys


@pytest.mark.parametrize("restarts", [False, True])
def test_space_of_small_rows_is_reclaimed_if_there_is_room(tmp_path, restarts):
    engine = RocksEngine(str(tmp_path))
    rng, keys = random.Random(1), [b"%05d" % number for number in range(20_000)]
    engine.write({key: rng.randbytes(100) for key in keys})
    run(engine.flush())
    size_bytes = sum(engine.tables().values())
    for at in range(0, 15_000, 500):
        engine.write(dict.fromkeys(keys[at : at + 500]), (), hints([Run(keys[at : at + 500], 500 * 105)]))
    if restarts:
        engine.close()
        engine = RocksEngine(str(tmp_path))
    with closing(engine):
        assert engine.deleted_bytes == pytest.approx(0.75 * size_bytes, rel=0.1)
        assert engine.take_waste(size_bytes // 10).ranges == []
        ranges, _ = engine.take_waste(2 * size_bytes if restarts else size_bytes)
        run(engine.flush())
        run(engine.reclaim(ranges))
        assert sum(engine.tables().values()) / size_bytes == pytest.approx(0.25, abs=0.05)
        assert [key for key, _ in engine.scan(b"", b"z")] == keys[15_000:]


def test_overestimated_runs_start_no_compaction_that_would_fill_the_disk(tmp_path):
    rng, small = random.Random(1), [b"k%05d" % number for number in range(20_000)]
    with closing(RocksEngine(str(tmp_path))) as engine:
        engine.write(dict.fromkeys(small, b"x") | {b"m%02d" % at: rng.randbytes(100_000) for at in range(50)})
        run(engine.flush())
        for at in range(0, len(small), 500):
            engine.write(dict.fromkeys(small[at : at + 500]), (), hints([Run(small[at : at + 500], 500 * 7)]))
    with closing(RocksEngine(str(tmp_path))) as engine:
        ranges, needed_bytes = engine.take_waste(2_000_000)
        assert ranges == [] and needed_bytes > 5_000_000


def test_cached_row_follows_a_write_unless_that_is_refused(engine, monkeypatch):
    monkeypatch.setattr(rocks, "RECENT_ROWS_MAX", 0)
    engine.write({b"k": b"1"})
    engine.get(b"k")
    engine.write({b"k": b"22"})
    assert engine.touch(b"k", VALUE, is_quick=True) == 2
    with monkeypatch.context() as patch, pytest.raises(WriteStall):
        patch.setattr(engine, "_db", type("Stalled", (), {"write": staticmethod(refuse)}))
        engine.write({b"k": b"333"})
    assert engine.get(b"k") == b"22"


def refuse(batch):
    raise Exception("Result incomplete: Write stall")
