"""gather_ordered: results in order, a bound, and nothing left running."""

from __future__ import annotations

import asyncio
import gc
import weakref
from collections.abc import Coroutine, Iterator
from typing import Any

import pytest

from raftkv.client.tasks import ReadAhead, gather_ordered
from tests.virtual import run_virtual


def test_results_in_order_and_never_too_many_at_once() -> None:
    running = 0
    most = 0

    async def job(n: int) -> int:
        nonlocal running, most
        running += 1
        most = max(most, running)
        await asyncio.sleep(0.001 * (5 - n % 5))
        running -= 1
        return n

    async def run() -> None:
        assert await gather_ordered([job(n) for n in range(20)], 4) == list(range(20))
        assert await gather_ordered([job(0) for _ in range(0)], 4) == []

    run_virtual(run())
    assert most == 4


def test_a_generators_jobs_begin_when_there_is_room() -> None:
    made = 0

    async def job(n: int) -> int:
        await asyncio.sleep(0)
        if n == 10:
            raise ValueError("job 10")
        return n

    def jobs() -> Iterator[Coroutine[Any, Any, int]]:
        nonlocal made
        for n in range(100_000):
            made += 1
            yield job(n)

    async def run() -> None:
        with pytest.raises(ValueError, match="job 10"):
            await gather_ordered(jobs(), 4)

    run_virtual(run())
    assert made < 100


def test_a_failure_is_freed_without_a_collection() -> None:
    class Failure(Exception):
        pass

    async def job(n: int) -> None:
        await asyncio.sleep(0)
        if n == 2:
            raise Failure

    async def run() -> weakref.ref[Failure]:
        try:
            await gather_ordered([job(n) for n in range(4)], 2)
        except Failure as failure:
            return weakref.ref(failure)
        raise AssertionError

    async def check() -> None:
        gc.disable()
        try:
            assert (await run())() is None
        finally:
            gc.enable()

    run_virtual(check())


@pytest.mark.parametrize("how", ["a failure", "a cancellation"])
def test_nothing_is_left(how: str) -> None:
    ended: list[int] = []

    async def job(n: int) -> None:
        try:
            if n == 1 and how == "a failure":
                raise ValueError("job 1")
            await asyncio.sleep(60)
        finally:
            ended.append(n)

    async def run() -> None:
        gathering = asyncio.ensure_future(gather_ordered([job(n) for n in range(9)], 3))
        await asyncio.sleep(0.01)
        if how == "a cancellation":
            gathering.cancel()
        with pytest.raises((ValueError, asyncio.CancelledError)):
            await gathering
        assert len(asyncio.all_tasks()) == 1

    run_virtual(run())
    assert sorted(ended)[:3] == [0, 1, 2]


def test_read_ahead_fetches_one_item_early_and_fails_in_order() -> None:
    fetched = []

    async def items():
        for number in (1, 2):
            fetched.append(number)
            yield number
        raise OSError

    async def run() -> None:
        ahead = ReadAhead(items())
        assert (await ahead.next(), fetched) == (1, [1, 2])
        assert await ahead.next() == 2
        await ahead.settle()
        with pytest.raises(OSError):
            await ahead.next()
        await ahead.aclose()

    run_virtual(run())


def test_closing_read_ahead_cancels_its_request() -> None:
    async def items():
        yield 1
        await asyncio.Event().wait()

    async def run() -> None:
        ahead = ReadAhead(items())
        await ahead.next()
        await ahead.aclose()
        assert asyncio.all_tasks() == {asyncio.current_task()}

    run_virtual(run())
