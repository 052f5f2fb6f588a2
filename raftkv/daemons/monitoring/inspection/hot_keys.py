"""Answers HOT: counts this replica's requests by key for a few seconds."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from raftkv.machines.shardkv.keys.key_samples import KeySample
from raftkv.machines.slots import shard_of
from raftkv.protocol.errors import Busy
from raftkv.protocol.replies.inspection import HOT_KEYS_MAX, HotKey, HotReply
from raftkv.protocol.requests.inspection import InspectHot

if TYPE_CHECKING:
    from raftkv.daemons.server.client_connection import ClientConnection
    from raftkv.daemons.tasks import Tasks
    from raftkv.machines.shardkv.shards import Shards

SAMPLES_MAX: Final = 4
"""How many samples a replica takes at the same time. Each adds to the cost of every request."""
CHECK_S: Final = 0.25
"""A sample ends this soon after its client has disconnected."""


class HotKeys:
    def __init__(self, shards: Shards, tasks: Tasks) -> None:
        self._shards = shards
        self._active = shards.samples.active
        self._tasks = tasks

    def handle(self, client: ClientConnection, request_id: int, request: InspectHot) -> None:
        if len(self._active) >= SAMPLES_MAX:
            raise Busy(f"{SAMPLES_MAX} other samples are in progress; retry when one has ended")
        sample = KeySample()
        self._active.append(sample)
        self._tasks.start(self._take(client, request_id, sample, request.duration_ms / 1000), "hot-keys")

    async def _take(self, client: ClientConnection, request_id: int, sample: KeySample, duration_s: float) -> None:
        now_s = asyncio.get_running_loop().time
        end_s = now_s() + duration_s
        try:
            while not client.closed and (left_s := end_s - now_s()) > 0.001:  # noqa: ASYNC110 - closing has no event
                await asyncio.sleep(min(left_s, CHECK_S))
        finally:
            self._active.remove(sample)
        client.reply(request_id, self._reply(client, sample))

    def _reply(self, client: ClientConnection, sample: KeySample) -> HotReply:
        reads, writes, conflicts = sample.reads, sample.writes, sample.conflicts
        keys: list[HotKey] = [
            {
                "key": key if client.may_see(key) else None,
                "shard": shard_of(key, self._shards.count or 1),
                "reads": reads.counts.get(key, 0),
                "writes": writes.counts.get(key, 0),
                "conflicts": conflicts.counts.get(key, 0),
            }
            for key in dict.fromkeys(key for each in (reads, writes, conflicts) for key in each.top(HOT_KEYS_MAX))
        ]
        return {
            "leads": self._shards.samples.leads,
            "keys": keys,
            "reads": reads.total,
            "writes": writes.total,
            "conflicts": conflicts.total,
        }
