"""Decides when to flush the engine, compact the log, and reclaim the disk space of deleted data.

An entry is dropped from the log only after the engine has flushed its effects: until then the log is the only durable
copy. Entries that a follower still needs are retained, up to a limit. A follower further behind gets a snapshot, and
then the later entries from disk (`catch_up`).

A shard that has migrated away is deleted as a key range. That frees no space until the engine compacts its tables,
which never happens in a group with few writes. So this module compacts the range explicitly, once no range has been
deleted for a while. `Machine.dead_ranges` finds ranges left by an earlier process or received in a snapshot.

Large deleted rows, and the runs of a prefix deletion, are handled the same way once they total RECLAIM_BYTES_MIN: the
engine reports the ranges in which they waste space. It compacts large numbers of other small keys automatically, once
their tombstones are in its tables. The latest deletions stay in memory until a flush, so the engine is also flushed
when writes stop. On a disk that is short of space, much smaller gains are worth a compaction. No range is compacted
before there is room for the tables that it rewrites, and a node's replicas take turns.

While the group is closed for a restore, the store is tuned for a bulk load. Each change of that mode takes a flush.
The engine also defers its compactions during an import or a bulk deletion, which would otherwise rewrite the same
tables after every few flushes.
"""

from __future__ import annotations

import asyncio
import logging
import sys
from collections.abc import Sequence

from raftkv.daemons.replica.catch_up import CatchUp
from raftkv.daemons.replica.runtime import Runtime
from raftkv.daemons.replica.snapshots import SnapshotTransfers
from raftkv.daemons.tasks import Tasks
from raftkv.machines.machine import Machine
from raftkv.storage.deleted_rows import is_short
from raftkv.storage.engine import Range

log = logging.getLogger("raftkv.daemons.compaction")

RECLAIM_CALM_S = 5.0
"""Deleted ranges are reclaimed once none has been deleted for this long. Shards often leave in succession, and one
compaction for all of them is cheaper and disturbs clients less."""
RECLAIM_DELAY_S_MAX = 60.0
"""The longest delay before a deleted range is reclaimed, even if deletions continue."""
RECLAIM_BYTES_MIN = 1 << 20
TURN_POLL_S = 0.2
SPACE_POLL_S = 5.0
SHORT_DELETIONS = 1_000
"""While the disk is short of space, the engine is flushed once it has so many further deletions."""
REST_S = 10.0
"""When no entry has been applied for this time, the engine is flushed."""
REST_BYTES_MIN = 512 * 1024
"""After REST_S without entries, the engine is flushed only if the log has grown by more than this since the last
flush."""
BULK_BYTES = 1 << 20
BULK_S = 1.0
BULK_END_S = 3.0
"""Bulk work begins when BULK_BYTES are imported or deleted in BULK_S. It ends after BULK_END_S at a lower rate and
without imports. An import that yields to clients would only get slower if compactions resumed."""
DELETION_BYTES = 50
"""How much a deleted key counts towards BULK_BYTES."""
BULK_FREE_BYTES_MIN = 4 << 30
"""With less free space, compactions aren't deferred: the space of obsolete rows may be needed."""
ENTRIES_PER_ITERATION = 512
"""How many log entries are evicted per event-loop iteration. Ten thousand at once would block clients for over 20
ms."""


class Compaction:
    """Flushes the engine when the log has grown by `bytes_max` or `entries_max`, then drops those entries."""

    def __init__(
        self,
        replica: Runtime,
        machine: Machine,
        snapshots: SnapshotTransfers,
        catch_up: CatchUp,
        tasks: Tasks,
        bytes_max: int,
        entries_max: int,
    ) -> None:
        self._replica = replica
        self._machine = machine
        self._snapshots = snapshots
        self._catch_up = catch_up
        self._tasks = tasks
        self._bytes_max = bytes_max
        self._entries_max = entries_max
        self._running = False
        self._kept_bytes = 0
        self._flushed_index = replica.store.applied.index
        self._deleted: dict[Range, None] = {}
        self._deleted_s = 0.0
        self._reclaiming = False
        self._is_due = False
        """Whether the deleted keys are to be examined, however few of them are new."""
        self._lacks_room = False
        self._awaiting_rest = False
        self._catching_up = False
        self._is_loading = False
        self._has_bulk_work = False
        self._watches_bulk = False
        self._seen_bulk_bytes = 0
        self.flushes = 0

    def start(self) -> None:
        """Reclaim the space of data that earlier processes deleted, and watch the disk from now on."""
        self.deleted(self._machine.dead_ranges())
        self._tasks.start(self._watch_space(), "disk space")

    def consider(self) -> None:
        """Start a flush of the engine if the log has grown too long, so that old entries can be dropped.

        Call this whenever entries have been applied.
        """
        raft = self._replica.raft
        if not self._reclaiming and self._has_deleted_much():
            self.deleted(())
        if not self._watches_bulk and abs(self._bulk_bytes() - self._seen_bulk_bytes) > BULK_BYTES:
            self._watches_bulk = True
            self._tasks.start(self._watch_bulk(), "bulk work")
        if self._running or self._snapshots.installing:
            return
        if self._is_bulk() != self._is_loading:
            self._begin()
            return
        entries = self._replica.applied_index - self._flushed_index
        grown_bytes = raft.log_bytes - self._kept_bytes
        if entries <= 0:
            return
        if grown_bytes > self._bytes_max or entries > self._entries_max:
            self._begin()
        elif grown_bytes > REST_BYTES_MIN and not self._awaiting_rest:
            self._awaiting_rest = True
            self._tasks.start(self._flush_at_rest(), "flush-at-rest")

    def _is_bulk(self) -> bool:
        return self._has_bulk_work or self._machine.is_loading()

    def _bulk_bytes(self) -> int:
        return self._replica.listener.imported_bytes() + DELETION_BYTES * self._replica.store.engine.deletions

    async def _watch_bulk(self) -> None:
        slow_s = 0.0
        try:
            while slow_s < BULK_END_S:
                self._seen_bulk_bytes, imported_bytes = self._bulk_bytes(), self._replica.listener.imported_bytes()
                await asyncio.sleep(BULK_S)
                is_fast = self._bulk_bytes() - self._seen_bulk_bytes >= BULK_BYTES
                still_imports = self._has_bulk_work and self._replica.listener.imported_bytes() > imported_bytes
                slow_s = 0.0 if is_fast or still_imports else slow_s + BULK_S
                if not slow_s or slow_s >= BULK_END_S:
                    self._has_bulk_work = not slow_s and self._may_defer()
                    self.consider()
        finally:
            self._watches_bulk = False

    def _may_defer(self) -> bool:
        return self._free_bytes() >= BULK_FREE_BYTES_MIN

    def _free_bytes(self) -> int:
        try:
            return self._replica.store.free_bytes()
        except OSError:
            return 0

    def _begin(self) -> None:
        self._running = True
        self._tasks.start(self._flush_and_compact(), "compaction")

    def deleted(self, ranges: Sequence[Range]) -> None:
        """Schedule reclaiming the space of these deleted ranges, and of deleted keys if there are enough."""
        self._deleted.update(dict.fromkeys(ranges))
        self._deleted_s = asyncio.get_running_loop().time()
        if not self._reclaiming and (self._deleted or self._has_deleted_much()):
            self._reclaiming = True
            self._tasks.start(self._reclaim(), "reclaim")

    def _has_deleted_much(self) -> bool:
        return self._is_due or self._replica.store.engine.deleted_bytes >= RECLAIM_BYTES_MIN

    async def _watch_space(self) -> None:
        """Once the disk is short of space, don't let deletions wait for a flush or for further deletions."""
        seen: int | None = None
        while True:
            await asyncio.sleep(SPACE_POLL_S)
            engine = self._replica.store.engine
            if self._snapshots.installing or not self._is_short():
                seen = None
            elif seen is None or abs(engine.deletions - seen) >= SHORT_DELETIONS:
                seen, self._is_due = engine.deletions, True
                if not self._running and self._flushed_index < self._replica.applied_index:
                    self._begin()
                if not self._reclaiming:
                    self.deleted(())

    def _is_short(self) -> bool:
        """Listing thousands of tables takes milliseconds, so it is skipped if their size can't matter."""
        engine, free_bytes = self._replica.store.engine, self._free_bytes()
        try:
            return is_short(free_bytes, sys.maxsize) and is_short(free_bytes, sum(engine.tables().values()))
        except OSError:
            return False

    async def _flush_at_rest(self) -> None:
        """Wait until no entry has been applied for REST_S, then start a flush."""
        replica = self._replica
        seen = -1
        try:
            while seen != replica.applied_index:
                seen = replica.applied_index
                await asyncio.sleep(REST_S)
            if self._flushed_index < seen and not self._running and not self._snapshots.installing:
                self._begin()
        finally:
            self._awaiting_rest = False

    async def _flush_and_compact(self) -> None:
        try:
            self._is_loading = self._is_bulk()
            store = self._replica.store
            store.set_loading(self._machine.is_loading())  # each time: a snapshot may have replaced the engine
            if self._has_bulk_work:
                store.engine.set_loading(True, compresses=True)  # but not the log, for which clients wait
            flushed = await store.flush()
            self.flushes += 1
            self._flushed_index = flushed
            await self._compact(flushed)
            self._kept_bytes = self._replica.raft.log_bytes
        finally:
            self._running = False
        if self._is_bulk() != self._is_loading:  # no further entry may come to trigger this
            self.consider()
        if not self._catching_up:
            self._catching_up = True
            try:
                await store.engine.catch_up()
            finally:
                self._catching_up = False

    async def _reclaim(self) -> None:
        try:
            while self._deleted or self._has_deleted_much():
                await self._until_calm()
                while not await self._try_reclaim():  # noqa: ASYNC110 - another process has the turn
                    await asyncio.sleep(TURN_POLL_S)
        finally:
            self._reclaiming = False

    async def _try_reclaim(self) -> bool:
        store = self._replica.store
        with store.try_lock_disk() as has_turn:
            if has_turn and (ranges := self._take_ranges()):
                await store.flush()  # the engine drops no table for a deletion that is only in memory
                await store.engine.reclaim(ranges)
                log.debug("%s: reclaimed the disk space of %d key ranges", self._replica.name, len(ranges))
        return has_turn

    def _take_ranges(self) -> list[Range]:
        """Return the ranges to compact now. Warn once if others have to wait for free space."""
        free_bytes = self._free_bytes()
        ranges, needed_bytes = self._replica.store.engine.take_waste(free_bytes, list(self._deleted))
        for each in ranges:
            self._deleted.pop(each, None)
        self._deleted_s, self._is_due = asyncio.get_running_loop().time(), needed_bytes > 0
        is_stuck = needed_bytes > 0 and not ranges
        if is_stuck and not self._lacks_room:
            log.warning(
                "%s: reclaiming the space of deleted keys needs about %d MiB of free disk space, but %d MiB are free; "
                "delete more keys or other files, and compaction resumes automatically",
                self._replica.name,
                (needed_bytes >> 20) + 1,
                free_bytes >> 20,
            )
        self._lacks_room = is_stuck
        return sorted(ranges)

    async def _until_calm(self) -> None:
        """Wait until no range was deleted for RECLAIM_CALM_S and no shard is leaving; at most RECLAIM_DELAY_S_MAX."""
        loop = asyncio.get_running_loop()
        latest_s = loop.time() + RECLAIM_DELAY_S_MAX
        while (due_s := min(self._deleted_s + RECLAIM_CALM_S, latest_s)) > loop.time():
            await asyncio.sleep(due_s - loop.time())
            if self._replica.listener.is_exporting():
                self._deleted_s = loop.time()

    async def _compact(self, flushed: int) -> None:
        """Drop entries up to `flushed`, a batch per event-loop iteration. Keep those that followers need."""
        replica = self._replica
        raft = replica.raft
        started_at = raft.start_index
        while not self._snapshots.installing:
            index = self._catch_up.droppable(min(flushed, raft.snapshot_pins() - 1))
            if index <= raft.start_index:
                break
            raft.compact(min(index, raft.start_index + ENTRIES_PER_ITERATION))
            await asyncio.sleep(0)
        if raft.start_index > started_at and not self._snapshots.installing:
            replica.store.compact(raft.start_index, raft.start_term, raft.start_membership)
            log.debug("%s: log compacted through %d", replica.name, raft.start_index)
