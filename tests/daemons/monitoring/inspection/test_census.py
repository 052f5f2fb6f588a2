"""The scan of one shard, on RocksDB."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import Path

import pytest

from raftkv.daemons.monitoring.inspection.census import TAGS_KEPT, Census
from raftkv.machines.rows import KIND_PAGE, Incarnation, ShardMeta, owner_id, pack_u64, pack_value
from raftkv.machines.shard_states import ShardState
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.machines.shardkv.shards import Shard
from raftkv.storage.rocks.engine import RocksEngine

SHARD = Shard(0, ShardMeta(ShardState.SERVING, Incarnation(1, 0), 0, 0, 0), 3)
KEYSPACE = KvMachine(1).keyspace
KEYSPACE._shards.time_ms = 100


@pytest.fixture
def engine(tmp_path: Path) -> Iterator[RocksEngine]:
    opened = RocksEngine(str(tmp_path / "engine"))
    yield opened
    opened.close()


def put(engine: RocksEngine, pairs: Mapping[bytes, bytes | None]) -> None:
    engine.write({SHARD.value_prefix + key: value and pack_value(1, value) for key, value in pairs.items()})


def scan(engine: RocksEngine) -> tuple[Census, int]:
    census, steps = Census(SHARD, KEYSPACE, lambda key: True), 0
    while not census.is_done:
        census.step(engine)
        steps += 1
    return census, steps


def test_a_collection_counts_with_its_pages_and_without_orphans(engine: RocksEngine) -> None:
    rows = {
        SHARD.value_prefix + b"expired": pack_value(1, b"value", 100),
        SHARD.value_prefix + b"expiring": pack_value(1, b"value", 101),
        SHARD.value_prefix + b"{list}": pack_value(1, pack_u64(7), kind=2),
    }
    for generation in (6, 7):
        prefix = SHARD.prefix + KIND_PAGE + owner_id(b"{list}", generation)
        rows |= {prefix + pack_u64(number): bytes(10_000) for number in range(300)}
    engine.write(rows)
    census, steps = scan(engine)
    assert steps == 4
    assert census.reply() == {
        "done": True,
        "keys": 2,
        "size_bytes": 3_000_027,
        "tag": (b"list", 1, 3_000_014, True),
        "largest": [(b"{list}", 3_000_014), (b"expiring", 13)],
    }


@pytest.mark.long
def test_large_values_and_deleted_rows_end_a_step(engine: RocksEngine) -> None:
    put(engine, {b"large%d" % number: bytes(1 << 20) for number in range(3)})
    assert scan(engine)[1] == 4
    put(engine, {b"gone%05d" % number: b"v" for number in range(40_000)})
    list(engine.scan(b"a", b"b"))  # the engine would otherwise merge both writes in memory
    put(engine, {b"gone%05d" % number: None for number in range(40_000)})
    list(engine.scan(b"a", b"b"))
    census, steps = scan(engine)
    assert census.reply()["keys"] == 3 and steps >= 7


@pytest.mark.long
def test_a_scattered_tag_is_found_among_many_in_bounded_memory(engine: RocksEngine) -> None:
    pairs = {b"%05d{%05d}" % (number, number): bytes(100) for number in range(20_000)}
    pairs |= {b"%05d{heavy}" % number: b"v" for number in range(5_000, 20_000, 5)}
    put(engine, pairs)
    census, _ = scan(engine)
    name, _, size_bytes, is_exact = census.reply()["tag"]
    assert (name, is_exact) == (b"heavy", False)
    assert 3_000 * 13 - census.reply()["size_bytes"] / TAGS_KEPT <= size_bytes <= 3_000 * 13
    assert len(census._tags) <= 2 * TAGS_KEPT
