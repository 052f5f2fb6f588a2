"""Restores a backup: all keys into an empty cluster, or selected keys into a cluster that is in use.

`raftkv/machines/group/restores.py` defines the steps of a full restore. Each is idempotent, and any client with the
backup may run it, so an interrupted restore is simply started again. Raises BackupError and RaftKVError.
"""

from __future__ import annotations

import asyncio
import math
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

import msgpack

from raftkv.backup.at_rest import Saved
from raftkv.backup.errors import BackupError
from raftkv.backup.instant import check_level
from raftkv.backup.manifest import Manifest
from raftkv.backup.rebuilding import Rebuilder
from raftkv.backup.requests import BackupClient
from raftkv.backup.throttle import Throttle
from raftkv.client.kv import RaftKV
from raftkv.client.tasks import gather_ordered
from raftkv.machines.commands.maintenance import Piece
from raftkv.machines.key_ranges import KeyRange
from raftkv.machines.records import Pair
from raftkv.machines.shard_map import ShardMap
from raftkv.machines.shard_states import ShardState
from raftkv.machines.slots import shard_of
from raftkv.protocol.errors import Unavailable, VersionMismatch
from raftkv.protocol.replies.restores import Restore

GAP_MS = 1 << 30
"""How far the restored cluster's map time is above the backup's, at least. Its versions are 2^40 above by that."""
BATCH_PAIRS = 2_000
BATCH_BYTES = 900 * 1024
BATCHES_AT_ONCE = 12
QUEUED_S = 0.5
"""Fewer batches are in flight if the cluster needs longer than this for them. A batch that is not answered within a
second is sent again, which would overload a slow link or disk further."""
MARK_S = 1.0
"""How often the controllers are told how far the restore is."""
OPEN_POLL_S = 0.05
PUTS_AT_ONCE = 64
NOT_EMPTY = (
    "the cluster is not empty, and nothing was changed: restore into a new cluster, or restore selected keys into "
    "this one with --only PREFIX"
)


class Mark(NamedTuple):
    """How far a restore is: the first `pairs` are stored, which are all before `key` in `shard` of the backup.

    If `key` holds a collection, its pages below number `page` are stored too. Earlier releases stored a mark
    without `page` if that was 0.
    """

    shard: int = 0
    key: bytes = b""
    pairs: int = 0
    page: int = 0

    def encode(self) -> bytes:
        encoded: bytes = msgpack.packb(self)
        return encoded


def floor_of(manifest: Manifest, now_ms: int) -> int:
    """Return the map time at which a cluster opens that is restored at Unix time `now_ms`.

    The cluster that was backed up may have gone on, and so may one that was restored from the same backup before.
    Neither can be asked. But their map time is no faster than the time of day, so the backup's age leads above both.
    The second GAP_MS is for a clock by which the backup has yet to be made.
    """
    return manifest.map_time_ms + GAP_MS + max(0, GAP_MS + now_ms - manifest.made_ms)


class Restoring:
    """A restore that has begun, so that the shard map can't change. `mark` says where its pairs go on.

    `stored_bytes` counts the keys and values that this object has stored.
    """

    def __init__(self, client: BackupClient, shard_map: ShardMap, restore: Restore) -> None:
        self.stored_bytes = 0
        self._at_once = 1
        self._client = client
        self._map = shard_map
        self._restore = restore
        self.mark = Mark(*msgpack.unpackb(restore.mark)) if restore.mark else Mark()

    @classmethod
    async def begin(cls, client: BackupClient, backup_id: bytes, floor_ms: int) -> Restoring:
        """Close the cluster for a backup, unless it is closed for that one. Raise BackupError if a group has data."""
        number = await client.begin_restore(backup_id, floor_ms)
        standing = await client.standing()
        shard_map, restore = ShardMap.decode(standing.encoded_map), standing.restore
        if restore.is_over(number):
            raise BackupError("another client has just completed or cancelled the restore")
        closing = [client.close_group(shard_map, gid, restore) for gid in shard_map.groups]
        if not all(await gather_ordered(closing, len(closing))):
            await client.end_restore(number, is_complete=False)
            raise BackupError(NOT_EMPTY)
        return cls(client, shard_map, restore)

    async def fill(self, pairs: Iterable[tuple[int, Saved]], throttle: Throttle, show: Callable[[Mark], None]) -> None:
        """Store the backup's `pairs`, which are those from `mark` on, each with its shard in the backup."""
        loop = asyncio.get_running_loop()
        under_way: deque[asyncio.Task[Mark]] = deque()
        marked_s = loop.time()
        try:
            for batch, size_bytes, mark in _batches(pairs, self.mark, throttle.step_bytes(BATCH_BYTES)):
                await throttle.wait(size_bytes)
                under_way.append(loop.create_task(self._store(batch, size_bytes, mark, len(under_way) + 1)))
                await asyncio.sleep(0)
                while under_way and (len(under_way) >= self._at_once or under_way[0].done()):
                    self.mark = await under_way.popleft()
                    show(self.mark)
                if loop.time() - marked_s >= MARK_S:
                    await self._client.mark_restore(self._restore.number, self.mark.encode())
                    marked_s = loop.time()
            while under_way:
                self.mark = await under_way.popleft()
                show(self.mark)
        finally:
            for task in under_way:
                task.cancel()
            await asyncio.gather(*under_way, return_exceptions=True)

    async def complete(self) -> None:
        """Tell the controllers that all pairs are there. The groups then open by themselves."""
        if not await self._client.end_restore(self._restore.number, is_complete=True):
            raise BackupError("another client has cancelled the restore")

    async def _store(self, batch: list[Pair | Piece], size_bytes: int, mark: Mark, in_flight: int) -> Mark:
        loop = asyncio.get_running_loop()
        owners = self._map.owners
        shards = len(owners)
        of_group: defaultdict[int, list[Pair]] = defaultdict(list)
        pieces: defaultdict[int, list[Piece]] = defaultdict(list)
        for pair in batch:
            if isinstance(pair, Pair):
                of_group[owners[shard_of(pair.key, shards)]].append(pair)
            else:
                pieces[owners[shard_of(pair.key, shards)]].append(pair)
        fills = [self._client.fill_group(self._map, gid, self._restore.number, some) for gid, some in of_group.items()]
        fills += [self._client.fill_pieces(self._map, gid, self._restore.number, some) for gid, some in pieces.items()]
        del batch, of_group, pieces  # or the garbage collector would traverse the pairs of all batches in flight
        sent_s = loop.time()
        await gather_ordered(fills, len(fills))
        batches_per_s = in_flight / max(loop.time() - sent_s, 0.001)
        self._at_once = min(BATCHES_AT_ONCE, math.ceil(QUEUED_S * batches_per_s))
        self.stored_bytes += size_bytes
        return mark


class Gauge:
    """Estimates which share of a backup is restored. A manifest has neither the sizes of its shards nor their keys.

    A shard is taken to be as large as the average of the earlier ones, and the first as its share of the files.
    """

    def __init__(self, manifest: Manifest, first_shard: int) -> None:
        self._shards = len(manifest.places)
        self._shard = self._first_shard = first_shard
        self._before_bytes = 0
        self._shard_bytes = manifest.size_bytes / self._shards

    def share(self, shard: int, stored_bytes: int) -> float:
        """Return a number from 0 to 1, given the shard of the latest mark and the bytes stored since `first_shard`."""
        if shard > self._shard:
            self._shard, self._before_bytes = shard, stored_bytes
            self._shard_bytes = stored_bytes / (shard - self._first_shard)
        return (shard + min(1.0, (stored_bytes - self._before_bytes) / max(1.0, self._shard_bytes))) / self._shards


def _batches(
    pairs: Iterable[tuple[int, Saved]], begun: Mark, batch_bytes: int
) -> Iterator[tuple[list[Pair | Piece], int, Mark]]:
    """Yield the pairs from `begun` on in batches, each with its size and with the mark behind it.

    A page counts as a pair towards the length of a batch, which may end within a collection.
    """
    batch: list[Pair | Piece] = []
    size_bytes = pages = 0
    before = begun.pairs
    for shard, pair in pairs:
        size_bytes += len(pair.key) + len(pair.value)
        if isinstance(pair, Pair):
            batch.append(pair)
        else:
            batch.append(piece := Piece(*pair.root, []))
            for number, page in pair.pages(begun.page if pair.key == begun.key else 0):
                if piece.pages and (len(batch) + pages >= BATCH_PAIRS or size_bytes >= batch_bytes):
                    yield batch, size_bytes, Mark(shard, pair.key, before, number)
                    piece = Piece(*pair.root, [])
                    batch, size_bytes, pages = [piece], len(pair.key) + len(pair.value), 0
                piece.pages.append((number, page))
                size_bytes += len(page)
                pages += 1
        before += 1
        if len(batch) + pages >= BATCH_PAIRS or size_bytes >= batch_bytes:
            yield batch, size_bytes, Mark(shard, pair.key + b"\0", before)
            batch, size_bytes, pages = [], 0, 0
    if batch:
        yield batch, size_bytes, Mark(shard, pair.key + b"\0", before)


async def check_target(client: BackupClient, kv: RaftKV) -> None:
    """Refuse a cluster that is in use, by reads alone: to begin a restore would close its empty groups for a moment."""
    standing = await client.standing()
    check_level(standing)
    if not standing.restore.is_on and ShardMap.decode(standing.encoded_map).groups:
        first = kv._scanner(KeyRange(b""), keys_only=True).batches(1)  # `scan` skips collections
        if [pair async for batch in first for pair in batch]:
            raise BackupError(NOT_EMPTY)


async def check_begin(client: BackupClient, backup_id: bytes) -> bool:
    """Raise BackupError where `Restoring.begin` would be refused. Return whether it would resume a restore."""
    standing = await client.standing()
    if not ShardMap.decode(standing.encoded_map).groups:
        raise BackupError("the cluster has no groups to restore into; add them with Join first")
    if standing.restore.is_on and standing.restore.backup_id != backup_id:
        raise BackupError("another backup is being restored; resume that restore, or run `raftkv-ctl Restore --cancel`")
    return standing.restore.is_on


async def cancel(client: BackupClient) -> None:
    """End the restore that is under way. The groups then drop what they have of it, and open by themselves."""
    restore = (await client.standing()).restore
    if not restore.is_on or await client.end_restore(restore.number, is_complete=False):
        raise BackupError("no restore is in progress, and nothing was changed")


async def wait_until_open(client: BackupClient) -> None:
    """Wait until all groups have heard that the restore is over."""
    loop = asyncio.get_running_loop()
    deadline_s = loop.time() + client.timeout_s
    for gid, addresses in (await client.query()).groups.items():
        while any(held.state is ShardState.RESTORING for held in (await client.held_shards(gid, addresses)).shards):
            if loop.time() > deadline_s:
                raise Unavailable(f"group {gid} has not heard from the controllers for {client.timeout_s:g} s")
            await asyncio.sleep(OPEN_POLL_S)


async def bring_back(
    kv: RaftKV,
    pairs: Iterator[Saved],
    throttle: Throttle,
    done: Callable[[bool], None],
    incomplete: set[bytes],
    *,
    overwrite: bool,
) -> None:
    """Store pairs by ordinary writes. `done` is told for each whether it was stored, or its key was there and stays.

    `incomplete` has the collections that may lack elements, also after an exception. After a return these are the ones
    that a client has changed while they were incomplete; `done` isn't told of them.
    """
    rebuilder = Rebuilder(kv, throttle, incomplete, overwrite=overwrite)

    async def put(key: bytes, value: bytes, left_ms: int) -> bool:
        await throttle.wait(len(key) + len(value))
        try:
            await kv.put(key, value, if_version=None if overwrite else 0, ttl_s=left_ms / 1000 or None)
        except VersionMismatch:
            return False
        return True

    async def put_some() -> None:
        for pair in pairs:
            is_stored = await (put(*pair) if isinstance(pair, Pair) else rebuilder.rebuild(pair))
            if is_stored is not None:
                done(is_stored)

    await gather_ordered([put_some() for _ in range(PUTS_AT_ONCE)], PUTS_AT_ONCE)
