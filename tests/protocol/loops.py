"""Running network tests under both event loops, with nothing reported to the loop and nothing left."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

import pytest
import uvloop

from tests.virtual import run_virtual
from tests.waiting import HANG_S

both_loops = pytest.mark.parametrize("loop", ["asyncio", "uvloop"])


def run(loop: str, main: Callable[[], Coroutine[Any, Any, None]]) -> None:
    """Run `main()` on "asyncio", "uvloop" or "virtual"; fail if a callback raised or a task is left."""
    reported: list[dict[str, Any]] = []

    async def guarded() -> None:
        async with asyncio.timeout(HANG_S):
            await main()
        await asyncio.sleep(0)
        left = [task for task in asyncio.all_tasks() if task is not asyncio.current_task()]
        assert not left, left

    if loop == "virtual":
        run_virtual(guarded())
        return
    factory = uvloop.new_event_loop if loop == "uvloop" else asyncio.new_event_loop
    with asyncio.Runner(loop_factory=factory) as runner:
        runner.get_loop().set_exception_handler(lambda loop, context: reported.append(context))
        runner.run(guarded())
    assert not reported, reported


async def until(condition: Callable[[], object]) -> None:
    """Wait until the condition holds."""
    async with asyncio.timeout(HANG_S):
        while not condition():
            await asyncio.sleep(0.002)
