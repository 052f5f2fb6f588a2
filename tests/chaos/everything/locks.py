"""Contenders for one named lock. Each guarded write creates a key, so a shard's versions give the commit order.

FencesRise            tokens are unique, and exceed those of the acquisitions that had returned before the call
NoStaleWriteCommits   a guarded write never commits after the lock was deleted, or after a later holder's write
WriteIsStored         an acknowledged guarded write is stored at the end
"""

import asyncio
import time
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import pairwise

from raftkv.protocol.errors import Conflict, LockLost
from raftkv.sim.counter_workload import Observation

LOCK = b"g/{l}"
RESOURCES = (b"g/{l}/", b"g/{m}/", b"g/{n}/")
"""Prefixes in the lock's shard, and in others."""
CONTENDERS = 3
THINK_S = 0.5
TTL_S = (1.0, 4.0)
WAIT_S = 5.0
HOLD_S = 0.6
DELETED_SHARE = 0.2


@dataclass
class LockHistory:
    fences: list[Observation] = field(default_factory=list)
    acknowledged: set[bytes] = field(default_factory=set)
    forbidden: set[bytes] = field(default_factory=set)
    """The keys of writes that were refused, or whose commit began after their lock was deleted."""

    def problems(self, stored):
        """`stored` has the final `Value` by key."""
        latest = Observation(0, 0, 0)  # of the lower tokens, the one that was requested last
        for lower, higher in pairwise(sorted(self.fences)):
            latest = max(latest, lower, key=lambda each: each.called_ns)
            if lower.value == higher.value or higher.returned_ns < latest.called_ns:
                yield f"FencesRise: token {higher}, although there were {lower} and {latest}"
        for key in self.acknowledged - stored.keys():
            yield f"WriteIsStored: the guarded write of {key} is missing"
        for key in self.forbidden & stored.keys():
            yield f"NoStaleWriteCommits: {key} was written without the lock"
        for prefix in RESOURCES:
            writes = sorted((each.version, int(each.value)) for key, each in stored.items() if key.startswith(prefix))
            for (_, earlier), (_, later) in pairwise(writes):
                if later < earlier:
                    yield f"NoStaleWriteCommits: the holder of token {later} wrote to {prefix} after that of {earlier}"


class Locks:
    def __init__(self, stage):
        self._stage = stage
        self._history = LockHistory()

    def clients(self):
        return [self._contender() for _ in range(CONTENDERS)]

    async def _contender(self):
        async with self._stage.connect() as kv:
            await self._stage.repeat(partial(self._hold, kv), THINK_S)

    async def _hold(self, kv):
        called_ns = time.monotonic_ns()
        with suppress(LockLost):
            async with kv.lock(LOCK, ttl_s=self._stage.rng.uniform(*TTL_S), wait_s=WAIT_S) as held:
                self._history.fences.append(Observation(held.fence, called_ns, time.monotonic_ns()))
                self._stage.probes.hit("acquisitions")
                await self._write(kv, held)

    async def _write(self, kv, held):
        stage, history = self._stage, self._history
        key = stage.rng.choice(RESOURCES) + stage.recorder.token()
        try:
            async with kv.transaction() as txn:
                txn.guard(held)
                await txn.put(key, b"%d" % held.fence)
                await asyncio.sleep(stage.rng.uniform(0, HOLD_S))
                if stage.rng.random() < DELETED_SHARE:
                    await kv.delete(LOCK)
                    history.forbidden.add(key)
        except (Conflict, LockLost):
            stage.probes.hit("stale writes refused" if key in history.forbidden else "other guarded writes refused")
            history.forbidden.add(key)
        else:
            history.acknowledged.add(key)
            stage.probes.hit("guarded writes")

    async def check(self, kv):
        stored = {key: found for prefix in RESOURCES async for key, found in kv.scan(prefix)}
        for problem in self._history.problems(stored):
            self._stage.violate(problem)
