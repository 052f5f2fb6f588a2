"""DBSIZE. The groups count the keys, which takes time in proportion to their number.

Clients give up after a few seconds. So a large count that takes longer continues in the background, and DBSIZE returns
the previous result meanwhile, if that is recent. A small database never gets an old result, not even during an election.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field

from raftkv.client.ranges.scan import Tally
from raftkv.client.rpc.deadlines import set_task_deadline
from raftkv.daemons.redis.execution.scanning import Scanner, Scope
from raftkv.daemons.redis.wire.replies import Refusal
from raftkv.daemons.tasks import Tasks
from raftkv.protocol.errors import RaftKVError

WAIT_S = 3.0
EXACT_KEYS_MAX = 100_000
"""DBSIZE always waits for the count of a database that has at most this many keys."""
PREVIOUS_S_MAX = 60.0
"""A result stands in for a count that begins within this time of its end."""


@dataclass(slots=True)
class _Count:
    tally: Tally = field(default_factory=lambda: Tally(None))
    ended: asyncio.Event = field(default_factory=asyncio.Event)
    error: Refusal | RaftKVError | None = None
    previous: int = 0
    """The result of a recent count; 0 if there is none."""


class KeyCounts:
    """Runs at most one count per database in the background."""

    def __init__(self, scanner: Scanner, tasks: Tasks) -> None:
        self._scanner = scanner
        self._tasks = tasks
        self._overdue: dict[Scope, _Count] = {}
        self._previous: dict[Scope, tuple[int, float]] = {}
        """The latest result for each database, and when its count ended."""

    async def count(self, scope: Scope) -> int:
        """Return the number of keys. Raise Refusal or a RaftKVError."""
        count = self._overdue.get(scope) or await self._start(scope)
        if not count.ended.is_set() and count.previous > EXACT_KEYS_MAX:
            return max(count.previous, count.tally.total)
        await count.ended.wait()
        if count.error is not None:
            raise count.error
        return count.tally.total

    async def _start(self, scope: Scope) -> _Count:
        """Start a count, and return it when it has ended. If it is large and overdue, return the background count."""
        previous, ended_s = self._previous.get(scope, (0, 0.0))
        own = _Count(previous=previous if asyncio.get_running_loop().time() - ended_s <= PREVIOUS_S_MAX else 0)
        task = self._tasks.start(self._run(scope, own), "redis-dbsize")
        try:
            while True:
                await asyncio.wait([task], timeout=WAIT_S)
                if task.done():
                    return own
                if own.tally.total > EXACT_KEYS_MAX:
                    return self._overdue.setdefault(scope, own)
        finally:
            if self._overdue.get(scope) is not own:
                task.cancel()

    async def _run(self, scope: Scope, count: _Count) -> None:
        set_task_deadline(None)  # it may outlast its client
        try:
            self._previous[scope] = await self._scanner.count(scope, count.tally), asyncio.get_running_loop().time()
        except (Refusal, RaftKVError) as error:
            count.error = error
        if self._overdue.get(scope) is count:
            del self._overdue[scope]
        count.ended.set()
