"""The loop of a user whose actions may fail during faults."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Final

from raftkv.protocol.errors import (
    Aborted,
    Busy,
    Conflict,
    Locked,
    OutcomeUnknown,
    Unavailable,
    WrongPeer,
)
from raftkv.sim.scenario import Range, draw

if TYPE_CHECKING:
    from raftkv.sim.cluster import Cluster

OPERATOR_TIMEOUT_S: Final = 20.0


async def repeat(cluster: Cluster, act: Callable[[], Awaitable[None]], rng: random.Random, think_s: Range) -> None:
    """Call `act` with random pauses, until the workload stops."""
    mean_s = draw(rng, think_s)
    while not cluster.workload.stopping:
        try:
            await act()
            cluster.recorder.completed += 1
        except (Unavailable, OutcomeUnknown, Busy, Locked, Conflict, Aborted, WrongPeer):
            pass
        await asyncio.sleep(rng.expovariate(1 / mean_s))
