"""`repair` and `merge` against a model, on tables that RocksDB has flushed and compacted while snapshots were open."""

from __future__ import annotations

import asyncio
import os
import random
from contextlib import closing
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

import pytest
import rocksdict

from raftkv.salvage.holes import EVERYTHING, Holes
from raftkv.salvage.tables import merge, oldest_first, repair
from raftkv.storage.rocks import engine as rocks
from raftkv.storage.rocks.engine import RocksEngine
from raftkv.storage.rocks.manifest import LiveTable, read_tables
from raftkv.storage.rocks.table import TableReader
from raftkv.storage.rocks.table_check import check_tables
from tests.waiting import wait_until

pytestmark = pytest.mark.long
SEEDS = [
    pytest.param(seed, marks=() if seed == 2 else pytest.mark.release)
    for seed in range(int(os.environ.get("SALVAGE_SEEDS", "8")))
]
KEYS = [b"s%02d" % number for number in range(40)]


class Engine(NamedTuple):
    """The files in `path`, and the rows that RocksDB reads in them."""

    path: Path
    rows: dict[bytes, bytes]

    @property
    def tables(self) -> list[LiveTable]:
        return oldest_first(read_tables(str(self.path)))

    def repaired(self, table: LiveTable, data: bytes) -> Holes:
        """Repair with `data` in place of a table. No row may be wrong, and none may be absent outside the holes."""
        path, work = self.path / table.name, self.path.with_name("work")
        intact = path.read_bytes()
        path.write_bytes(data)
        holes = asyncio.run(repair(self.path, self.tables, {table.name}, work, False))
        found = rows_in(work)
        path.write_bytes(intact)
        assert [key for key in found if found[key] != self.rows.get(key)] == []
        assert [key for key in self.rows if key not in found and key not in holes] == []
        return holes


def rows_in(directory: Path) -> dict[bytes, bytes]:
    with closing(RocksEngine(str(directory), read_only=True)) as engine:
        return dict(engine.scan(*EVERYTHING))


def make(folder: Path, seed: int) -> Engine:
    """Write a random history to tables and levels so small that a key's versions span blocks and tables."""
    rng, options = random.Random(seed), rocks._options(1 << 20, 1 << 20, rocks.LEVEL0_FILES_MAX)
    options.set_target_file_size_base(8 << 10)
    options.set_max_bytes_for_level_base(rng.choice([48 << 10, 96 << 10]))
    options.set_max_bytes_for_level_multiplier(2)
    options.set_level_zero_file_num_compaction_trigger(3)
    names = ("rocksdb.num-running-compactions", "rocksdb.compaction-pending")
    with closing(rocksdict.Rdict(str(folder / "live"), options)) as db:
        snapshots = []
        for _ in range(8):
            for _ in range(30):
                key = rng.choice(rng.choice([KEYS, KEYS[::8]]))
                match rng.randrange(12):
                    case 0:
                        db.delete_range(key, b"s%02d" % (int(key[1:]) + rng.randint(1, 12)))
                    case 1:
                        del db[key]
                    case 2 | 3:
                        snapshots.append(db.snapshot())
                    case _:
                        db[key] = rng.randbytes(rng.choice([20, 900, 2_500]))
            db.flush()
            if seed % 2:  # compactions then drop versions, and reset sequence numbers
                del snapshots[: rng.randrange(len(snapshots) + 1)]
            wait_until(lambda: not any(map(db.property_int_value, names)), pause_s=0.002)
        rocksdict.Checkpoint(db).create_checkpoint(str(folder / "engine"))
        snapshots.clear()
    return Engine(folder / "engine", rows_in(folder / "engine"))


@pytest.fixture(scope="module", params=SEEDS)
def engine(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Engine:
    return make(tmp_path_factory.mktemp("versions"), request.param)


def flipped(data: bytes, offset: int) -> bytes:
    return data[:offset] + bytes([data[offset] ^ 1]) + data[offset + 1 :]


def test_history_has_a_key_in_two_tables_of_one_level(tmp_path: Path) -> None:
    engine = make(tmp_path, 2)
    pairs = [(one, other) for one, other in pairwise(engine.tables) if one.level == other.level > 0]
    assert any(one.first.key < other.span[1] for one, other in pairs)


def test_damaged_footer_loses_nothing(engine: Engine) -> None:
    for table in engine.tables:
        assert not engine.repaired(table, flipped((engine.path / table.name).read_bytes(), table.size_bytes - 1))


@pytest.mark.parametrize("third", [0, *(pytest.param(each, marks=pytest.mark.release) for each in (1, 2))])
def test_lost_block_exposes_no_older_version(engine: Engine, third: int) -> None:
    for table in engine.tables[third::3]:
        path = engine.path / table.name
        for offset in range(0, TableReader(path, table.size_bytes).data_bytes, 4_000):
            engine.repaired(table, flipped(path.read_bytes(), offset))


@pytest.mark.parametrize("kept", [0, 0.6, -1_200])
def test_lost_range_deletes_expose_no_deleted_row(engine: Engine, kept: float) -> None:
    for table in engine.tables:
        data = (engine.path / table.name).read_bytes()
        engine.repaired(table, data[: int(kept * len(data) if kept > 0 else kept)])


def rows_of_unknown_age(paths: list[Path]) -> dict[bytes, bytes]:
    """The rows with a reset sequence number whose key is deleted, if at all, only in earlier files (decision 0026)."""
    found = {}
    for path in paths:
        reader = TableReader(path, path.stat().st_size)
        found |= {row.key: row for rows in reader.blocks() for row in rows}
        for deleted in reader.range_deletes():
            found = {key: row for key, row in found.items() if not deleted.key <= key < deleted.value}
    return {key: row.value for key, row in found.items() if not row.sequence}


def test_merge_without_a_manifest_takes_the_newest_rows(engine: Engine, tmp_path: Path) -> None:
    paths = sorted(engine.path.glob("*.sst"))
    assert not asyncio.run(merge(paths, tmp_path))
    assert rows_in(tmp_path) == rows_of_unknown_age(paths) | engine.rows


def test_checks_accept_intact_tables_and_find_damage_in_old_versions(engine: Engine, tmp_path: Path) -> None:
    names = [table.name for table in engine.tables]
    assert check_tables(str(engine.path), names, str(tmp_path / "scratch")) == []
    for table in engine.tables:
        path = engine.path / table.name
        last_block = TableReader(path, table.size_bytes).data_bytes - 10
        (tmp_path / table.name).write_bytes(flipped(path.read_bytes(), last_block))
    assert [each.file for each in check_tables(str(tmp_path), names, str(tmp_path / "scratch"))] == names


def test_truncated_table_keeps_its_rows_if_it_cannot_have_range_deletes(tmp_path: Path) -> None:
    with closing(RocksEngine(str(tmp_path / "engine"))) as writer:
        for _ in range(2):
            writer.write({key: random.Random(key).randbytes(1_000) for key in KEYS})
            asyncio.run(writer.flush())
        writer._db.compact_range(None, None)
    engine = Engine(tmp_path / "engine", rows_in(tmp_path / "engine"))
    [table] = engine.tables
    holes = engine.repaired(table, (engine.path / table.name).read_bytes()[:30_000])
    assert KEYS[20] not in holes and KEYS[30] in holes


def test_table_with_only_range_deletes_is_recovered(tmp_path: Path) -> None:
    with closing(RocksEngine(str(tmp_path / "engine"), compacts=False)) as writer:
        writer.write(dict.fromkeys(KEYS, b"value"))
        asyncio.run(writer.flush())
        writer.write({}, [(KEYS[1], KEYS[3]), (KEYS[7], KEYS[9])])
    test_damaged_footer_loses_nothing(Engine(tmp_path / "engine", rows_in(tmp_path / "engine")))
