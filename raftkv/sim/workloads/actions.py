"""The loop of a user whose actions may fail during faults, and may need the latest cluster version."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from raftkv.protocol.error_texts import REQUIRES_CLUSTER_VERSION
from raftkv.protocol.errors import (
    Aborted,
    BadRequest,
    Busy,
    Conflict,
    Locked,
    OutcomeUnknown,
    RaftKVError,
    Unavailable,
    WrongPeer,
)
from raftkv.protocol.levels import PRESENT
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
        except BadRequest as error:
            if REQUIRES_CLUSTER_VERSION not in str(error):
                raise
            await upgrade(cluster, rng)
        await asyncio.sleep(rng.expovariate(1 / mean_s))


async def upgrade(cluster: Cluster, rng: random.Random) -> None:
    """Raise the cluster version, which starts at 0 if a controller was late for the bootstrap."""
    with suppress(RaftKVError):
        async with cluster.operator(OPERATOR_TIMEOUT_S, rng) as controllers:
            await controllers.raise_level(PRESENT.highest)
