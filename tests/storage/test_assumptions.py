"""Assumptions about the engine that have no test elsewhere. Decision 0038 lists them all."""

from __future__ import annotations

import random
import re
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

import raftkv
from raftkv.backup.manifest import GroupFiles
from raftkv.machines import rows
from raftkv.protocol.limits import TXN_BYTES_MAX
from raftkv.salvage.holes import EVERYTHING
from raftkv.storage.checkpoint import Part
from raftkv.storage.errors import Corruption
from raftkv.storage.inspection import sections_of
from raftkv.storage.rocks import engine as rocks
from raftkv.storage.rocks import table as rocks_table
from raftkv.storage.rocks.engine import RocksEngine
from raftkv.storage.rocks.manifest import current_manifest, read_manifest, read_tables
from raftkv.storage.rocks.table import TableReader
from raftkv.storage.rocks.table_check import digest
from raftkv.storage.store import APPLIED_KEY
from tests.storage.helpers import run
from tests.waiting import wait_until

SOURCE = Path(raftkv.__file__).parent
KEYS = [b"s%03d" % number for number in range(200)]


@pytest.fixture
def engine(tmp_path: Path) -> Iterator[RocksEngine]:
    with closing(RocksEngine(str(tmp_path / "db"))) as opened:
        yield opened


def write_versions(engine: RocksEngine, versions: int) -> dict[bytes, bytes]:
    """Flush one table with pinned versions of each key, and a range delete. Return the current rows."""
    rng = random.Random(1)
    for _ in range(versions):
        engine.write(current := {key: rng.randbytes(1_000) for key in KEYS})
        engine.pin()
    engine.write({}, [(KEYS[10], KEYS[30])])
    run(engine.flush())
    return {key: value for key, value in current.items() if key not in KEYS[10:30]}


def test_rows_come_only_from_puts_deletes_and_range_deletes_in_one_column_family() -> None:
    """Salvage knows no other kind of row, and orders level 0 by sequence numbers, which an ingested table may lack."""
    unknown = re.compile(r"ingest_external|SstFileWriter|put_entity|column_family\(|delete_file|(batch|db)\.merge\(")
    assert [path.name for path in (SOURCE / "storage").glob("*.py") if unknown.search(path.read_text())] == []


def test_only_a_shards_data_is_deleted_by_range() -> None:
    """Salvage keeps the other rows of a table whose range deletes are lost. Check each new caller for that."""
    callers = [
        path.name
        for folder in ("machines", "daemons", "redis", "node")
        for path in (SOURCE / folder).rglob("*.py")
        for _ in range(path.read_text().count(".delete_range("))
    ]
    assert sorted(callers) == [
        "collection_rows.py",
        "exports.py",
        *["journals.py"] * 2,
        *["keyspace.py"] * 2,
        "replayed_rows.py",
        "shards.py",
        "trails.py",
    ]


def test_salvage_reaches_every_row() -> None:
    names = [name for name in vars(rows) if name.endswith(("_KEY", "_PREFIX")) and not name.startswith("_")]
    assert all(getattr(rows, name) < EVERYTHING[1] for name in names)
    assert max(rocks_table._WINDOWS_BYTES) > 2 * TXN_BYTES_MAX  # the largest row is a prepared transaction


def test_new_manifest_lists_all_tables_or_none(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rocks, "MANIFEST_BYTES_MAX", 1)
    with closing(RocksEngine(str(tmp_path), compacts=False)) as engine:
        for key in KEYS[:4]:
            engine.write({key: b""})
            run(engine.flush())
    data, counts = current_manifest(str(tmp_path)).read_bytes(), set()
    for size in (*range(0, len(data), 20), len(data)):
        (tmp_path / "cut").write_bytes(data[:size])
        try:
            counts.add(len(read_manifest(tmp_path / "cut").live))
        except Corruption:
            counts.add(0)
    assert counts == {0, 3, 4}  # the fourth table is the edit that has caused the replacement


def test_scans_copies_and_digests_see_only_current_rows(engine: RocksEngine, tmp_path: Path) -> None:
    current = write_versions(engine, 3)
    run(engine.checkpoint(str(tmp_path / "copy")))
    assert list(engine.scan_back(*EVERYTHING)) == sorted(current.items(), reverse=True)
    assert digest(print, str(tmp_path / "copy"), {}) == sections_of(current.items(), {}, print)


def test_reverse_scan_passes_more_versions_than_it_may_skip(engine: RocksEngine) -> None:
    for number in range(2 * rocks.BACK_SKIPS_MAX):
        engine.write(current := dict.fromkeys(KEYS[:3], b"%d" % number))
        engine.pin()
    run(engine.flush())
    assert list(engine.scan_back(*EVERYTHING)) == sorted(current.items(), reverse=True)


def test_index_keys_bound_their_blocks_although_versions_span_blocks(engine: RocksEngine, tmp_path: Path) -> None:
    write_versions(engine, 2)
    [table] = read_tables(str(tmp_path / "db"))
    reader = TableReader(tmp_path / "db" / table.name, table.size_bytes)
    index = reader.index()
    for number in range(10):
        this, following = (reader.rows(index.handle(each)) for each in (number, number + 1))
        assert this[-1].key <= index.last_key(number) <= following[0].key


@pytest.mark.long
def test_size_estimate_omits_pinned_versions(engine: RocksEngine) -> None:
    current = write_versions(engine, 3)
    exact = sum(len(key) + len(value) for key, value in current.items())
    assert run(engine.estimate_sizes([EVERYTHING])) == [pytest.approx(exact, rel=0.25)]


@pytest.mark.long
def test_space_that_a_pin_has_kept_from_a_reclaim_is_freed_after_it(engine: RocksEngine) -> None:
    """RocksDB then compacts the tables that don't have its latest write, which is the applied row."""

    def size_bytes() -> int:
        return sum(engine.tables().values())

    engine.write({key: random.Random(key).randbytes(1_000) for key in KEYS})
    run(engine.flush())
    with closing(engine.pin()):
        engine.write({}, [(b"s", b"t")])
        run(engine.flush())
        run(engine.reclaim([(b"s", b"t")]))
        assert size_bytes() > 200_000
        engine.write({APPLIED_KEY: b""})
        run(engine.flush())
    wait_until(lambda: size_bytes() < 10_000)


def test_backup_keeps_different_files_of_one_name_apart() -> None:
    """A replica that installs a snapshot continues with the sender's file numbers."""
    group = GroupFiles("shardkv", 1, 0, "store", ())
    assert len({group.path_of(Part("000009.sst", size, crc)) for size in (1, 2) for crc in (1, 2)}) == 4


def test_every_listed_assumption_has_its_test() -> None:
    tests = Path(__file__).parents[1]
    source = "".join(path.read_text() for folder in ("storage", "salvage") for path in (tests / folder).glob("*.py"))
    names = re.findall(r"`(test_\w+)`", (tests.parent / "docs/decisions/0038-engine-assumptions.md").read_text())
    assert names and [name for name in names if f"def {name}(" not in source] == []
