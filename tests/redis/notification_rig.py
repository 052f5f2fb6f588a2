"""A Redis gateway whose keyspace notifications come from a stand-in for the SDK."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from raftkv.client.watch.cursors import Scope
from raftkv.client.watch.events import Change, Changes, Event
from raftkv.protocol.errors import RaftKVError
from tests.redis.auth_rig import Client
from tests.redis.rig import RedisRig

SCOPE = Scope(b"", 0)


async def idle() -> None:
    await asyncio.sleep(0.01)


class Node:
    """A gateway, and the stand-in for its SDK. A watch starts once `may_start` is set, or fails with `start_error`."""

    def __init__(self, rig: RedisRig) -> None:
        self.rig = rig
        self.may_start = asyncio.Event()
        self.may_start.set()
        self.start_error: RaftKVError | None = None
        self.watches: list[asyncio.Queue[Event | RaftKVError]] = []
        rig.gateway.notifications._kv = self  # type: ignore[assignment]
        rig.role.machine.groups[1] = ("a:1",)

    @asynccontextmanager
    async def watch(self, *, keys_only: bool) -> AsyncIterator[AsyncIterator[Event]]:
        assert keys_only
        await self.may_start.wait()
        if self.start_error is not None:
            raise self.start_error
        queue: asyncio.Queue[Event | RaftKVError] = asyncio.Queue()

        async def events() -> AsyncIterator[Event]:
            while isinstance(event := await queue.get(), Event):
                yield event
            raise event

        self.watches.append(queue)
        try:
            yield events()
        finally:
            self.watches.remove(queue)

    async def report(self, event: Event | RaftKVError) -> None:
        (queue,) = self.watches
        queue.put_nowait(event)
        await idle()

    async def commit(self, *changes: Change, gid: int = 1) -> None:
        await self.report(Changes(SCOPE, {}, list(changes), {}, gid, []))

    async def configure(self, flags: str) -> None:
        assert await self.ask(Client(self.rig), ["config", "set", "notify-keyspace-events", flags]) == [b"OK"]

    async def ask(self, client: Client, *commands: str | list[str]) -> list[Any]:
        client.send(*commands)
        await idle()
        return client.replies()

    async def subscriber(self, *commands: str, client: Client | None = None) -> Client:
        client = client or Client(self.rig)
        assert (await self.ask(client, *commands))[-1][0].endswith(b"subscribe")
        return client
