"""Checks of real RocksDB files: they find all damage, and never condemn an intact replica."""

import asyncio
import errno
import math
import random
import shutil
import signal
import sys
from contextlib import asynccontextmanager, closing
from functools import partial
from types import SimpleNamespace

import pytest

from raftkv.daemons.data_directory import end_after_failure
from raftkv.daemons.process.fatal import ForGood
from raftkv.raft.actions import HardState
from raftkv.storage.disk import OsDisk
from raftkv.storage.errors import CheckFailed, Damaged, EngineFailed, SnapshotDamaged, StateLost
from raftkv.storage.inspection import Damage, sections_of
from raftkv.storage.rocks import engine as rocks
from raftkv.storage.rocks import inspector as rocks_inspector
from raftkv.storage.rocks import table_check
from raftkv.storage.rocks.engine import RocksEngine
from raftkv.storage.rocks.inspector import RocksInspector
from raftkv.storage.store import Store
from tests.storage.helpers import MEMBERS, SEGMENT_BYTES, append, entry, run
from tests.storage.store_helpers import IDENTITY, Machine
from tests.system.damage import DAMAGES, damage

long = pytest.mark.long


def flip(path, offset):
    data = bytearray(path.read_bytes())
    data[offset] ^= 1
    path.write_bytes(data)


def table_of(directory, rows, range_deletes=()):
    with closing(RocksEngine(str(directory))) as engine:
        engine.write(rows, range_deletes)
        run(engine.flush())
        [name] = engine.tables()
    return directory / name


def check(table):
    return table_check.check_tables(str(table.parent), [table.name], str(table.parent / "scratch"))


def test_a_table_that_is_deleted_during_its_check_is_reported_missing(tmp_path, monkeypatch):
    table = table_of(tmp_path, {b"k": b"v"})

    def repair(directory, options):
        table.unlink()
        raise Exception("IO error: No such file or directory")

    monkeypatch.setattr(table_check.rocksdict, "Rdict", SimpleNamespace(repair=repair))
    assert check(table) == [(table.name, "No such file or directory")]


@long
def test_a_flip_in_any_kind_of_block_is_found(tmp_path):
    """Data, filter, index, range deletes, properties, metaindex and footer are all longer than the step."""
    table = table_of(tmp_path, {b"k%d" % number: b"%d" % number for number in range(40)}, [(b"a", b"b")])
    intact = table.read_bytes()
    for offset in range(0, len(intact), 17):
        flip(table, offset)
        assert [each.file for each in check(table)] == [table.name], offset
        flip(table, offset)
    assert check(table) == [] and table.read_bytes() == intact


@pytest.mark.parametrize(("rows", "ranges"), [({b"k": None}, ()), ({}, [(b"a", b"b")])])
def test_a_table_with_only_deletes_is_intact(tmp_path, rows, ranges):
    assert check(table_of(tmp_path, rows, ranges)) == []


@asynccontextmanager
async def opened(directory):
    """A store with two tables and two log segments."""
    with closing(OsDisk()) as disk:
        options = {"wal_segment_bytes": SEGMENT_BYTES, "open_read_only": partial(RocksEngine, read_only=True)}
        with closing(Store.open(disk, str(directory), RocksEngine, IDENTITY, **options)) as store:
            if store.is_fresh:
                machine = Machine.make()
                await machine.form(store)
                for first in (1, 5):
                    await machine.log_and_apply(store, first, first + 3)
                    await store.flush()
            yield store


@long
@pytest.mark.parametrize("how", ["flip", "truncate", "delete"])
@pytest.mark.parametrize(
    "pattern",
    ["engine/1/*.sst", "engine/1/MANIFEST*", "engine/1/CURRENT", "wal/*1.wal", "wal/*2.wal", "identity", "CURRENT"],
)
def test_the_scrub_finds_damage_in_an_open_store(tmp_path, pattern, how):
    async def scenario():
        async with opened(tmp_path) as store:
            path = min(tmp_path.glob(pattern))
            offset = 560 if path.suffix == ".wal" else (path.stat().st_size - 1) // 2
            if how == "flip":
                flip(path, offset)
            elif how == "truncate":
                path.write_bytes(path.read_bytes()[:offset])
            else:
                path.unlink()
            await store.scrub(math.inf)
            assert (tmp_path / store.integrity.damage.file).match(pattern)

    run(scenario())


@long
def test_damage_prevents_copies_across_restarts_until_a_clean_scrub(tmp_path):
    async def scenario():
        async with opened(tmp_path) as store:
            store.engine.write({b"y": bytes(9000), b"z": random.Random(1).randbytes(9000)})
            (await store.make_checkpoint()).release()
            table = max(tmp_path.glob("engine/1/*.sst"))
            flip(table, 5000)
            with pytest.raises(Damaged, match=f"{table} is damaged: block checksum mismatch"):
                await store.make_checkpoint()
        assert not list(tmp_path.glob("checkpoints/*"))
        flip(table, 5000)
        async with opened(tmp_path) as store:
            assert store.integrity.damage == Damage(f"engine/1/{table.name}", "block checksum mismatch")
            with pytest.raises(Damaged):
                await store.make_checkpoint()
            await store.scrub(math.inf)
            (await store.make_checkpoint()).release()
        assert not (tmp_path / "DAMAGED").exists()

    run(scenario())


@long
def test_a_damaged_log_allows_copies_and_unchanged_tables_are_checked_once(tmp_path):
    async def scenario():
        async with opened(tmp_path) as store:
            store.integrity.record(Damage("wal/000000000001.wal", "no batch header"))
            first, second = [], []
            for reads in (first, second):
                (await store.make_checkpoint(reads.append)).release()
            assert sum(first) - sum(second) == sum(store.engine.tables().values())

    run(scenario())


@long
def test_a_table_that_is_compacted_away_during_a_scrub_is_no_damage(tmp_path, monkeypatch):
    async def scenario():
        async with opened(tmp_path) as store:
            original = RocksInspector.check_tables

            async def late(*arguments):
                store.engine.write({}, [(b"k", b"l")])
                await store.flush()
                await store.engine.reclaim([(b"k", b"l")])
                missing.extend(await original(*arguments))
                return missing

            missing = []
            monkeypatch.setattr(RocksInspector, "check_tables", late)
            await store.scrub(math.inf)
            assert missing and store.integrity.damage is None

    run(scenario())


@long
def test_a_compaction_that_is_logged_but_not_yet_installed_is_no_damage(tmp_path, monkeypatch):
    async def scenario():
        async with opened(tmp_path) as store:
            before = store.engine.tables()
            store.engine._db.compact_range(None, None)
            assert before.keys().isdisjoint(store.engine.tables())
            monkeypatch.setattr(store.engine, "tables", lambda: before)
            assert await store.integrity.check_metadata() is None

    run(scenario())


@pytest.mark.release
def test_scrubs_and_snapshots_succeed_while_every_flush_replaces_the_manifest(tmp_path, monkeypatch):
    async def flush_forever(engine):
        while True:
            engine.write({b"busy": b""})
            await engine.flush()

    async def scenario():
        async with opened(tmp_path / "a") as store, opened(tmp_path / "b") as receiver:
            flushing = asyncio.create_task(flush_forever(store.engine))
            for _ in range(50):
                assert await store.integrity.check_metadata() is None
            for _ in range(3):
                await store.scrub(math.inf)
                snapshot = await store.make_checkpoint()
            flushing.cancel()
            data = await snapshot.read(0, snapshot.total_bytes)
            await receiver.receive_chunk(snapshot.id, len(data), 0, data)
            await receiver.install(snapshot.id, snapshot.index, snapshot.term, snapshot.membership, HardState(2))
            assert store.integrity.damage is None and receiver.engine.get(b"busy") == b""

    monkeypatch.setattr(rocks, "MANIFEST_BYTES_MAX", 1)
    run(scenario())


@long
@pytest.mark.parametrize("python", ["/nonexistent", shutil.which("false")])
def test_a_check_that_cannot_run_neither_passes_nor_condemns(tmp_path, monkeypatch, python):
    async def scenario():
        async with opened(tmp_path) as store:
            monkeypatch.setattr(sys, "executable", python)
            for call in (store.make_checkpoint, partial(store.scrub, math.inf)):
                with pytest.raises(CheckFailed, match="its child process"):
                    await call()
            assert store.integrity.damage is None

    run(scenario())


@pytest.fixture
def children(monkeypatch):
    """The processes that checks have started. They don't expire."""
    started, spawn = [], rocks_inspector.spawn_module

    def record(module):
        process, channel = spawn(module)
        started.append(process)
        return process, channel

    monkeypatch.setattr(rocks_inspector, "spawn_module", record)
    monkeypatch.setattr(rocks_inspector, "IDLE_S", 3600)
    return started


@long
def test_checks_share_a_child_until_it_dies_or_expires_or_the_store_closes(tmp_path, monkeypatch, children):
    async def scenario():
        async with opened(tmp_path) as store:
            await store.scrub(math.inf)
            (await store.make_checkpoint()).release()
            [first] = children
            first.kill()
            first.wait()
            with monkeypatch.context() as patch:
                patch.setattr(rocks_inspector, "IDLE_S", 0)
                assert await store.integrity.check_metadata() is None
                await asyncio.to_thread(children[1].wait)
            await store.scrub(math.inf)
        assert [child.returncode for child in children] == [-signal.SIGKILL] * 3

    run(scenario())


@long
def test_a_hung_check_times_out_and_the_next_one_succeeds(tmp_path, monkeypatch, children):
    async def scenario():
        async with opened(tmp_path) as store:
            await store.scrub(math.inf)
            children[0].send_signal(signal.SIGSTOP)
            with monkeypatch.context() as patch, pytest.raises(CheckFailed, match="made no progress"):
                patch.setattr(rocks_inspector, "REPLY_TIMEOUT_S", 0.05)
                await store.make_checkpoint()
            (await store.make_checkpoint()).release()
            assert children[0].wait() == -signal.SIGKILL and store.integrity.damage is None

    run(scenario())


@long
@pytest.mark.parametrize("how", DAMAGES)
def test_a_snapshot_that_is_damaged_on_the_receivers_disk_is_rejected(tmp_path, how):
    async def scenario():
        async with opened(tmp_path / "a") as sender, opened(tmp_path / "b") as receiver:
            snapshot = await sender.make_checkpoint()
            data = await snapshot.read(0, snapshot.total_bytes)
            receive = partial(receiver.receive_chunk, snapshot.id, len(data))
            cut = data.index(min(tmp_path.glob("a/engine/1/*.sst")).read_bytes()) + 600
            await receive(0, data[:cut])
            damage(*tmp_path.glob("b/incoming/*/*.sst"), how, 20)
            with pytest.raises(SnapshotDamaged, match=f"{tmp_path}/b/incoming/"):
                await receive(cut, data[cut:])
            assert await receive(0, data) == len(data)

    run(scenario())


def test_a_truncated_manifest_does_not_cost_the_tables(tmp_path):
    async def scenario():
        async with opened(tmp_path) as store:
            store.compact(8, 1, MEMBERS)
            await append(store.wal, HardState(2), [entry(9)])
        [manifest], tables = tmp_path.glob("engine/1/MANIFEST-*"), set(tmp_path.glob("engine/1/*.sst"))
        manifest.write_bytes(manifest.read_bytes()[:-30])
        with pytest.raises(StateLost):
            async with opened(tmp_path):
                pass
        assert set(tmp_path.glob("engine/1/*.sst")) == tables

    run(scenario())


@pytest.mark.parametrize(("number", "is_damage"), [(errno.EIO, True), (errno.EMFILE, False)])
def test_a_bad_sector_is_damage_but_other_errors_are_not(number, is_damage):
    async def scenario():
        machine = Machine.make()
        store = machine.open()

        def fail(*_):
            raise OSError(number, "failed")

        machine.disk.file_read = fail
        [outcome] = await asyncio.gather(store.scrub(math.inf), return_exceptions=True)
        assert (outcome is None, store.integrity.damage is not None) == (is_damage, is_damage)

    run(scenario())


@pytest.mark.parametrize(
    ("reason", "is_permanent"),
    [
        ("Corruption: block checksum mismatch", True),
        ("IO error: No such file or directory: while link file", True),
        ("IO error: No space left on device", False),
        ("IO error: Too many open files", False),
    ],
)
def test_only_corruption_makes_an_engine_failure_permanent(reason, is_permanent):
    error = EngineFailed("engine/1", reason)
    assert error.is_for_good == ("must be replaced" in str(error)) == is_permanent


def test_the_digest_is_stable_and_separates_keys_from_values():
    """Replicas of different releases compare these digests."""
    sections = sections_of([(b"ab", b"c"), (b"ac", b""), (b"g1x", b""), (b"g2x", b"")], {b"g": 2}, print)
    assert [section[:2] for section in sections] == [(b"a", 2), (b"g1", 1), (b"g2", 1)]
    assert sections[0].digest.hex() == "64614bd9b24d23552718a2ba76f52c2e"
    assert sections_of([(b"a", b"bc"), (b"ac", b"")], {}, print) != sections[:1]


@long
def test_a_removed_checkpoints_folder_is_no_damage_but_a_swapped_table_is(tmp_path):
    async def scenario():
        async with opened(tmp_path) as store:
            (tmp_path / "checkpoints").rmdir()
            (await store.make_checkpoint()).release()
            assert store.integrity.damage is None
            older, newer = sorted(tmp_path.glob("engine/1/*.sst"))
            shutil.copy(older, newer)
            await store.scrub(math.inf)
            assert store.integrity.damage.file == f"engine/1/{newer.name}"

    run(scenario())


def test_corruption_found_while_reading_the_log_back_is_recorded(tmp_path):
    async def scenario():
        async with opened(tmp_path) as store:
            flip(tmp_path / "wal/000000000001.wal", 560)
            store.note_failure(*await asyncio.gather(store.kept_log.read(1, 1), return_exceptions=True))
            assert store.integrity.damage.file == "wal/000000000001.wal"

    run(scenario())


def test_a_repeated_read_error_ends_the_restart_loop():
    machine, error = Machine.make(), EngineFailed("engine/1", "IO error: While pread offset 0: Input/output error")
    for is_permanent in (False, True):
        with closing(machine.open()) as store, pytest.raises(SystemExit) as exited:
            end_after_failure("it", store, error, sys.exit)
        assert isinstance(exited.value.code, ForGood) == is_permanent
