"""Virtual time and operation counts, so that no verdict depends on the speed of the machine.

run_virtual              the simulator's event loop, clock and network; the default choice
run_with_virtual_clock   asyncio's loop and real sockets, for code that needs the kernel's TCP
count_calls              the cost of a computation, in place of its CPU time
peak_bytes               the memory that a computation allocates

Tests that need threads, processes or uvloop run in real time. They wait for conditions, raise the timeouts of the code
under test to NEVER_S, and fail after HANG_S.
"""

from __future__ import annotations

import asyncio
import contextlib
import cProfile
import itertools
import selectors
import time
import tracemalloc
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, TypeVar
from unittest.mock import patch

import pytest

from tests.sim.support import SmallWorld
from tests.waiting import HANG_S

T = TypeVar("T")

NEVER_S = 3600.0
"""A timeout that must not expire. It exceeds HANG_S, so a test fails if the code under test waits for it."""
VIRTUAL_S_MAX = 600.0
"""Virtual time after which a test counts as hung."""
ROUND_TRIP_S = 0.001
"""The round-trip time of the network of `run_virtual`."""


def now() -> float:
    """Return the time of the running loop, in seconds."""
    return asyncio.get_running_loop().time()


def about(seconds: float) -> object:
    """Compares equal to a virtual duration of `seconds`, give or take ten round trips."""
    return pytest.approx(seconds, abs=10 * ROUND_TRIP_S)


def run_virtual(main: Coroutine[Any, Any, T]) -> T:
    """Like `asyncio.run`, in a simulated process on the host 127.0.0.1. Threads and real sockets don't work there.

    An exception in a callback fails the test, and so does one in a task or future that nobody awaits.
    """
    world = SmallWorld()
    process = world.process("127.0.0.1")
    loop = process.launch(lambda: asyncio.sleep(0))
    world.run(ROUND_TRIP_S)  # lets that task end, so that `main` doesn't see it
    listen, ports = loop.interface.listen, itertools.count(40_000)

    def listen_on_any_port(factory: Callable[[], Any], host: str, port: int) -> Any:
        return listen(factory, host, port or next(ports))

    def finish(coroutine: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        task = loop.create_task(coroutine)
        task.add_done_callback(lambda _: world.scheduler.stop())
        world.run(VIRTUAL_S_MAX)
        assert task.done(), f"not finished after {VIRTUAL_S_MAX:g} s of virtual time: {task}; errors: {world.errors}"
        return task

    # The simulator's `create_task` keeps finished tasks, which would hide leaks and unretrieved exceptions.
    with (
        patch.object(loop, "create_task", partial(asyncio.Task, loop=loop)),
        patch.object(loop.interface, "listen", listen_on_any_port),
        contextlib.ExitStack() as stack,
    ):
        stack.callback(process.dispose)
        task = finish(main)
        finish(_cancel_other_tasks())
    result: T = task.result()
    if world.errors:
        raise AssertionError(f"reported to the event loop: {world.errors}") from world.errors[0]
    return result


async def _cancel_other_tasks() -> None:
    others = asyncio.all_tasks() - {asyncio.current_task()}
    for task in others:
        task.cancel()
    if others:
        await asyncio.wait(others)


class _SkippingSelector(selectors.DefaultSelector):
    """Advances `now_s` instead of waiting for a timer."""

    def __init__(self) -> None:
        super().__init__()
        self.now_s = 0.0
        self._hung_at_s = time.monotonic() + HANG_S

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        if time.monotonic() > self._hung_at_s:
            self._hung_at_s += HANG_S  # the runner still has to cancel the tasks
            raise AssertionError(f"not finished after {HANG_S:g} s")
        if timeout is None:
            return super().select(HANG_S)
        events = super().select(0)
        if not events:
            self.now_s += timeout
        return events


class VirtualClockLoop(asyncio.SelectorEventLoop):
    """asyncio's loop with a clock that starts at 0, and jumps to the next timer whenever no socket is ready.

    The jump may overtake data that the kernel is still delivering, so don't put a timeout on a wait that must succeed.
    """

    def __init__(self) -> None:
        self._skipping = _SkippingSelector()
        super().__init__(self._skipping)

    def time(self) -> float:
        return self._skipping.now_s


def run_with_virtual_clock(main: Coroutine[Any, Any, T]) -> T:
    """Like `asyncio.run`, on a `VirtualClockLoop`."""
    with asyncio.Runner(loop_factory=VirtualClockLoop) as runner:
        return runner.run(main)


def count_calls(action: Callable[[], T]) -> tuple[T, int]:
    """Return the result of `action()`, and how many calls of Python and built-in functions it made."""
    profile = cProfile.Profile()
    result = profile.runcall(action)
    return result, sum(entry.callcount for entry in profile.getstats())


def peak_bytes(action: Callable[[], object]) -> int:
    """Return the most memory that `action()` had allocated at any one time."""
    tracemalloc.start()
    try:
        action()
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
