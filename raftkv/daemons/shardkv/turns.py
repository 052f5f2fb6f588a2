"""Lets connections take turns with reads of many keys, so that small requests are served between them.

One quorum round can release dozens of batches and pages, each a millisecond of work. A turn answers only
TURN_BYTES of them, as `long_work` measures it. Reads of one key never wait here.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Any, Final, final

from raftkv.daemons.client_connection import ClientConnection
from raftkv.protocol.runtime.long_work import PROGRESS_BYTES, work_done

TURN_BYTES: Final = PROGRESS_BYTES // 5
"""About 200 small rows."""
GAP_ITERATIONS: Final = 8
"""A small request needs several iterations of the loop to be read, proposed and sent. Between two turns, these are
free of large work. They cost a few microseconds each."""
WAITING_MAX: Final = 64
"""A connection isn't read while more of its requests are waiting."""


@final
class Turns:
    """The waiting reads of one replica. `answer(token)` does a read's work."""

    def __init__(self, answer: Callable[[Any], None]) -> None:
        self._answer = answer
        self._loop = asyncio.get_running_loop()
        self._waiting: dict[ClientConnection, deque[Any]] = {}
        """In the order of the connections' next turns."""
        self._spent_bytes = 0
        self._is_scheduled = False

    def add(self, client: ClientConnection, token: Any) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_soon(self._next_turn, 0)
        if not self._waiting and self._spent_bytes < TURN_BYTES:
            self._run(token)
            return
        queue = self._waiting.setdefault(client, deque())
        queue.append(token)
        if len(queue) == WAITING_MAX + 1:
            client.connection.hold()

    def _next_turn(self, idle_iterations: int) -> None:
        if self._waiting and idle_iterations < GAP_ITERATIONS:
            self._loop.call_soon(self._next_turn, idle_iterations + 1)
            return
        self._spent_bytes = 0
        self._is_scheduled = bool(self._waiting)
        if self._is_scheduled:
            self._loop.call_soon(self._next_turn, 0)
        while self._waiting and self._spent_bytes < TURN_BYTES:
            client = next(iter(self._waiting))
            queue = self._waiting.pop(client)
            if client.closed:
                continue
            token = queue.popleft()
            if len(queue) == WAITING_MAX:
                client.connection.release()
            if queue:
                self._waiting[client] = queue
            self._run(token)

    def _run(self, token: Any) -> None:
        before = work_done()
        self._answer(token)
        self._spent_bytes += work_done() - before
