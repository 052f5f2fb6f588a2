"""Answers `InspectSizes`: runs the scans of a replica one step at a time, with pauses."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import Final

from raftkv.daemons.monitoring.inspection.census import Census
from raftkv.daemons.options import DaemonOptions
from raftkv.daemons.server.client_connection import ClientConnection
from raftkv.daemons.shardkv.migration.room import disk_room
from raftkv.daemons.shardkv.serving import Serving
from raftkv.daemons.tasks import Tasks
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.protocol.errors import Busy, RaftKVError, Unavailable
from raftkv.protocol.replies.inspection import RoomReply, SizeReply
from raftkv.protocol.requests.inspection import InspectSizes
from raftkv.storage.errors import StorageError
from raftkv.storage.store import Store

SCANS_MAX: Final = 4
IDLE_S: Final = 10.0
"""A scan whose client hasn't asked for the next page within this time may be dropped."""
PAGE_S: Final = 0.25
CATCH_UP_S: Final = 1.0
"""How long a follower may take to apply the entry that the client names."""
REST_S: Final = 0.001
BUSY_REST_S: Final = 0.006
REST_S_MAX: Final = 0.05
"""The pause after a step: REST_S in an idle replica, and otherwise BUSY_REST_S, or more while requests queue."""


@dataclass(slots=True)
class _Scan:
    census: Census | None = None
    next_page: int = 0
    idle_since_s: float | None = None
    """None while a page is in progress."""


class Sizes:
    """The scans of one replica: at most one for each connection."""

    def __init__(
        self, options: DaemonOptions, machine: KvMachine, store: Store, serving: Serving, tasks: Tasks
    ) -> None:
        self._options = options
        self._machine = machine
        self._store = store
        self._serving = serving
        self._tasks = tasks
        self._scans: dict[ClientConnection, _Scan] = {}
        self._stepping = asyncio.Lock()
        self._applied_index = 0

    def handle(self, client: ClientConnection, request_id: int, request: InspectSizes) -> None:
        self._serving.replica.check_readable()
        if request.shard < 0:
            client.reply(request_id, self._room())
            return
        scan = self._admit(client, request)
        self._tasks.start(self._answer(client, request_id, request, scan), "shard size")

    def _room(self) -> RoomReply:
        try:
            room = disk_room(self._options, self._store)
        except OSError as error:
            raise Unavailable(f"the free disk space is unknown: {error}") from None
        return RoomReply(free_bytes=room.free_bytes, reserve_bytes=room.reserve_bytes)

    def _admit(self, client: ClientConnection, request: InspectSizes) -> _Scan:
        now_s = asyncio.get_running_loop().time()
        for owner, each in list(self._scans.items()):
            if each.idle_since_s is not None and (owner.closed or now_s - each.idle_since_s > IDLE_S):
                del self._scans[owner]
        scan = self._scans.get(client)
        if len(self._scans) >= SCANS_MAX if scan is None else scan.idle_since_s is None:
            raise Busy("too many scans of shard sizes are in progress")
        if request.page == 0:
            scan = self._scans[client] = _Scan()
        if scan is None or scan.next_page != request.page:
            raise Unavailable(f"the scan of shard {request.shard} was interrupted")
        scan.next_page += 1
        scan.idle_since_s = None
        return scan

    async def _answer(self, client: ClientConnection, request_id: int, request: InspectSizes, scan: _Scan) -> None:
        try:
            reply = await self._page(client, request, scan)
        except (RaftKVError, StorageError) as error:
            del self._scans[client]
            failure = Unavailable(f"shard {request.shard} can't be read: {error}")
            client.refuse(request_id, error if isinstance(error, RaftKVError) else failure)
            return
        scan.idle_since_s = asyncio.get_running_loop().time()
        if reply["done"] or client.closed:
            del self._scans[client]
        client.when_writable(lambda body: client.reply(request_id, body), reply)

    async def _page(self, client: ClientConnection, request: InspectSizes, scan: _Scan) -> SizeReply:
        loop, replica = asyncio.get_running_loop(), self._serving.replica
        began_s = loop.time()
        while replica.applied_index < request.applied_index:
            if loop.time() - began_s > CATCH_UP_S:
                raise Unavailable("the replica lags behind its leader")
            await asyncio.sleep(BUSY_REST_S)
        while True:
            async with self._stepping:
                if scan.census is None or scan.census.needs_rest:
                    is_busy = replica.has_clients() or replica.applied_index != self._applied_index
                    self._applied_index = replica.applied_index
                    rest_s = BUSY_REST_S * (1 + replica.client_pressure()) if is_busy else REST_S
                    await asyncio.sleep(min(rest_s, REST_S_MAX))
                if self._store.waits.is_cold:
                    await replica.prefetcher.wait(self._census(client, request.shard, scan).plan_step(), self)
                census = self._census(client, request.shard, scan)
                census.step(self._store.engine, self._store.waits.is_cold)
            if census.is_done or loop.time() - began_s >= PAGE_S:
                return census.reply()

    def _census(self, client: ClientConnection, number: int, scan: _Scan) -> Census:
        self._serving.replica.check_readable()
        shard = self._machine.shards.serving.get(number)
        if shard is None or (scan.census is not None and scan.census.shard.prefix != shard.prefix):
            raise Unavailable(f"shard {number} has migrated")
        scan.census = scan.census or Census(shard, self._machine.keyspace, client.may_see)
        return scan.census
