"""DBSIZE answers in time at any size, and returns an old count only for a large database."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from raftkv.client.ranges.scan import Tally
from raftkv.daemons.redis.execution.key_counts import EXACT_KEYS_MAX, PREVIOUS_S_MAX, WAIT_S, KeyCounts
from raftkv.daemons.redis.execution.scanning import EVERYTHING, Scope
from raftkv.daemons.tasks import Tasks
from raftkv.protocol.errors import Unavailable
from tests.virtual import now, run_virtual

LARGE = 100 * EXACT_KEYS_MAX


class Database:
    """A scanner that counts `keys` in ten steps, which together take `duration_s`."""

    def __init__(self) -> None:
        self.keys, self.duration_s, self.running = 0, 0.0, 0
        self.error: Exception | None = None
        self.counts = KeyCounts(self, Tasks(lambda name, error: pytest.fail(repr(error))))  # type: ignore[arg-type]

    async def count(self, scope: Scope, tally: Tally) -> int:
        keys, step_s = self.keys, self.duration_s / 10
        self.running += 1
        try:
            for _ in range(10):
                await asyncio.sleep(step_s)
                await tally.add(keys // 10)
        finally:
            self.running -= 1
        if self.error is not None:
            raise self.error
        return tally.total

    async def dbsize(self, keys: int, duration_s: float, scope: Scope = EVERYTHING) -> tuple[int, int]:
        """Return the reply, and how many seconds it took."""
        self.keys, self.duration_s, began_s = keys, duration_s, now()
        return await self.counts.count(scope), round(now() - began_s)


def with_database(script: Callable[[Database], Awaitable[None]]) -> Any:
    async def run() -> None:
        await script(Database())

    return lambda: run_virtual(run())


@with_database
async def test_a_count_that_ends_in_time_is_current(database: Database) -> None:
    assert await database.dbsize(LARGE, 2) == (LARGE, 2)
    assert await database.dbsize(2 * LARGE, 2) == (2 * LARGE, 2)


@with_database
async def test_a_small_database_waits_for_a_slow_count(database: Database) -> None:
    await database.dbsize(LARGE, 1)
    assert await database.dbsize(EXACT_KEYS_MAX, 60) == (EXACT_KEYS_MAX, 60)


@with_database
async def test_a_slow_count_without_a_large_predecessor_is_awaited(database: Database) -> None:
    await database.dbsize(10, 0)
    await database.dbsize(LARGE, 0, Scope(b"other"))
    assert await database.dbsize(LARGE, 60) == (LARGE, 60)


@with_database
async def test_a_slow_count_continues_in_the_background(database: Database) -> None:
    await database.dbsize(LARGE, 20)
    assert await asyncio.gather(*(database.dbsize(LARGE + 10, 20) for _ in range(5))) == [(LARGE, WAIT_S)] * 5
    assert await database.dbsize(LARGE + 10, 20) == (LARGE, 0)
    await asyncio.sleep(1)
    assert database.running == 1
    await asyncio.sleep(20)
    assert database.running == 0
    assert await database.dbsize(LARGE + 20, 20) == (LARGE + 10, WAIT_S)


@with_database
async def test_an_old_count_is_never_returned(database: Database) -> None:
    await database.dbsize(2 * LARGE, 1)
    await asyncio.sleep(PREVIOUS_S_MAX + 1)
    assert await database.dbsize(LARGE, 20) == (LARGE, 20)


@with_database
async def test_a_count_that_began_earlier_is_not_joined(database: Database) -> None:
    await database.dbsize(LARGE, 1)
    assert await database.dbsize(LARGE, 300) == (LARGE, 30)  # after its first step
    await asyncio.sleep(PREVIOUS_S_MAX)
    assert await database.dbsize(0, 1) == (0, 1)


@with_database
async def test_a_failed_count_is_reported_and_not_remembered(database: Database) -> None:
    database.error = Unavailable("group 1 has no leader")
    with pytest.raises(Unavailable, match="no leader"):
        await database.dbsize(LARGE, 20)
    database.error = None
    assert await database.dbsize(LARGE + 10, 20) == (LARGE + 10, 20)
