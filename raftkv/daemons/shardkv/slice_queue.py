"""Admits `DeleteSlice` commands to the log a few at a time, so that other clients are served between them.

A slice is a small command that takes up to milliseconds to apply. The log's limits count bytes, so without this queue
one entry could hold hundreds of slices. The queue also shortens a slice that would skip too many deleted rows.
"""

from __future__ import annotations

import asyncio
from collections import deque
from functools import partial
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from raftkv.daemons.server.client_connection import ClientConnection
from raftkv.daemons.shardkv.serving import Serving
from raftkv.machines.commands.keys import DeleteSlice
from raftkv.machines.shardkv.keys.keyspace import SKIPS_MAX
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.protocol.errors import Busy
from raftkv.protocol.limits import SLICE_KEYS_MAX
from raftkv.storage.store import Store

WAITING_MAX: Final = 64
"""Further slices are refused as Busy, because their clients would time out and resend them."""
REST_S_PER_PRESSURE: Final = 0.008
REST_S_MAX: Final = 0.05
"""With other clients, a full slice is followed by a pause of REST_S_PER_PRESSURE for each unit by which
`client_pressure` exceeds 1. Waiting for a single slice causes about that much."""
RESTS_S_MAX: Final = 0.5
"""The pauses of all waiting slices together. Beyond that, their clients could time out and resend them."""
WINDOW_MAX: Final = 3
WINDOW_STEP_S: Final = 0.01
LATENCIES_KEPT: Final = 32
"""The log holds one more full slice for each WINDOW_STEP_S that the fastest recent one took, to hide a slow network.
The minimum is used because load must not widen the window. Without other clients it is always WINDOW_MAX."""


class _Request(NamedTuple):
    client: ClientConnection
    request_id: int
    command: DeleteSlice


class SliceQueue:
    """The waiting slices of one replica. Small ones are admitted together, as far as they add up to a full one."""

    def __init__(self, machine: KvMachine, store: Store, serving: Serving) -> None:
        self._machine = machine
        self._store = store
        self._serving = serving
        self._loop = asyncio.get_running_loop()
        self._waiting: deque[_Request] = deque()
        self._admitted_keys = 0
        self._latencies_s: deque[float] = deque(maxlen=LATENCIES_KEPT)

    def add(self, client: ClientConnection, request_id: int, command: DeleteSlice) -> None:
        if len(self._waiting) >= WAITING_MAX:
            client.refuse(request_id, Busy("too many deletions of prefixes are in progress"))
            return
        self._waiting.append(_Request(client, request_id, command))
        self._admit(0)

    def _admit(self, finished_keys: int) -> None:
        self._admitted_keys -= finished_keys
        window = min(WINDOW_MAX, 1 + int(min(self._latencies_s, default=0.0) / WINDOW_STEP_S))
        if not self._serving.replica.has_clients():
            window = WINDOW_MAX
        while self._waiting and self._admitted_keys + self._waiting[0].command.rows_max <= window * SLICE_KEYS_MAX:
            request = self._waiting.popleft()
            if not request.client.closed:
                self._admitted_keys += request.command.rows_max
                answer = partial(self._answer, self._loop.time())
                self._serving.replica.submit(self._bounded(request.command).encode(), answer, request)

    def _bounded(self, command: DeleteSlice) -> DeleteSlice:
        """Lower the slice's `high` to what this engine can scan quickly. A retry may differ: only one is applied."""
        shard = self._machine.shards.serving.get(command.shard)
        if shard is None:
            return command
        skips_max = SKIPS_MAX * command.rows_max // SLICE_KEYS_MAX
        keyspace, engine = self._machine.keyspace, self._store.engine
        stop = keyspace.reach(engine, shard, command.prefix, command.low, command.high, skips_max).stop
        return replace(command, high=stop or command.high)

    def _answer(self, admitted_s: float, request: _Request, result: Any) -> None:
        request.client.deliver(request.request_id, result)
        self._latencies_s.append(self._loop.time() - admitted_s)
        keys = request.command.rows_max
        self._loop.call_later(self._rest_s() * keys / SLICE_KEYS_MAX, self._admit, keys)

    def _rest_s(self) -> float:
        replica = self._serving.replica
        if not replica.has_clients():
            return 0.0
        rest_s = REST_S_PER_PRESSURE * max(0.0, replica.client_pressure() - 1)
        return min(rest_s, REST_S_MAX, RESTS_S_MAX / max(1, len(self._waiting)))
