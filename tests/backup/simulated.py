"""Runs restores against a simulated cluster, and interferes with them."""

from collections.abc import Awaitable, Callable
from typing import Any

from raftkv.backup.throttle import Throttle
from raftkv.client.kv import RaftKV
from tests.acceptance.kv_rig import Rig

Scenario = Callable[[RaftKV], Awaitable[None]]


class Meddling(Throttle):
    """Calls `action` before the third transaction."""

    def __init__(self, action: Callable[[], Awaitable[Any]]) -> None:
        super().__init__()
        self._action, self._steps = action, 0

    async def wait(self, size_bytes: int) -> None:
        self._steps += 1
        if self._steps == 3:
            await self._action()


def simulate(scenario: Scenario) -> None:
    with Rig(1, 0, groups=2) as rig:
        clerk = rig.clerk()
        task = clerk.spawn(scenario(clerk.kv))
        rig.finish_all([task], 60)
        assert task.error is None


async def interrupt() -> None:
    raise InterruptedError
