"""Reads the keys of a cut without a cluster, by laying the increments over the full backup's rows.

The changed rows go into a temporary engine, so memory doesn't grow with their number. Functions raise BackupError and
OSError.
"""

from __future__ import annotations

import heapq
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import aclosing, asynccontextmanager, closing
from itertools import groupby
from operator import itemgetter
from typing import Final, cast

from raftkv.backup.at_rest import ShardAtRest
from raftkv.backup.contents import Contents
from raftkv.backup.continuous.increments import Wanted, select
from raftkv.backup.continuous.points import Point
from raftkv.backup.errors import BackupError, IncrementDamaged
from raftkv.backup.scratch import scratch_directory
from raftkv.machines.codec import GROUP_COMMANDS
from raftkv.machines.commands.replicated import UpdateUsers
from raftkv.machines.rows import KIND_PAGE, KIND_RECEIPT, owner_id, pack_u64
from raftkv.machines.shardkv.keys.keyspace import locate, row_range
from raftkv.machines.shardkv.shards import Shard
from raftkv.machines.shardkv.transactions.locks import Prepared
from raftkv.machines.users import UserTable
from raftkv.protocol.replies.trails import Changes
from raftkv.storage.engine import Overlay, Range, RowSource, StorageEngine, write_through_stalls
from raftkv.storage.errors import StorageError

CACHE_BYTES: Final = 8 << 20
WRITE_BUFFER_BYTES: Final = 16 << 20
STALL_S_MAX: Final = 3600.0
_DELETED: Final = b""
"""Stands for a deleted row in the temporary engine. No real row is empty."""


class CutContents(Contents):
    """The contents of a cut. Its keys can be read only within `merged`.

    A cut has no prepared transaction. Those of the full backup are ignored: the increments have their effects.
    """

    def __init__(self, base: Contents, point: Point, users: UserTable) -> None:
        self.manifest = point.manifest
        self.shards = base.shards
        self.committed_later = set()
        self._machines = base._machines
        self._lags_ms = {}
        self._point = point
        self._users = users
        self._changed: _Changed | None = None

    @classmethod
    async def open(cls, base: Contents, point: Point) -> CutContents:
        """`base` has the contents of the point's full backup."""
        cut, users = point.cut, base.user_table
        if cut.users_num > users.num:
            _, body = await point.chain.read(cut.users_at)
            update, users = GROUP_COMMANDS.decode(body.users), UserTable()
            if not isinstance(update, UpdateUsers):
                raise IncrementDamaged(point.chain.where(cut.users_at), "has no user table")
            _, engine = base.shards[0]
            users.update(Overlay(engine), update)  # an overlay changes nothing below it
        return cls(base, point, users)

    @property
    def user_table(self) -> UserTable:
        return self._users

    @property
    def rules(self) -> dict[bytes, int]:
        return dict(sorted(self._point.cut.rules))

    def prepared(self) -> Iterator[tuple[int, bytes, Prepared]]:
        return iter(())

    @asynccontextmanager
    async def merged(self, is_wanted: Wanted | None, show: Callable[[int], None]) -> AsyncIterator[None]:
        """Apply the increments to the wanted keys. Only those may be read. `show` gets the number of those applied."""
        from raftkv.storage.rocks.engine import RocksEngine  # a follower into a bucket must not need rocksdict

        with scratch_directory() as path:
            try:
                engine = RocksEngine(str(path), cache_bytes=CACHE_BYTES, write_buffer_bytes=WRITE_BUFFER_BYTES)
            except StorageError as error:
                raise _no_room(error) from None
            with closing(engine):
                await self.merge_into(engine, is_wanted, show)
                yield

    async def merge_into(self, engine: StorageEngine, is_wanted: Wanted | None, show: Callable[[int], None]) -> None:
        """Like `merged`, with an empty engine that the caller closes."""
        point, changed = self._point, _Changed(engine)
        async with aclosing(point.chain.steps(point.numbers, point.base.positions)) as steps:
            async for step in steps:
                while step.changes:
                    number, changes = step.changes.popitem()
                    await changed.add(self.shards[number][0], select(changes, is_wanted))
                show(step.last.number + 1 - point.numbers.start)
        self._changed = changed

    def _at_rest(self, number: int) -> ShardAtRest:
        assert self._changed is not None, "the increments are not merged"
        machine, engine = self._machines[self.manifest.places[number]]
        rows = _Layers(self._changed.engine, self._changed.cleared.get(number, set()), engine)
        return ShardAtRest(machine, cast(StorageEngine, rows), number, [], self._point.cut.clocks_ms[number])


class _Changed:
    """The rows that differ from the full backup's. `cleared` has each shard's deleted ranges."""

    def __init__(self, engine: StorageEngine) -> None:
        self.engine = engine
        self.cleared: dict[int, set[Range]] = {}

    async def add(self, shard: Shard, changes: Changes) -> None:
        ranges = [row_range(shard, b"", low, high) for low, high in changes.cleared]
        self.cleared.setdefault(shard.number, set()).update(ranges)
        values, receipts = locate(shard), shard.prefix + KIND_RECEIPT
        rows = {values + key: row or _DELETED for key, row in changes.values.items()}
        rows.update({receipts + name: row or _DELETED for name, row in changes.receipts.items()})
        for key, pages in changes.pages.items():
            prefix = shard.prefix + KIND_PAGE + owner_id(key, pages.generation)
            rows.update({prefix + pack_u64(number): page or _DELETED for number, page in pages.rows.items()})
        try:
            await write_through_stalls(self.engine, rows, ranges, timeout_s=STALL_S_MAX)
        except StorageError as error:
            raise _no_room(error) from None


class _Layers:
    """The reads of an engine that a `ShardAtRest` needs: the `changed` rows, and below them those of the `base`."""

    def __init__(self, changed: RowSource, cleared: set[Range], base: RowSource) -> None:
        self._changed = changed
        self._cleared = cleared
        self._base = base

    def get(self, key: bytes) -> bytes | None:
        if (row := self._changed.get(key)) is not None:
            return row or None
        return None if any(start <= key < end for start, end in self._cleared) else self._base.get(key)

    head = get

    def scan(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        merged = heapq.merge(self._changed.scan(start, end), self._uncleared(start, end), key=itemgetter(0))
        for _, versions in groupby(merged, itemgetter(0)):
            key, row = next(versions)  # the merge is stable, so a changed row comes first
            if row:
                yield key, row

    def _uncleared(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        for low, high in [*sorted(self._cleared), (end, end)]:
            if start < min(low, end):
                yield from self._base.scan(start, min(low, end))
            start = max(start, high)


def _no_room(error: StorageError) -> BackupError:
    return BackupError(
        f"the increments can't be merged in $TMPDIR ({error}): set TMPDIR to a disk with more free space"
    )
