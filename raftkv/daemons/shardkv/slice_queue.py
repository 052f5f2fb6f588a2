"""Admits DELETE_SLICE commands to the log one after another, so that other clients are served between them.

A slice is a small command that takes milliseconds to apply. The log's own limits count bytes, so without this queue one
entry could hold hundreds of slices.
"""

from __future__ import annotations

import asyncio
from collections import deque
from typing import Any, Final, NamedTuple

from raftkv.daemons.client_connection import ClientConnection
from raftkv.daemons.shardkv.serving import Serving
from raftkv.machines.machine import Command
from raftkv.protocol.errors import Busy, RaftKVError
from raftkv.protocol.limits import SLICE_KEYS_MAX

WAITING_MAX: Final = 64
"""Further slices are refused as Busy, because their clients would time out and resend them."""
REST_S: Final = 0.002
"""The pause after a full slice, if other entries were logged since the previous one."""

_ROWS_MAX: Final = -1
"""The position of `rows_max` in the command."""


class _Request(NamedTuple):
    client: ClientConnection
    request_id: int
    raw: bytes
    command: Command


class SliceQueue:
    """The waiting slices of one replica. Those in the log examine at most SLICE_KEYS_MAX keys together."""

    def __init__(self, serving: Serving) -> None:
        self._serving = serving
        self._waiting: deque[_Request] = deque()
        self._keys_left = SLICE_KEYS_MAX
        self._last_index = 0

    def add(self, client: ClientConnection, request_id: int, raw: bytes, command: Command) -> None:
        if len(self._waiting) >= WAITING_MAX:
            raise Busy("too many deletions of prefixes are in progress")
        self._waiting.append(_Request(client, request_id, raw, command))
        self._admit(0)

    def _admit(self, freed_keys: int) -> None:
        self._keys_left += freed_keys
        while self._waiting and self._waiting[0].command[_ROWS_MAX] <= self._keys_left:
            request = self._waiting.popleft()
            if request.client.closed:
                continue
            try:
                replica = self._serving.require_leader()
            except RaftKVError as error:
                request.client.refuse(request.request_id, error)
            else:
                self._keys_left -= request.command[_ROWS_MAX]
                replica.submit(request.raw, request.command, self._answer, request)

    def _answer(self, request: _Request, result: Any) -> None:
        request.client.deliver(request.request_id, result)
        keys: int = request.command[_ROWS_MAX]
        index = self._serving.require_replica().applier.index
        rest_s = REST_S * keys / SLICE_KEYS_MAX if index > self._last_index + 1 else 0.0
        self._last_index = index
        asyncio.get_running_loop().call_later(rest_s, self._admit, keys)
