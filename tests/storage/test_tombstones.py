"""How far a scan reaches among RocksDB's tombstones."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftkv.storage.engine import Reach
from raftkv.storage.rocks import tombstones
from raftkv.storage.rocks.engine import RocksEngine
from raftkv.storage.rocks.tombstones import PROBE_COST, SAMPLE_STRIDE, Tombstones

KEYS = [b"k%04d" % number for number in range(1000)]


@pytest.fixture
def engine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[RocksEngine]:
    """An engine that has sampled each of the deleted KEYS."""
    monkeypatch.setattr("raftkv.storage.rocks.engine.SAMPLE_STRIDE", 1)
    engine = RocksEngine(str(tmp_path), compacts=False)
    engine.write(dict.fromkeys(KEYS, b"v"))
    asyncio.run(engine.flush())
    engine.write(dict.fromkeys(KEYS))
    yield engine
    engine.close()


def test_scan_stops_among_tombstones_and_always_advances(engine: RocksEngine) -> None:
    assert engine.reach(b"k", b"l", 3 * SAMPLE_STRIDE) == Reach(KEYS[3], 4 * SAMPLE_STRIDE)
    assert engine.reach(KEYS[3], b"l", -1).stop == KEYS[4]
    assert engine.reach(KEYS[3], KEYS[4], 0) == engine.reach(b"l", b"m", 0) == Reach(None, 0)


def test_compacted_tombstones_are_forgotten_with_one_probe(engine: RocksEngine) -> None:
    async def compact() -> None:
        await engine.flush()
        await engine.reclaim([(b"k", b"l")])

    asyncio.run(compact())
    assert [engine.reach(b"k", b"l", PROBE_COST) for _ in range(2)] == [Reach(None, PROBE_COST), Reach(None, 0)]


def test_rewritten_key_is_forgotten(engine: RocksEngine) -> None:
    engine.write(dict.fromkeys(KEYS[:300], b"v"))
    assert engine.reach(b"k", b"l", 300 * PROBE_COST).stop == KEYS[300]
    assert engine.reach(b"k", b"l", 0).stop == KEYS[300]


def test_sample_keeps_the_newest_keys_within_its_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tombstones, "MEMORY_BYTES_MAX", 10 * tombstones.KEY_OVERHEAD_BYTES)
    sample = Tombstones()
    for key in reversed(KEYS):
        sample.note(key)
        sample.note(key)
    assert sample._sorted in [KEYS[:count] for count in range(5, 12)]
