"""Restores a cut into an empty cluster of any shape: first the full backup, then the increments in steps.

`raftkv/machines/shardkv/restores.py` defines the steps. An interrupted restore is simply started again. Methods raise
BackupError, OSError and RaftKVError.

Increments name rows, so the full backup is loaded *raw*: with its receipts and its expired keys, and without the writes
of its prepared transactions. Requeuing a receipt would change pages that later increments build on.

The clocks of closed shards stand still, so a remaining TTL would restart. Keys get their deadlines in the old cluster's
cluster time instead, and the last step sets the shards' clocks to that. All deadlines are converted by the cut's
clocks: an increment's cluster time is only an estimate, which stalls while the follower can't reach the controllers.
"""

from __future__ import annotations

import asyncio
import math
from collections import defaultdict
from collections.abc import Callable, Coroutine, Iterable, Iterator
from contextlib import aclosing
from itertools import chain, starmap
from typing import Any, Final, NamedTuple

import msgpack

from raftkv.backup.clocks import Clock, Ttls, floor_of
from raftkv.backup.contents import Contents
from raftkv.backup.continuous.chains import Step
from raftkv.backup.continuous.increments import Header, Wanted, select
from raftkv.backup.continuous.points import Point
from raftkv.backup.errors import BackupError
from raftkv.backup.filling import BATCH_BYTES, BATCH_PAIRS, MARK_S, Batch, Filling
from raftkv.backup.manifest import utc_text
from raftkv.backup.requests import BackupClient
from raftkv.backup.throttle import Throttle
from raftkv.client.tasks import gather_ordered
from raftkv.machines.commands.maintenance import FLOOR_MS_MAX, RestoreClear, RestoreRows
from raftkv.machines.shard_map import ShardMap
from raftkv.machines.shardkv.changes.trail_reads import all_rows
from raftkv.machines.shardkv.keys.keyspace import portable
from raftkv.machines.slots import SLOTS, shard_of
from raftkv.protocol.limits import ID_BYTES
from raftkv.protocol.replies.restores import Restore
from raftkv.protocol.replies.trails import Changes, KeySpan

CLEARS_AT_ONCE: Final = 8
_VALUES, _PAGES, _RECEIPTS = range(3)


class Progress(NamedTuple):
    """How far a restore is, as the controllers keep it.

    In step 0, the full backup is stored up to the row `suffix` of `shard`. Later, all groups have the increments up to
    number `done`, and some may have those up to `begun`, whose time is `begun_ms`.
    """

    step: int = 0
    shard: int = 0
    suffix: bytes = b""
    done: int = 0
    begun: int = 0
    begun_ms: int = 0

    @classmethod
    def of(cls, restore: Restore) -> Progress:
        return cls(*msgpack.unpackb(restore.mark)) if restore.mark else cls()

    def remaining(self, point: Point) -> range:
        """Return the increments that are left to apply. Raise BackupError if the restore is past the point."""
        if self.begun > point.cut.number:
            raise BackupError(
                f"the interrupted restore has already applied changes up to {utc_text(self.begun_ms)}: resume it with "
                "a later --at, or run `raftkv-ctl Restore --cancel` and start again"
            )
        return range(max(point.numbers.start, self.done + 1), point.numbers.stop)


class _Rows(NamedTuple):
    """The fields of a `RestoreRows` that have rows."""

    values: list[tuple[bytes, bytes | None, int, int]]
    pages: list[tuple[bytes, int, list[tuple[int, bytes | None]]]]
    receipts: list[tuple[bytes, bytes, bytes | None]]


class Replay(Filling[_Rows, Progress]):
    """The restore of a `Point`. Call `load`, `apply` and `finish`, all with the same point and selection."""

    def __init__(self, client: BackupClient, shard_map: ShardMap, restore: Restore) -> None:
        super().__init__(client, shard_map, restore)
        self.progress = Progress.of(restore)
        self._floor_ms = restore.floor_ms
        self._clock_ms = 1

    async def load(
        self,
        point: Point,
        base: Contents,
        is_wanted: Wanted | None,
        throttle: Throttle,
        show: Callable[[Progress], None],
    ) -> None:
        """Store the rest of the full backup."""
        if self.progress.step:
            return
        loop = asyncio.get_running_loop()
        marked_s = loop.time()
        batches = _base_batches(base, point.cut, self.progress, is_wanted, throttle.step_bytes(BATCH_BYTES))
        async with aclosing(self._store_all(batches, throttle)) as marks:
            async for self.progress in marks:
                show(self.progress)
                if loop.time() - marked_s >= MARK_S:
                    await self._client.mark_restore(self._restore.number, msgpack.packb(self.progress))
                    marked_s = loop.time()

    async def apply(
        self, point: Point, is_wanted: Wanted | None, clock: Clock, throttle: Throttle, show: Callable[[Header], None]
    ) -> None:
        """Apply the remaining increments. `show` gets the last one of each step."""
        async with aclosing(point.chain.steps(self.progress.remaining(point), point.base.positions)) as steps:
            async for step in steps:
                if clears := _clears(step, len(self._map.owners)):
                    await self._begin_step(point, step.last, clock)
                    await self._clear(clears, len(point.base.places))
                await self._begin_step(point, step.last, clock)
                batches = self._step_batches(step, point.cut, is_wanted, throttle)
                async with aclosing(self._store_all(batches, throttle)) as marks:
                    async for _ in marks:
                        pass
                self.progress = self.progress._replace(done=step.last.number)
                show(step.last)

    async def finish(self, point: Point, ttls: Ttls, clock: Clock) -> None:
        """Set the shards' clocks, and complete the restore."""
        await self._begin_step(point, point.cut, clock, ttls.age_ms())
        await self.complete(self.progress.step)

    async def _begin_step(self, point: Point, last: Header, clock: Clock, age_ms: int = 0) -> None:
        """Log the next step at the controllers, and then at all groups, which refuse earlier steps from then on."""
        progress = self.progress._replace(step=self.progress.step + 1, suffix=b"")
        if last.number > progress.begun:
            progress = progress._replace(begun=last.number, begun_ms=last.made_ms)
        self._floor_ms = min(max(self._floor_ms, floor_of(point.manifest, clock.now_ms())), FLOOR_MS_MAX)
        self._clock_ms = min(max(1, last.cluster_time_ms + age_ms), FLOOR_MS_MAX)
        await self._client.begin_step(self._restore.number, progress.step, self._floor_ms, msgpack.packb(progress))
        self.progress = progress
        requests = [self._store_in(gid, _Rows([], [], [])) for gid in self._map.groups]
        await gather_ordered(requests, len(requests))

    async def _clear(self, clears: dict[tuple[int, KeySpan], list[int]], source_count: int) -> None:
        number, step = self._restore.number, self.progress.step
        commands = (
            RestoreClear(number, step, shard, low, high, source_count, sources)
            for (shard, (low, high)), sources in clears.items()
        )
        await gather_ordered((self._client.clear_range(self._map, command) for command in commands), CLEARS_AT_ONCE)

    def _step_batches(
        self, step: Step, cut: Header, is_wanted: Wanted | None, throttle: Throttle
    ) -> Iterator[Batch[_Rows, Progress]]:
        parts = ((select(changes, is_wanted), _offset_ms(cut, shard)) for shard, changes in step.changes.items())
        for rows, size_bytes in _split(parts, BATCH_PAIRS, throttle.step_bytes(BATCH_BYTES)):
            yield Batch(rows, size_bytes, self.progress)

    def _requests(self, items: _Rows) -> list[Coroutine[Any, Any, int]]:
        owners, shards = self._map.owners, len(self._map.owners)
        of_group: defaultdict[int, _Rows] = defaultdict(lambda: _Rows([], [], []))
        for value in items.values:
            of_group[owners[shard_of(value[0], shards)]].values.append(value)
        for pages in items.pages:
            of_group[owners[shard_of(pages[0], shards)]].pages.append(pages)
        for receipt in items.receipts:
            of_group[owners[shard_of(receipt[0], shards)]].receipts.append(receipt)
        return [self._store_in(gid, rows) for gid, rows in of_group.items()]

    def _store_in(self, gid: int, rows: _Rows) -> Coroutine[Any, Any, int]:
        command = RestoreRows(self._restore.number, self.progress.step, self._floor_ms, self._clock_ms, *rows)
        return self._client.store_rows(self._map, gid, command)


def _offset_ms(cut: Header, shard: int) -> int:
    """Return how far cluster time is ahead of a shard's clock. That clock is continuous while any key has a TTL."""
    return cut.cluster_time_ms - cut.clocks_ms[shard]


def _base_batches(
    base: Contents, cut: Header, begun: Progress, is_wanted: Wanted | None, batch_bytes: int
) -> Iterator[Batch[_Rows, Progress]]:
    for number in range(begun.shard, len(base.manifest.places)):
        machine, (shard, engine) = base.machine_of(number), base.shards[number]
        offset_ms = _offset_ms(cut, number)
        after = begun.suffix if number == begun.shard else b""
        for changes, suffix in all_rows(machine.collections, engine, shard, after, BATCH_PAIRS, batch_bytes):
            [(rows, size_bytes)] = _split([(select(changes, is_wanted), offset_ms)], math.inf, math.inf)
            yield Batch(rows, size_bytes, Progress(0, number, suffix))


def _split(parts: Iterable[tuple[Changes, int]], rows_max: float, bytes_max: float) -> Iterator[tuple[_Rows, int]]:
    """Yield the rows of (changes, offset of their shard's clock) in batches, each with its size."""
    rows, size_bytes, count = _Rows([], [], []), 0, 0
    for field, item, item_bytes in chain.from_iterable(starmap(_items, parts)):
        rows[field].append(item)
        size_bytes += item_bytes
        count += 1
        if count >= rows_max or size_bytes >= bytes_max:
            yield rows, size_bytes
            rows, size_bytes, count = _Rows([], [], []), 0, 0
    yield rows, size_bytes


def _items(changes: Changes, offset_ms: int) -> Iterator[tuple[int, Any, int]]:
    """Yield each row as (its field in `_Rows`, its item there, its size)."""
    for key, row in changes.values.items():
        yield _VALUES, portable(key, row, offset_ms), len(key) + len(row or b"")
    for key, pages in changes.pages.items():
        for number, page in pages.rows.items():
            yield _PAGES, (key, pages.generation, [(number, page)]), len(key) + len(page or b"")
    for name, row in changes.receipts.items():
        undo = None if row is None else msgpack.packb(msgpack.unpackb(row)[1:])
        yield _RECEIPTS, (name[ID_BYTES:], name[:ID_BYTES], undo), len(name) + len(row or b"")


def _clears(step: Step, shards: int) -> dict[tuple[int, KeySpan], list[int]]:
    """For each of the `shards` and each range, return the old cluster's shards whose keys it must delete there."""
    source_count = len(step.last.positions)
    clears: defaultdict[tuple[int, KeySpan], list[int]] = defaultdict(list)
    for source, changes in sorted(step.changes.items()):
        first_slot, end_slot = (-(-number * SLOTS // source_count) for number in (source, source + 1))
        for span in changes.cleared:
            for shard in range(first_slot * shards // SLOTS, (end_slot - 1) * shards // SLOTS + 1):
                clears[shard, span].append(source)
    return clears
