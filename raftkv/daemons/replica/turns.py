"""Lets connections take turns with reads of many keys, so that small requests are served between them.

One quorum round can release dozens of batches and pages, each a millisecond of work. A turn answers only
TURN_BYTES of them, as `long_work` measures it. A plain get never waits here.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Final, final

from raftkv.daemons.replica.timeline import Batch, Timeline
from raftkv.daemons.server.client_connection import ClientConnection
from raftkv.protocol.runtime.long_work import PROGRESS_BYTES, work_done

TURN_BYTES: Final = PROGRESS_BYTES // 5
"""About 200 small rows."""
GAP_ITERATIONS: Final = 8
"""A small request needs several iterations of the loop to be read, proposed and sent. Between two turns, these are
free of large work. They cost a few microseconds each."""
WAITING_MAX: Final = 64
"""A connection isn't read while more of its requests are waiting."""


@final
class _Read:
    def __init__(self, answer: Callable[[], None], batch: Batch | None) -> None:
        self.answer = answer
        self.batch = batch
        """The quorum round that has released it, for the slow log."""


@final
class Turns:
    """The waiting reads of one replica."""

    def __init__(self, timeline: Timeline) -> None:
        self._timeline = timeline
        self._loop = asyncio.get_running_loop()
        self._waiting: dict[ClientConnection, deque[_Read]] = {}
        """In the order of the connections' next turns."""
        self._spent_bytes = 0
        self._is_scheduled = False

    @property
    def is_empty(self) -> bool:
        return not self._waiting

    def add(self, client: ClientConnection, answer: Callable[[], None]) -> None:
        """Call `answer`, which does a read's work, in the client's turn. That may be at once."""
        read = _Read(answer, self._timeline.answering)
        if not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_soon(self._next_turn, 0)
        if not self._waiting and self._spent_bytes < TURN_BYTES:
            self._run(read)
            return
        queue = self._waiting.setdefault(client, deque())
        queue.append(read)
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
            read = queue.popleft()
            if len(queue) == WAITING_MAX:
                client.connection.release()
            if queue:
                self._waiting[client] = queue
            self._run(read)

    def _run(self, read: _Read) -> None:
        before, timeline = work_done(), self._timeline
        outer, timeline.answering = timeline.answering, read.batch
        read.answer()
        timeline.answering = outer
        self._spent_bytes += work_done() - before
