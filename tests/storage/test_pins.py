"""RocksDB's reverse scans and pins, beside deleted rows and later writes."""

import random
from asyncio import run
from itertools import zip_longest

import pytest

from raftkv.storage.engine import Reach
from raftkv.storage.errors import WriteStall
from raftkv.storage.rocks.engine import RocksEngine
from raftkv.storage.rocks.tombstones import SAMPLE_STRIDE

KEYS = [b"k%04d" % number for number in range(2_000)]


@pytest.fixture
def engine(tmp_path):
    engine = RocksEngine(str(tmp_path))
    engine.write({key: key for key in KEYS})
    yield engine
    engine.close()


@pytest.fixture
def rows(engine):
    """The rows that remain after long and short runs of deletions."""
    deleted = [*KEYS[:300], *KEYS[500:900], *KEYS[1000:1200:2], *KEYS[1800:]]
    engine.write(dict.fromkeys(deleted))
    return [(key, key) for key in sorted({*KEYS} - {*deleted})]


def bounds():
    rng = random.Random(1)
    return [(b"", b"z"), (b"z", b"a"), *(sorted(rng.choices(KEYS[::50], k=2)) for _ in range(200))]


@pytest.mark.long
def test_reverse_scan_passes_runs_of_deleted_rows(engine, rows):
    for start, end in bounds():
        assert list(engine.scan_back(start, end)) == [row for row in rows[::-1] if start <= row[0] < end]


def test_reverse_scan_includes_changes_that_the_engine_refuses(engine, monkeypatch):
    def refuse():
        raise WriteStall("here")

    engine.write({KEYS[1]: None, KEYS[2]: b"new", b"j": b"first", KEYS[3] + b"x": b"last"})
    monkeypatch.setattr(engine, "_settle", refuse)
    assert list(engine.scan_back(b"", KEYS[4])) == list(engine.scan(b"", KEYS[4]))[::-1]
    assert [value for _, value in engine.scan(b"", KEYS[4])] == [b"first", KEYS[0], b"new", KEYS[3], b"last"]


def test_reverse_reach_counts_from_the_end(engine):
    engine._write(dict.fromkeys(KEYS), ())
    for key in KEYS[::100]:
        engine._tombstones.note(key)
    assert engine.reach(b"k", KEYS[1000], SAMPLE_STRIDE, True) == Reach(KEYS[800], 2 * SAMPLE_STRIDE)


@pytest.mark.long
def test_pin_ignores_later_writes_and_compactions(engine, rows):
    engine.write({b"buffered": b"1"})
    pin = engine.pin()
    engine.write({KEYS[0]: b"new", b"buffered": b"2"}, [(KEYS[1], b"l")])
    run(engine.flush())
    run(engine.reclaim([(b"", b"z")]))
    assert [pin.get(key) for key in (b"buffered", KEYS[0], KEYS[300], b"")] == [b"1", None, KEYS[300], None]
    for start, end in bounds():
        expected = [row for row in [(b"buffered", b"1"), *rows] if start <= row[0] < end]
        interleaved = list(zip_longest(pin.scan(start, end), pin.scan_back(start, end)))
        assert interleaved == list(zip(expected, expected[::-1], strict=True))
    assert engine.pinned_bytes > 0
    pin.close()


def test_closing_the_engine_closes_its_pins(tmp_path):
    engine = RocksEngine(str(tmp_path))
    pin = engine.pin()
    engine.close()
    assert pin.is_closed
    RocksEngine(str(tmp_path)).close()
