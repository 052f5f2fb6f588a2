"""The log is cut behind a flush, without holding anybody up."""

from __future__ import annotations

import asyncio
import random
from types import SimpleNamespace

import pytest

from raftkv.daemons.replica import compaction
from raftkv.daemons.replica.compaction import ENTRIES_PER_ITERATION, REST_BYTES_MIN, Compaction
from raftkv.daemons.tasks import Tasks
from raftkv.storage.disk import OsDisk
from raftkv.storage.rocks.engine import RocksEngine
from tests.daemons.rig import idle_listener
from tests.virtual import run_virtual
from tests.waiting import HANG_S


class Cut:
    """What compaction sees of a replica that has flushed `flushed` entries: where its log and its WAL start."""

    def __init__(self, flushed: int, pinned_from: int = 1 << 60, installing_after: int = 1 << 60) -> None:
        self.name = "it"
        self.listener = idle_listener()
        self.applied_index = flushed
        self.snapshots = SimpleNamespace(installing=False)
        self.catch_up = SimpleNamespace(droppable=lambda index: index)
        self.raft = self
        self.store = SimpleNamespace(applied=SimpleNamespace(index=0), flush=self._flush, compact=self._compact_wal)
        self.store.engine = SimpleNamespace(deleted_bytes=0, deletions=0, catch_up=lambda: asyncio.sleep(0))
        self.is_loading = False
        self.machine = SimpleNamespace(is_loading=lambda: self.is_loading)
        self.modes: list[bool] = []
        self.store.set_loading = self.modes.append
        self.start_index = self.start_term = self.log_bytes = 0
        self.start_membership = None
        self.wal_start_index = 0
        self.slices: list[int] = []
        self._flushed = flushed
        self._pinned_from = pinned_from
        self._installing_after = installing_after

    async def _flush(self) -> int:
        return self._flushed

    def _compact_wal(self, index: int, term: int, membership: object) -> None:
        self.wal_start_index = index

    def snapshot_pins(self) -> int:
        return self._pinned_from

    def compact(self, index: int) -> None:
        self.slices.append(index - self.start_index)
        self.start_index = index
        self.snapshots.installing = len(self.slices) >= self._installing_after


async def cut(replica: Cut) -> int:
    """Compact it; how often others had their turn meanwhile."""
    failed: list[BaseException] = []
    tasks = Tasks(lambda name, error: failed.append(error))
    turns = 0
    Compaction(
        replica, replica.machine, replica.snapshots, replica.catch_up, tasks, bytes_max=1, entries_max=1
    ).consider()
    for _ in range(100):
        turns += bool(replica.slices) and not replica.wal_start_index
        await asyncio.sleep(0)
    assert not failed
    return turns


def test_a_bulk_load_that_ends_during_a_flush_is_followed_by_another_flush() -> None:
    async def scenario() -> None:
        replica = Cut(10_000)
        replica.is_loading = True
        flusher = Compaction(
            replica,
            replica.machine,
            replica.snapshots,
            replica.catch_up,
            Tasks(lambda name, error: pytest.fail(name)),
            1 << 30,
            1 << 30,
        )
        flusher.consider()
        await asyncio.sleep(0)
        replica.is_loading = False
        flusher.consider()
        assert replica.modes == [True]
        await asyncio.sleep(1)
        assert (replica.modes, flusher.flushes) == ([True, False], 2)

    run_virtual(scenario())


@pytest.mark.parametrize(("free_bytes", "is_deferred"), [(1 << 40, True), (1, False)])
def test_a_bulk_deletion_defers_compactions_if_that_is_safe(free_bytes: int, is_deferred: bool) -> None:
    async def scenario() -> None:
        replica, tasks = Cut(10_000), Tasks(lambda name, error: pytest.fail(name))
        replica.store.free_bytes = lambda: free_bytes
        replica.store.engine.set_loading = lambda is_loading, compresses: replica.modes.append(
            is_loading and compresses
        )
        flusher = Compaction(replica, replica.machine, replica.snapshots, replica.catch_up, tasks, 1 << 30, 1 << 30)
        for _ in range(30):
            replica.store.engine.deletions += compaction.BULK_BYTES // compaction.DELETION_BYTES // 4
            flusher.consider()
            await asyncio.sleep(compaction.BULK_S / 10)
        assert replica.modes[-1:] == [True] * is_deferred
        await asyncio.sleep(2 * compaction.BULK_END_S)
        assert replica.modes[-1:] == [False] * is_deferred and flusher.flushes == 2 * is_deferred

    run_virtual(scenario())


def test_a_long_log_is_forgotten_in_slices_and_others_have_their_turn_in_between() -> None:
    replica = Cut(10_000)
    turns = run_virtual(cut(replica))
    assert replica.start_index == replica.wal_start_index == 10_000
    assert max(replica.slices) == ENTRIES_PER_ITERATION
    assert turns >= len(replica.slices) - 1


def test_what_a_snapshot_in_flight_needs_is_kept() -> None:
    replica = Cut(10_000, pinned_from=601)
    run_virtual(cut(replica))
    assert replica.start_index == replica.wal_start_index == 600


def test_it_stops_when_a_snapshot_takes_the_place_of_the_log() -> None:
    replica = Cut(10_000, installing_after=3)
    run_virtual(cut(replica))
    assert len(replica.slices) == 3
    assert replica.wal_start_index == 0


@pytest.mark.parametrize(("log_bytes", "flushes"), [(REST_BYTES_MIN + 1, 1), (REST_BYTES_MIN, 0)])
def test_what_is_worth_it_is_flushed_when_nothing_more_is_written(
    log_bytes: int, flushes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(compaction, "REST_S", 0.05)

    async def main() -> None:
        replica = Cut(10)
        replica.log_bytes = log_bytes
        tasks = Tasks(lambda name, error: None)
        compacting = Compaction(
            replica, replica.machine, replica.snapshots, replica.catch_up, tasks, bytes_max=1 << 30, entries_max=1 << 30
        )
        for _ in range(10):
            replica.applied_index += 1
            compacting.consider()
            await asyncio.sleep(0.02)
            assert not compacting.flushes, "it is busy"
        while compacting._awaiting_rest or compacting._running:
            await asyncio.sleep(0.01)
        assert compacting.flushes == flushes
        await tasks.cancel_all()

    run_virtual(main())


def test_import_that_slows_down_keeps_compactions_deferred() -> None:
    async def scenario() -> None:
        replica, tasks = Cut(10_000), Tasks(lambda name, error: pytest.fail(name))
        replica.store.free_bytes = lambda: 1 << 40
        replica.store.engine.set_loading = lambda is_loading, compresses: replica.modes.append(
            is_loading and compresses
        )
        flusher = Compaction(replica, replica.machine, replica.snapshots, replica.catch_up, tasks, 1 << 30, 1 << 30)
        imported = []
        replica.listener.imported_bytes = lambda: sum(imported)
        for size_bytes in [compaction.BULK_BYTES] * 4 + [1] * 30:
            imported.append(size_bytes)
            flusher.consider()
            await asyncio.sleep(compaction.BULK_S / 2)
        assert replica.modes[-1] and flusher.flushes == 1
        await asyncio.sleep(2 * compaction.BULK_END_S)
        assert not replica.modes[-1]

    run_virtual(scenario())


class OnRocks:
    """A `Compaction` of a real engine with 3,000 rows of 1 kB, whose disk has `free_bytes`."""

    def __init__(self, path, monkeypatch) -> None:
        for name in ("RECLAIM_CALM_S", "SPACE_POLL_S", "TURN_POLL_S"):
            monkeypatch.setattr(compaction, name, 0.001)
        self.engine = engine = RocksEngine(str(path / "db"))
        rng = random.Random(1)
        engine.write({b"%04d" % number: rng.randbytes(1000) for number in range(3000)})
        self.free_bytes, self.looks = 1 << 40, 0
        self.lock_path = path / "node"
        self.lock_path.touch()
        replica = Cut(0)
        replica.store.engine, replica.store.flush, replica.store.free_bytes = engine, engine.flush, self._free_bytes
        replica.store.try_lock_disk = lambda: OsDisk().try_lock(str(self.lock_path))
        replica.machine.dead_ranges = lambda: [(b"0", b"1")]
        self.tasks = Tasks(lambda name, error: pytest.fail(f"{name}: {error!r}"))
        self.compaction = Compaction(
            replica, replica.machine, replica.snapshots, replica.catch_up, self.tasks, 1 << 30, 1 << 30
        )

    def _free_bytes(self) -> int:
        self.looks += 1
        return self.free_bytes

    @property
    def size_bytes(self) -> int:
        return sum(self.engine.tables().values())

    async def until(self, holds) -> None:
        async with asyncio.timeout(HANG_S):
            while not holds():
                await asyncio.sleep(0.001)

    async def idle(self) -> None:
        """Wait until the disk was examined several times, and no compaction is running."""
        looks = self.looks + 10
        await self.until(lambda: self.looks >= looks)
        await self.engine.flush()
        await self.engine.reclaim([])

    async def close(self) -> None:
        await self.tasks.cancel_all()
        self.engine.close()


def test_restart_compacts_only_with_room_and_in_its_turn(tmp_path, monkeypatch, caplog) -> None:
    async def scenario() -> None:
        rocks = OnRocks(tmp_path, monkeypatch)
        await rocks.engine.flush()
        rocks.engine.write({}, [(b"0", b"1")])
        rocks.free_bytes = 1 << 20
        rocks.compaction.start()
        await rocks.idle()
        assert rocks.size_bytes > 3_000_000 and caplog.text.count("needs about 5 MiB of free disk space") == 1
        with OsDisk().try_lock(str(rocks.lock_path)) as is_locked:
            rocks.free_bytes = 1 << 40
            await rocks.idle()
            assert is_locked and rocks.size_bytes > 3_000_000
        await rocks.until(lambda: rocks.size_bytes < 2_200_000)
        await rocks.close()

    asyncio.run(scenario())


def test_earlier_deletions_are_compacted_once_the_disk_is_short(tmp_path, monkeypatch) -> None:
    async def scenario() -> None:
        rocks = OnRocks(tmp_path, monkeypatch)
        await rocks.engine.flush()
        rocks.compaction.start()
        await rocks.idle()
        rocks.engine.write({key: None for number in range(0, 3000, 10) if rocks.engine.get(key := b"%04d" % number)})
        rocks.engine.write({b"other%d" % number: b"" for number in range(1000)})  # or RocksDB compacts for tombstones
        await rocks.idle()
        assert rocks.size_bytes > 3_000_000
        rocks.free_bytes = 100 << 20
        await rocks.until(lambda: rocks.size_bytes < 2_850_000)
        await rocks.close()

    asyncio.run(scenario())
