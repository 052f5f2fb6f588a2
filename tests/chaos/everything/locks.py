"""Contenders for one named lock. Each guarded write appends to a key, whose value gives the commit order.

The versions of different keys would not: a shard may apply decisions on disjoint keys in any order.

FencesRise            tokens are unique, and exceed those of the acquisitions that had returned before the call
NoStaleWriteCommits   a guarded write never commits after the lock was deleted, or after a later holder's write
WriteIsStored         an acknowledged guarded write is stored at the end, exactly once
"""

import asyncio
import time
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import pairwise

from raftkv.protocol.errors import Conflict, LockLost
from raftkv.sim.workloads.counter_workload import Observation

LOCK = b"g/{l}"
RESOURCES = (b"g/{l}/", b"g/{m}/", b"g/{n}/")
"""Keys in the lock's shard, and in others."""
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
    """The writes that were refused, or whose commit began after their lock was deleted."""

    def problems(self, stored):
        """`stored` has the final value by key: a word `FENCE:ID` for each write."""
        latest = Observation(0, 0, 0)  # of the lower tokens, the one that was requested last
        for lower, higher in pairwise(sorted(self.fences)):
            latest = max(latest, lower, key=lambda each: each.called_ns)
            if lower.value == higher.value or higher.returned_ns < latest.called_ns:
                yield f"FencesRise: token {higher}, although there were {lower} and {latest}"
        copies = Counter(write for value in stored.values() for write in value.split())
        for write in self.acknowledged:
            if copies[write] != 1:
                yield f"WriteIsStored: the guarded write {write} is stored {copies[write]} times"
        for write in self.forbidden & copies.keys():
            yield f"NoStaleWriteCommits: {write} was written without the lock"
        for key, value in stored.items():
            for earlier, later in pairwise(int(write.partition(b":")[0]) for write in value.split()):
                if later < earlier:
                    yield f"NoStaleWriteCommits: the holder of token {later} wrote to {key} after that of {earlier}"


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
        write = b"%d:%s" % (held.fence, stage.recorder.token())
        try:
            async with kv.transaction() as txn:
                txn.guard(held)
                await asyncio.sleep(stage.rng.uniform(0, HOLD_S))
                # An earlier read would conflict with the next holder's write, and so hide a broken guard.
                await txn.append(stage.rng.choice(RESOURCES), write + b" ")
                if stage.rng.random() < DELETED_SHARE:
                    await kv.delete(LOCK)
                    history.forbidden.add(write)
        except (Conflict, LockLost):
            stage.probes.hit("stale writes refused" if write in history.forbidden else "other guarded writes refused")
            history.forbidden.add(write)
        else:
            history.acknowledged.add(write)
            stage.probes.hit("guarded writes")

    async def check(self, kv):
        stored = {key: found.value for key in RESOURCES if (found := await kv.get(key)) is not None}
        for problem in self._history.problems(stored):
            self._stage.violate(problem)
