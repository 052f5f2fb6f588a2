"""The queues of requests that wait for a lock."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from raftkv.daemons.monitoring.inspection.traces import Trace
from raftkv.daemons.shardkv.transactions import lock_waits
from raftkv.daemons.shardkv.transactions.lock_waits import LockWaits
from tests.virtual import VirtualClockLoop


def early_loop() -> asyncio.AbstractEventLoop:
    """Return a loop whose timers fire up to 5 ms early."""
    loop: Any = VirtualClockLoop()
    loop._clock_resolution = 0.005
    return loop  # type: ignore[no-any-return]


def test_every_request_times_out_even_if_its_timer_fires_early(monkeypatch: pytest.MonkeyPatch) -> None:
    """A timer may fire slightly early by the loop's clock, because uvloop's clock counts whole milliseconds."""
    monkeypatch.setattr(lock_waits, "LOCK_WAIT_S_MAX", 0.05)
    refused: list[int] = []
    retried: list[int] = []

    async def run() -> None:
        machine: Any = SimpleNamespace(participants=SimpleNamespace(unlocks=0))
        waits = LockWaits(machine, lambda: None)
        for number in range(200):
            waits.wait(
                number % 3,
                Trace(0, float),
                waits.deadline_s(),
                lambda: True,
                lambda number=number: retried.append(number),  # type: ignore[misc]
                lambda number=number: refused.append(number),  # type: ignore[misc]
            )
            await asyncio.sleep(0.0013)
        await asyncio.sleep(0.2)
        assert len(waits) == 0
        machine.participants.unlocks += 1
        waits.applied()

    with asyncio.Runner(loop_factory=early_loop) as runner:
        runner.run(run())
    assert sorted(refused) == list(range(200))
    assert not retried
