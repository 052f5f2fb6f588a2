"""Handles SHARD: the source group's side of a migration. The destination's leader (`moves.py`) sends the requests.

Pages of rows are read from the applied state after a read barrier, one per event-loop iteration, so that clients are
served in between. The other requests become commands in the log.
"""

from __future__ import annotations

import asyncio

from raftkv.daemons.options import DaemonOptions
from raftkv.daemons.remote.controller_view import ControllerView
from raftkv.daemons.server.client_connection import ClientConnection
from raftkv.daemons.shardkv.migration.room import disk_room
from raftkv.daemons.shardkv.migration.throttle import WriteThrottle
from raftkv.daemons.shardkv.serving import Serving
from raftkv.machines.commands.base import Command
from raftkv.machines.commands.migration import ExportList, ExportRelease, FreezeShard
from raftkv.machines.results import raise_if_refused
from raftkv.machines.shard_states import ShardState
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.machines.shardkv.migration.exports import PAGE_BYTES_MAX
from raftkv.protocol.errors import RaftKVError, Unavailable
from raftkv.protocol.requests.migration import (
    ShardChanges,
    ShardFreeze,
    ShardList,
    ShardPages,
    ShardPull,
    ShardRelease,
    ShardRequest,
    ShardRoom,
)
from raftkv.storage.store import Store

PageRequest = ShardPull | ShardChanges | ShardPages


class _Fetch:
    """A PULL, CHANGES or PAGES in progress, and the pages that have been read for it."""

    def __init__(self, client: ClientConnection, request_id: int, request: PageRequest) -> None:
        self.client = client
        self.request_id = request_id
        self.request = request
        self.cursor = request.cursor
        self.since = 0 if isinstance(request, ShardPull) else request.since
        self.pages: list[list[object]] = []
        self.size_bytes = 0


class ExportRequests:
    """The SHARD handler of one replica."""

    def __init__(
        self,
        options: DaemonOptions,
        machine: KvMachine,
        store: Store,
        serving: Serving,
        view: ControllerView,
        throttle: WriteThrottle,
    ) -> None:
        self._options = options
        self._throttle = throttle
        self._machine = machine
        self._store = store
        self._serving = serving
        self._view = view

    def handle(self, client: ClientConnection, request_id: int, request: ShardRequest) -> None:
        if isinstance(request, ShardRoom):
            client.reply(request_id, self._room())
            return
        replica = self._serving.require_leader()
        self._check_cluster_version(client, request)
        if isinstance(request, PageRequest):
            replica.read(self._after_barrier, _Fetch(client, request_id, request), background=True)
        else:
            replica.submit(self._command_for(request).encode(), client.deliver, request_id)

    def _command_for(self, request: ShardRequest) -> Command:
        export = request.shard, request.to_gid, request.config_num
        if isinstance(request, ShardList):
            raise_if_refused(self._machine.exports.refusal(*export))
            return ExportList(*export, request.attempt)
        if isinstance(request, ShardFreeze):
            return FreezeShard(*export, request.attempt, request.list_id, request.since)
        assert isinstance(request, ShardRelease)
        return ExportRelease(*export)

    def _check_cluster_version(self, client: ClientConnection, request: ShardRequest) -> None:
        """Raise Unavailable if the destination is at a lower cluster version, and so may be unable to read the rows.

        Once this group is about to raise its version, it freezes no more shards for a destination that is below the new
        one. A shard that is already frozen may still migrate there.
        """
        cluster_version = self._store.cluster_version.number
        if isinstance(request, ShardRelease):
            return
        if isinstance(request, ShardFreeze) and self._machine.shards.state(request.shard) is not ShardState.EXPORTING:
            cluster_version = max(cluster_version, self._view.term.next_cluster_version)
        if client.cluster_version < cluster_version:
            raise Unavailable(
                f"group {request.to_gid} is at level {client.cluster_version}: the shard waits until it is at "
                f"{cluster_version}"
            )

    def _room(self) -> list[int]:
        self._serving.replica.check_readable()
        try:
            return list(disk_room(self._options, self._store))
        except OSError as error:
            raise Unavailable(f"the free disk space is unknown: {error}") from None

    def _after_barrier(self, fetch: _Fetch, error: RaftKVError | None) -> None:
        if error is not None:
            fetch.client.refuse(fetch.request_id, error)
        else:
            fetch.client.when_writable(self._continue, fetch)

    def _continue(self, fetch: _Fetch) -> None:
        if self._store.waits.is_cold:
            plan = self._machine.exports.plan_page(fetch.request.shard, fetch.since, fetch.cursor)
            self._serving.replica.prefetcher.add(plan, fetch.client, fetch.size_bytes, self._add_page, fetch)
        else:
            self._add_page(fetch, None)

    def _add_page(self, fetch: _Fetch, error: RaftKVError | None) -> None:
        client, request = fetch.client, fetch.request
        if client.closed:
            return
        try:
            if error is not None:
                raise error
            is_last = self._read_page(fetch)
        except RaftKVError as refusal:
            client.refuse(fetch.request_id, refusal)
            return
        if not isinstance(request, ShardPages):
            client.reply(fetch.request_id, fetch.pages[0])
        elif not is_last and max(fetch.size_bytes, PAGE_BYTES_MAX * len(fetch.pages)) < request.size_bytes:
            asyncio.get_running_loop().call_soon(self._continue, fetch)
        else:
            if request.throttle:
                self._throttle.fetched(request.shard, fetch.size_bytes, begins_pass=not request.cursor)
            client.reply(fetch.request_id, [fetch.pages, int(100 * self._serving.replica.client_pressure())])

    def _read_page(self, fetch: _Fetch) -> bool:
        """Append the next page to `fetch`, and return whether it ends the pass."""
        request, exports, engine = fetch.request, self._machine.exports, self._store.engine
        replica = self._serving.replica
        replica.check_readable()
        self._check_cluster_version(fetch.client, request)
        claim = (request.to_gid, request.config_num, request.attempt, request.list_id)
        if isinstance(request, ShardChanges) or fetch.since:
            (rows, cursor), final = exports.changed_rows(engine, request.shard, claim, fetch.since, fetch.cursor)
        else:
            (rows, cursor), final = exports.pull(engine, request.shard, claim, fetch.cursor), None
        clock_ms = 0 if final is None else exports.clock_ms(request.shard)
        fetch.pages.append([replica.applied_index, rows, cursor, final, clock_ms, True])
        for suffix, row in rows:
            fetch.size_bytes += len(suffix or b"") + len(row or b"")
        fetch.cursor = cursor or b""
        return cursor is None
