"""Estimates the size of the shards that are to leave this group, so that clients can show how far a migration is.

The estimates are for display. No decision may depend on them, and no failure to make one may stop the daemon.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress

from raftkv.daemons.tasks import Tasks
from raftkv.machines.rows import prefix_end
from raftkv.machines.shard_map import NO_GROUP
from raftkv.machines.shard_states import ShardState
from raftkv.machines.shardkv.shards import Shard, Shards
from raftkv.storage.errors import StorageError
from raftkv.storage.store import Store

log = logging.getLogger("raftkv.daemons.migration")

REFRESH_S = 60.0
"""Shards grow and shrink while they wait, so the estimates are renewed after this time at the earliest."""
BUSY_SHARE_MAX = 0.02
"""They are renewed less often if estimating would otherwise take more than this share of the time."""
RETRY_S = 5.0


class OutgoingSizes:
    """The estimates of one leader term, whose `tasks` make them."""

    def __init__(self, name: str, store: Store, shards: Shards, tasks: Tasks) -> None:
        self._name = name
        self._store = store
        self._shards = shards
        self._tasks = tasks
        self._seen = -1
        self._outgoing: list[Shard] = []
        self._sizes: dict[bytes, int] = {}
        """The estimates, by the shard's prefix, which no later incarnation of the shard shares."""
        self._has_new = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    def applied(self) -> None:
        shards = self._shards
        if shards.changes == self._seen:
            return
        self._seen = shards.changes
        self._outgoing = [
            shard
            for number, shard in sorted(shards.here.items())
            if shard.state is ShardState.EXPORTING
            or (shard.state is ShardState.SERVING and shards.owner(number).last not in (shards.gid, NO_GROUP))
        ]
        if not self._outgoing:
            self._idle()
        elif self._task is None:
            self._task = self._tasks.start(self._estimate(), "outgoing sizes")
        elif any(shard.prefix not in self._sizes for shard in self._outgoing):
            self._has_new.set()

    def status(self) -> list[tuple[int, int]]:
        """Return (shard, bytes) for each outgoing shard that has an estimate. Bytes count as in `MoveStatus`."""
        return [(shard.number, self._sizes[shard.prefix]) for shard in self._outgoing if shard.prefix in self._sizes]

    def _idle(self) -> None:
        if self._task is not None:
            self._task.cancel()
        self._task = None
        self._sizes = {}

    async def _estimate(self) -> None:
        loop = asyncio.get_running_loop()
        pause_after_error_s = RETRY_S
        while True:
            prefixes = [shard.prefix for shard in self._outgoing]
            began_s = loop.time()
            try:
                ranges = [(prefix, prefix_end(prefix)) for prefix in prefixes]
                sizes = await self._store.engine.estimate_sizes(ranges, len(prefixes[0]))
            except StorageError as error:
                log.info("%s: can't estimate the size of the migrating shards: %s", self._name, error)
                await asyncio.sleep(pause_after_error_s)
                pause_after_error_s *= 2
                continue
            self._sizes = dict(zip(prefixes, sizes, strict=True))
            self._has_new.clear()
            if all(shard.prefix in self._sizes for shard in self._outgoing):
                with suppress(TimeoutError):
                    async with asyncio.timeout(max(REFRESH_S, (loop.time() - began_s) / BUSY_SHARE_MAX)):
                        await self._has_new.wait()
