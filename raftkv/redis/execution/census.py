"""Counts the keys of each database for INFO, in the background.

An exact counter would force each SET to read its key first. Instead, the keys are scanned on demand, and the longer a
scan takes, the less often it runs. INFO reports the age of its counts.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from dataclasses import dataclass

from raftkv.client.rpc.deadlines import set_task_deadline
from raftkv.daemons.tasks import Tasks
from raftkv.protocol.errors import RaftKVError
from raftkv.redis.execution.databases import split
from raftkv.redis.execution.scanning import Scanner

WAIT_S = 0.25
"""How long the INFO that begins a count waits for it."""
REST = 4
"""A count that nobody waits for rests so many times as long as each page took. And the next count begins no sooner than
after so many times the whole duration."""


@dataclass(slots=True)
class Tally:
    """How many keys a database has, how many of them expire, and the sum of their remaining times."""

    keys: int = 0
    expiring: int = 0
    left_s: float = 0.0

    def __str__(self) -> str:
        return f"keys={self.keys},expires={self.expiring},avg_ttl={int(1000 * self.left_s / max(1, self.expiring))}"


class Census:
    """Has the result of the latest count in `tallies`, by database."""

    def __init__(self, scanner: Scanner, tasks: Tasks) -> None:
        self._scanner = scanner
        self._tasks = tasks
        self._loop = asyncio.get_running_loop()
        self._due_s = float("-inf")
        self._counted_s: float | None = None
        self.tallies: dict[int, Tally] = {}

    @property
    def age_s(self) -> int:
        """How long ago the count of `tallies` began; -1 if none has ended yet."""
        return -1 if self._counted_s is None else int(self._loop.time() - self._counted_s)

    async def freshen(self) -> None:
        """Begin a count if one is due, and wait a moment for it."""
        if self._loop.time() >= self._due_s:
            self._due_s = float("inf")
            await asyncio.wait([self._tasks.start(self._count(), "redis-census")], timeout=WAIT_S)

    async def _count(self) -> None:
        set_task_deadline(None)
        clock = self._loop.time
        began_s = asked_s = clock()
        tallies: defaultdict[int, Tally] = defaultdict(Tally)
        try:
            async for page in self._scanner.pages(await self._scanner.shards()):
                for key, value in page:
                    database, _ = split(key)
                    tally = tallies[database]
                    tally.keys += 1
                    tally.expiring += value.ttl_s is not None
                    tally.left_s += value.ttl_s or 0.0
                if clock() > began_s + WAIT_S:
                    await asyncio.sleep(REST * min(WAIT_S, clock() - asked_s))
                asked_s = clock()
        except RaftKVError:
            pass  # the old numbers stay, and their age shows it
        else:
            self.tallies, self._counted_s = tallies, began_s
        self._due_s = clock() + REST * (clock() - began_s)
