"""Checks whether this replica has caught up with its group, using one linearizable read per second.

A follower can't tell from the leader's messages: until the two logs are known to match, heartbeats carry only the part
of the commit index that the follower has acknowledged. A read through the leader (ReadIndex, thesis §6.4) succeeds only
if messages pass in both directions, a quorum confirms the leader, and this replica applies the leader's commit index
within an election timeout.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from raftkv.daemons.replica.replica import Replica

PERIOD_S = 1.0
RETRY_S = 0.05
TOLERANCE_S_MIN = 3.0
TOLERANCE_TIMEOUTS = 6
"""For how many election timeouts reads may fail before a replica that had caught up counts as behind."""


class LagProbe:
    """Probes one replica while `run` is running. `problem` returns the result."""

    def __init__(self, replica: Replica, election_timeout_ms: int) -> None:
        self._replica = replica
        self._tolerance_s = max(TOLERANCE_S_MIN, TOLERANCE_TIMEOUTS * election_timeout_ms / 1000)
        self._has_caught_up = False
        self._failing_since_s: float | None = None

    async def run(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            error: asyncio.Future[Any] = loop.create_future()
            self._replica.read(_deliver, error, follower_ok=True, background=True)
            if await error is None:
                self._has_caught_up, self._failing_since_s = True, None
                await asyncio.sleep(PERIOD_S)
            else:
                if self._failing_since_s is None:
                    self._failing_since_s = loop.time()
                await asyncio.sleep(RETRY_S)

    def problem(self, now_s: float) -> str | None:
        """Return why the group can't rely on this replica for its majority; None if it can."""
        replica = self._replica
        if not self._has_caught_up:
            return f"it has not caught up with the leader since it started; it is at entry {replica.applied_index}"
        if self._failing_since_s is not None and now_s - self._failing_since_s > self._tolerance_s:
            return (
                f"it has been behind the leader for {now_s - self._failing_since_s:.0f} s; "
                f"it is at entry {replica.applied_index}"
            )
        if replica.raft.role == "learner":
            return "it has caught up with the leader, but is not a voter yet"
        return None


def _deliver(future: asyncio.Future[Any], error: Any) -> None:
    if not future.done():  # cancelled when the daemon stops
        future.set_result(error)
