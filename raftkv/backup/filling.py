"""Closes a cluster for a full restore, and sends it batches as fast as it stores them.

`restoring.py` and `continuous/replay.py` extend this. Methods raise BackupError and RaftKVError.
"""

from __future__ import annotations

import asyncio
import math
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import AsyncGenerator, Coroutine, Iterable
from typing import Any, Generic, NamedTuple, Self, TypeVar

from raftkv.backup.errors import BackupError
from raftkv.backup.requests import BackupClient
from raftkv.backup.throttle import Throttle
from raftkv.client.tasks import gather_ordered
from raftkv.machines.shard_map import ShardMap
from raftkv.protocol.replies.restores import Restore

Items = TypeVar("Items")
M = TypeVar("M")

BATCH_PAIRS = 2_000
BATCH_BYTES = 900 * 1024
BATCHES_AT_ONCE = 12
QUEUED_S = 0.5
"""Fewer batches are in flight if the cluster needs longer than this for them. A batch that is not answered within a
second is sent again, which would overload a slow link or disk further."""
MARK_S = 1.0
"""How often the controllers are told how far the restore is."""
NOT_EMPTY = (
    "the cluster is not empty, and nothing was changed: restore into a new cluster, or restore selected keys into "
    "this one with --only PREFIX or --all"
)


class Batch(NamedTuple, Generic[Items, M]):
    """`mark` says where the next batch begins."""

    items: Items
    size_bytes: int
    mark: M


class Filling(ABC, Generic[Items, M]):
    """A restore that has begun, so that the shard map can't change.

    `stored_bytes` counts the keys and values that this object has stored.
    """

    def __init__(self, client: BackupClient, shard_map: ShardMap, restore: Restore) -> None:
        self.stored_bytes = 0
        self._at_once = 1
        self._client = client
        self._map = shard_map
        self._restore = restore

    @classmethod
    async def begin(cls, client: BackupClient, backup_id: bytes, floor_ms: int) -> Self:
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

    async def complete(self, step: int = 0) -> None:
        """Tell the controllers that the groups have all keys, as of this step. The groups then open by themselves."""
        if not await self._client.end_restore(self._restore.number, is_complete=True, step=step):
            raise BackupError("another client has cancelled the restore")

    @abstractmethod
    def _requests(self, items: Items) -> list[Coroutine[Any, Any, int]]:
        """Return the requests that store a batch in the groups."""

    async def _store_all(self, batches: Iterable[Batch[Items, M]], throttle: Throttle) -> AsyncGenerator[M]:
        """Store several batches at a time. Yield the mark of each once it and all before it are stored."""
        loop = asyncio.get_running_loop()
        in_flight: deque[asyncio.Task[M]] = deque()
        try:
            for items, size_bytes, mark in batches:
                await throttle.wait(size_bytes)
                in_flight.append(loop.create_task(self._store(items, size_bytes, mark, len(in_flight) + 1)))
                await asyncio.sleep(0)
                while in_flight and (len(in_flight) >= self._at_once or in_flight[0].done()):
                    yield await in_flight.popleft()
            while in_flight:
                yield await in_flight.popleft()
        finally:
            for task in in_flight:
                task.cancel()
            await asyncio.gather(*in_flight, return_exceptions=True)

    async def _store(self, items: Items, size_bytes: int, mark: M, in_flight: int) -> M:
        loop, requests = asyncio.get_running_loop(), self._requests(items)
        del items  # or the garbage collector would traverse those of all batches in flight
        if requests:
            sent_s = loop.time()
            await gather_ordered(requests, len(requests))
            batches_per_s = in_flight / max(loop.time() - sent_s, 0.001)
            self._at_once = min(BATCHES_AT_ONCE, math.ceil(QUEUED_S * batches_per_s))
            self.stored_bytes += size_bytes
        return mark
