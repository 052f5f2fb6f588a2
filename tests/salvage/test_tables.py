"""After any damage to an engine, every salvaged value is the current one, and every absent key is reported."""

from __future__ import annotations

import asyncio
import os
import random
import shutil
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from raftkv.backup.directory import Directory
from raftkv.cli.exit_codes import LocalFailure
from raftkv.cli.tools.salvage.running import Request, run
from raftkv.salvage.tables import merge, oldest_first, repair
from raftkv.storage.rocks.engine import RocksEngine
from raftkv.storage.rocks.manifest import read_tables
from raftkv.storage.wal.mark import Mark
from tests.salvage import replicas
from tests.salvage.directories import SHARDS
from tests.salvage.on_disk import flip, is_reported, salvage, unchanged
from tests.waiting import HANG_S

pytestmark = pytest.mark.long
SEEDS = int(os.environ.get("SALVAGE_SEEDS", "0"))
"""How many seeds run besides two in which the vote of a transaction is lost."""


class Case:
    """A copy of the directories that `replicas.make` has written to `original`."""

    def __init__(self, original: Path, model: replicas.Model, folder: Path) -> None:
        self.data, self.backup, self.model = Path(shutil.copytree(original, folder / "data")), folder / "backup", model

    def tables(self, name: str = "replica") -> list[Path]:
        """Return the bottom level's tables by key, and then those of level 0 by age."""
        engine = self.data / name / "engine/1"
        return [engine / table.name for table in read_tables(str(engine))]

    def salvage(self, *names: str, allow_older: bool = False) -> tuple[Any, replicas.Model]:
        shutil.rmtree(self.backup, ignore_errors=True)
        with unchanged(self.data):
            sources = [self.data / name for name in names or ["replica"]]
            report = salvage(*sources, to=self.backup, allow_missing=True, allow_older=allow_older)
        directory = Directory(self.backup)
        with directory.contents(directory.latest()) as contents:
            return report, replicas.model_of(contents)

    def check(self, *names: str, allow_older: bool = False) -> replicas.Model:
        report, found = self.salvage(*names, allow_older=allow_older)
        in_doubt = {
            key.encode() for each in report["transactions"] if each["outcome"] == "in doubt" for key in each["keys"]
        }
        for key in (found.keys() | self.model.keys()) - in_doubt:
            if found.get(key) != self.model.get(key):
                assert is_reported(report, key, SHARDS) and (allow_older or key not in found), (
                    key,
                    key in found,
                    report["problems"],
                )
        return found


@pytest.fixture(autouse=True)
def no_sync(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftkv.storage.disk._sync", lambda *_: None)


@pytest.fixture(scope="module")
def original(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, replicas.Model]:
    folder = tmp_path_factory.mktemp("original")
    return folder, replicas.make(folder, 0)


@pytest.fixture
def case(original: tuple[Path, replicas.Model], tmp_path: Path) -> Case:
    return Case(*original, tmp_path)


def harm(path: Path, rng: random.Random) -> None:
    data = path.read_bytes()
    at = rng.choice([rng.randrange(len(data))] * 2 + [max(0, len(data) - rng.randint(1, 1_500))])
    match rng.randrange(5):
        case 0:
            path.unlink()
        case 1:
            path.write_bytes(data[:at])
        case 2:
            path.write_bytes((data[:at] + bytes(4_096) + data[at + 4_096 :])[: len(data)])
        case _:
            flip(path, at)


@pytest.mark.release
@pytest.mark.parametrize("has_ranges", [False, True])
@pytest.mark.parametrize("seed", [30, 47, *range(1, SEEDS + 1)])
def test_random_damage(tmp_path: Path, seed: int, has_ranges: bool) -> None:
    model, rng = replicas.make(tmp_path / "original", seed, has_ranges), random.Random(seed)
    for trial in range(10):
        case, name = (
            Case(tmp_path / "original", model, tmp_path / str(trial)),
            rng.choice(["replica", "replica", "stopped"]),
        )
        tables = case.tables(name)
        for path in sorted({rng.choice(rng.choice([tables, tables[-3:]])) for _ in range(rng.randint(1, 2))}):
            harm(path, rng)
        case.check(name, "controller", allow_older=trial % 5 == 0)


def test_bad_footers_cost_nothing(tmp_path: Path) -> None:
    case = Case(tmp_path / "original", replicas.make(tmp_path / "original", 0, has_ranges=True), tmp_path)
    for path in case.tables():
        path.write_bytes(path.read_bytes()[:-53] + bytes(53))
    (case.data / "replica/DAMAGED").write_text("a table is damaged\n")
    report, found = case.salvage()
    assert found == case.model and report["damaged"] == []
    assert report["problems"][0]["problem"].endswith("all rows were recovered")


def test_lost_block_is_listed_and_needs_consent(case: Case, capsys: pytest.CaptureFixture[str]) -> None:
    flip(case.tables("stopped")[1], 6_000)
    with pytest.raises(LocalFailure, match=r"no intact copy of shard 0: .*--allow-missing"):
        run(Request((str(case.data / "stopped"),), str(case.backup), False, None, False))
    assert "UNREADABLE KEYS\n0      after k" in capsys.readouterr().out and not case.backup.exists()
    assert len(case.model) - 10 <= len(case.check("stopped")) < len(case.model)


def test_lost_outcomes_do_not_make_transactions_partial(case: Case) -> None:
    for path in case.tables("stopped")[1:-3][-5:]:
        path.unlink()
    report, _ = case.salvage("stopped")
    assert report["damaged"][-1]["in_flight"] and "partial" not in {each["outcome"] for each in report["transactions"]}


def test_log_replaces_the_newest_table(case: Case) -> None:
    case.tables("stopped")[-1].unlink()
    assert case.check("stopped") == case.model


def test_values_below_a_lost_table_need_allow_older(case: Case) -> None:
    case.tables()[-1].unlink()
    assert case.check() == {} and len(case.check(allow_older=True)) > 200


def test_obsolete_table_is_not_taken_for_a_truncated_manifest(case: Case) -> None:
    """A pin keeps the files of the tables that a compaction has replaced."""
    engine = case.data / "stopped/engine/1"
    obsolete = {path: path.read_bytes() for path in case.tables("stopped")}
    replicas.split_tables(engine, 16 << 10)
    for path, data in obsolete.items():
        path.write_bytes(data)
    flip(case.tables("stopped")[0], 10)
    assert len(case.check("stopped", "controller")) > len(case.model) * 0.7


def test_lost_shard_map_is_taken_from_the_controllers(case: Case) -> None:
    flip(case.tables("stopped")[0], 10)
    with pytest.raises(LocalFailure, match="add a controller's directory"):
        case.salvage("stopped")
    assert len(case.check("stopped", "controller")) >= len(case.model) - 10


@pytest.mark.parametrize("pattern", ["*.sst", "MANIFEST-*"])
def test_log_of_a_damaged_replica_continues_an_intact_one(case: Case, pattern: str) -> None:
    for path in case.data.glob(f"replica/engine/1/{pattern}"):
        path.unlink()
    assert case.check("replica", "lagging") == case.model


@pytest.mark.parametrize("allow_missing", [False, True])
def test_older_intact_replica_is_used_and_reported_as_stale(case: Case, allow_missing: bool) -> None:
    case.tables()[1].unlink()
    report = salvage(case.data / "replica", case.data / "old", to=case.backup, allow_missing=allow_missing)
    assert report["groups"][0]["replica"] == 1 and not report["complete"]
    assert Directory(case.backup).latest().salvage.stale == tuple(range(SHARDS))
    assert "may have outdated values; omit that to salvage this one" in str(report["problems"])
    assert len(case.check("replica")) > len(case.model) * 0.7


@pytest.mark.parametrize("damage", [flip, Path.unlink, lambda path: os.truncate(path, path.stat().st_size - 60)])
def test_tables_without_their_manifest_need_allow_older(case: Case, damage: Any) -> None:
    damage(*case.data.glob("replica/engine/1/MANIFEST-*"))
    with pytest.raises(LocalFailure, match="--allow-older uses all"):
        case.salvage()
    report, found = case.salvage(allow_older=True)
    assert found == case.model and "may be an older one" in report["shards"][0]["reason"]


@pytest.mark.parametrize("new_bytes", [0, 200, -1, None])
def test_crash_while_the_manifest_is_replaced_costs_nothing_without_current(case: Case, new_bytes: int | None) -> None:
    engine = case.data / "replica/engine/1"
    [old] = engine.glob("MANIFEST-*")
    data = old.read_bytes()
    RocksEngine(str(engine), compacts=False).close()
    [new] = engine.glob("MANIFEST-*")
    new.write_bytes(new.read_bytes()[:new_bytes])
    old.write_bytes(data)
    (engine / "CURRENT").unlink()
    assert case.salvage()[1] == case.model


def test_group_of_a_directory_without_identity_is_inferred(case: Case) -> None:
    (case.data / "replica/identity").unlink()
    for others in ([], ["controller"]):
        report, found = case.salvage("replica", *others)
        assert found == case.model and "its rows are those of group 1" in report["problems"][0]["problem"]


def test_entries_after_damage_in_the_flushed_part_of_the_log_are_used(case: Case) -> None:
    flip(min(case.data.glob("replica/wal/*.wal")))
    report, found = case.salvage()
    assert found == case.model and "were read after the damage" in report["problems"][0]["problem"]


@pytest.mark.parametrize("mark", [Mark(is_doubtful=True), Mark(offset=1 << 30)])
def test_doubtful_or_cut_log_is_used_but_proves_nothing(case: Case, mark: Mark) -> None:
    assert case.salvage("replica", "lagging")[0]["complete"]
    (case.data / "replica/wal/MARK").write_bytes(mark.encode())
    report, found = case.salvage("replica", "lagging")
    assert found == case.model and not report["complete"]


def test_more_tables_than_file_descriptors(tmp_path: Path) -> None:
    replica = replicas.joined(tmp_path / "data")
    workload = replicas.Workload(replica, random.Random(1))
    replica.run(workload.put(key, 5_000) for key in replicas.KEYS)
    replicas.split_tables(replica.engine, 4_096)
    tables = sorted(replica.engine.glob("*.sst"))
    assert len(tables) > 128
    flip(tables[50], -3)
    script = 'ulimit -n 64 && "$0" salvage data --to backup && "$0-ctl" restore backup --check'
    command = ["sh", "-c", script, str(Path(sys.executable).with_name("raftkv"))]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=HANG_S, check=False)
    assert done.returncode == 0 and "300 keys" in done.stdout.splitlines()[-1], done.stderr


def test_a_table_that_holds_an_older_tables_bytes_is_lost(tmp_path: Path) -> None:
    source = tmp_path / "engine"
    with closing(RocksEngine(str(source), compacts=False)) as engine:
        for value in (b"old", b"new"):
            engine.write({b"sk": value})
            asyncio.run(engine.flush())
    older, newer = oldest_first(read_tables(str(source)))
    shutil.copy(source / older.name, source / newer.name)
    holes = asyncio.run(repair(source, [older, newer], {newer.name}, tmp_path / "work", False))
    with closing(RocksEngine(str(tmp_path / "work"), read_only=True)) as engine:
        assert engine.get(b"sk") is None and holes.within(b"sk", b"sl")


@pytest.mark.parametrize("is_range", [True, False])
def test_obsolete_deletion_does_not_hide_a_rewritten_key_without_a_manifest(tmp_path: Path, is_range: bool) -> None:
    """A compaction resets the key's sequence number, while a pin keeps the table with its earlier deletion."""
    source = tmp_path / "engine"

    def flush(changes: dict[bytes, bytes | None], *deleted: tuple[bytes, bytes]) -> None:
        with closing(RocksEngine(str(source), compacts=False)) as engine:
            engine.write(changes, deleted)
            asyncio.run(engine.flush())

    flush({b"sa": b"old", b"sb": b"old"})
    flush({}, (b"sa", b"sc")) if is_range else flush({b"sa": None, b"sb": None})
    obsolete = {path: path.read_bytes() for path in source.glob("*.sst")}
    flush({b"sa": b"new", b"sc": b"new"})
    replicas.split_tables(source, 4_096)
    flush({}, (b"sc", b"sd")) if is_range else flush({b"sc": None})
    for path, data in obsolete.items():
        path.write_bytes(data)
    assert not asyncio.run(merge(sorted(source.glob("*.sst")), tmp_path / "work"))
    with closing(RocksEngine(str(tmp_path / "work"), read_only=True)) as engine:
        assert dict(engine.scan(b"s", b"t")) == {b"sa": b"new"}
