"""Structured concurrency helpers: run coroutines concurrently, and never leave one running."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Coroutine, Generator, Iterable
from itertools import islice
from typing import Any, Generic, TypeVar

T = TypeVar("T")

SENDING_ITERATIONS = 3
"""A request is written in the third iteration: its task starts one task per group, whose frame is then flushed."""


async def gather_ordered(coroutines: Iterable[Coroutine[Any, Any, T]], at_once: int) -> list[T]:
    """Run coroutines, at most `at_once` at a time; return their results in order.

    If `coroutines` is a generator, each coroutine is made only when its turn comes.

    When one fails, or the caller is cancelled, the others are cancelled, in order, and awaited: none of them runs on.
    (asyncio.gather leaves the others running; TaskGroup cancels in the order of memory addresses.)
    """
    results: dict[int, T] = {}
    waiting = enumerate(coroutines)
    first = list(islice(waiting, at_once))
    if not first:
        return []
    loop = asyncio.get_running_loop()
    ended, running = loop.create_future(), len(first)

    async def work(position: int, coroutine: Coroutine[Any, Any, T]) -> None:
        results[position] = await coroutine
        for position, coroutine in waiting:
            results[position] = await coroutine

    def on_done(task: asyncio.Task[None]) -> None:
        nonlocal running
        running -= 1
        if not ended.done() and (not running or (not task.cancelled() and task.exception() is not None)):
            ended.set_result(None)

    tasks = [loop.create_task(work(*job)) for job in first]
    for task in tasks:
        task.add_done_callback(on_done)
    try:
        await ended  # cheaper than asyncio.wait, which short scans would notice
        for task in tasks:
            if task.done():
                task.result()  # raises the failure
    except BaseException:
        for task in tasks:
            task.cancel()
        while any(not task.done() for task in tasks):
            await asyncio.wait(tasks)
        for task in tasks:
            if not task.cancelled():
                task.exception()  # or asyncio reports that nobody has looked at it
        for _, coroutine in first:
            coroutine.close()  # those of cancelled tasks may never have begun
        if isinstance(coroutines, Generator):
            coroutines.close()
        else:
            for coroutine in coroutines:
                coroutine.close()
        tasks.clear()  # a failure knows this frame: with the tasks it would be kept until the next full collection
        task = None  # type: ignore[assignment]
        raise
    return [results[position] for position in range(len(results))]


class ReadAhead(Generic[T]):
    """Iterates over `items`, and fetches the next one while the caller computes. It must be closed."""

    def __init__(self, items: AsyncIterator[T]) -> None:
        self._items = items
        self._next: asyncio.Future[T | None] | None = None

    async def next(self) -> T | None:
        """Return the next item, or None at the end. The requests for the following one have been sent by then."""
        item = await (self._next or anext(self._items, None))
        if item is not None:
            self._next = asyncio.ensure_future(anext(self._items, None))
            for _ in range(SENDING_ITERATIONS):
                await asyncio.sleep(0)
        return item

    async def settle(self) -> None:
        """Wait until no request is in flight. One would time out if the caller then blocked the loop for long."""
        if self._next is not None and not self._next.done():
            await asyncio.wait([self._next])

    async def aclose(self) -> None:
        if self._next is not None:
            self._next.cancel()
            await asyncio.gather(self._next, return_exceptions=True)
