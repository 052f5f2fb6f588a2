"""DBSIZE. The groups count the keys, which takes time in proportion to their number.

Clients give up after a few seconds. So a large count that takes longer continues in the background, and DBSIZE returns
the previous result meanwhile, if that is recent. A database that stays small never gets an old result.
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
"""How long a result may stand in for an overdue count."""


@dataclass(slots=True)
class _Count:
    tally: Tally = field(default_factory=lambda: Tally(None))
    error: Refusal | RaftKVError | None = None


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
        if scope in self._overdue and (estimate := self._estimate(scope)):
            return estimate
        own = _Count()
        task = self._tasks.start(self._run(scope, own), "redis-dbsize")
        try:
            while not task.done():
                await asyncio.wait([task], timeout=WAIT_S)
                if not task.done() and own.tally.total > EXACT_KEYS_MAX:
                    self._overdue.setdefault(scope, own)
                    if estimate := self._estimate(scope):
                        return estimate
        finally:
            if self._overdue.get(scope) is not own:
                task.cancel()
        if own.error is not None:
            raise own.error
        return own.tally.total

    def _estimate(self, scope: Scope) -> int:
        """Return what stands in for the overdue count; 0 unless the previous result is large and recent."""
        previous, ended_s = self._previous.get(scope, (0, 0.0))
        if previous <= EXACT_KEYS_MAX or asyncio.get_running_loop().time() - ended_s > PREVIOUS_S_MAX:
            return 0
        return max(previous, self._overdue[scope].tally.total)

    async def _run(self, scope: Scope, count: _Count) -> None:
        set_task_deadline(None)  # it may outlast its client
        try:
            self._previous[scope] = await self._scanner.count(scope, count.tally), asyncio.get_running_loop().time()
        except (Refusal, RaftKVError) as error:
            count.error = error
        if self._overdue.get(scope) is count:
            del self._overdue[scope]
