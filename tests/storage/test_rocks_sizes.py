"""RocksDB's size estimates follow what a scan would yield, whatever is stored, and read little."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest

from raftkv.storage.errors import CheckFailed
from raftkv.storage.rocks import sizes as rocks_sizes
from raftkv.storage.rocks.engine import RocksEngine
from raftkv.storage.rocks.inspector import RocksInspector

PREFIXES = (b"aaaa", b"bbbb", b"cccc", b"dddd", b"eeee", b"ffff", b"gggg", b"hhhh", b"iiii")
RANGES = [(prefix, prefix + b"\xff") for prefix in PREFIXES]


@pytest.fixture
def engine(tmp_path: Path) -> Iterator[RocksEngine]:
    with closing(RocksEngine(str(tmp_path / "db"), compacts=False)) as opened:
        yield opened


def fill(engine: RocksEngine, prefix: bytes, numbers: range, value: Callable[[], bytes | None]) -> None:
    engine.write({b"%s%d" % (prefix, number): value() for number in numbers})


def exact_sizes(engine: RocksEngine) -> list[int]:
    return [sum(len(key) - 4 + len(value) for key, value in engine.scan(*each)) for each in RANGES]


@pytest.mark.long
def test_estimates_account_for_compression_overwrites_and_deletions(
    engine: RocksEngine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rocks_sizes, "RANGES_PER_CALL", 3)
    rng = random.Random(1)
    plain, zeros, large, overwritten, halved, deleted, range_deleted, unflushed, _ = PREFIXES

    async def main() -> list[int]:
        for prefix in (plain, overwritten, halved, deleted, range_deleted):
            fill(engine, prefix, range(3000), lambda: rng.randbytes(200))
        fill(engine, zeros, range(3000), lambda: bytes(2000))
        fill(engine, large, range(20), lambda: rng.randbytes(20_000) * 5)
        await engine.flush()
        engine.write({}, [(range_deleted + b"2", range_deleted + b"3")])
        fill(engine, overwritten, range(3000), lambda: rng.randbytes(100))
        fill(engine, halved, range(0, 3000, 2), lambda: None)
        fill(engine, deleted, range(3000), lambda: None)
        fill(engine, unflushed, range(3000), lambda: rng.randbytes(20))
        return await engine.estimate_sizes(RANGES, 4)

    assert asyncio.run(main()) == pytest.approx(exact_sizes(engine), rel=0.2)


def test_small_ranges_are_exact_without_a_flush_or_a_child(
    engine: RocksEngine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr(RocksInspector, "sample_rows")
    for count, prefix in enumerate(PREFIXES):
        fill(engine, prefix, range(50 * count), lambda: b"value")
    assert asyncio.run(engine.estimate_sizes(RANGES, 4)) == exact_sizes(engine)
    assert engine.tables() == {}


@pytest.mark.long
def test_writes_and_compactions_during_an_estimate_do_not_change_it(
    engine: RocksEngine, monkeypatch: pytest.MonkeyPatch
) -> None:
    sample_rows = RocksInspector.sample_rows

    async def after_compaction(*arguments: object) -> object:
        fill(engine, b"aaaa", range(3000), lambda: None)
        await engine.flush()
        await engine.reclaim(RANGES)
        assert engine.tables() == {}
        return await sample_rows(*arguments)  # type: ignore[arg-type]

    monkeypatch.setattr(RocksInspector, "sample_rows", after_compaction)
    fill(engine, b"aaaa", range(3000), lambda: bytes(100))
    expected = exact_sizes(engine)
    assert asyncio.run(engine.estimate_sizes(RANGES, 4)) == pytest.approx(expected, rel=0.05)


def test_damaged_table_fails_the_estimate_and_leaves_the_engine_closable(tmp_path: Path) -> None:
    with closing(RocksEngine(str(tmp_path))) as engine:
        fill(engine, b"aaaa", range(3000), lambda: bytes(100))
        asyncio.run(engine.flush())
        (table,) = (tmp_path / name for name in engine.tables())
        intact = table.read_bytes()
        table.write_bytes(bytes(len(intact)))
        with pytest.raises(CheckFailed) as caught:
            asyncio.run(engine.estimate_sizes(RANGES))
        table.write_bytes(intact)
    RocksEngine(str(tmp_path)).close()
    assert caught.value.__traceback__ is not None
