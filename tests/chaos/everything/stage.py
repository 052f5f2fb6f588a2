"""What the workloads of all features share."""

import asyncio
import time
from collections import Counter
from contextlib import suppress
from types import SimpleNamespace

from raftkv.client.kv import RaftKV
from raftkv.protocol.errors import Aborted, Busy, Conflict, Locked, OutcomeUnknown, Unavailable, Unconfirmed
from raftkv.sim.probes import Probes

TRANSIENT = (Unavailable, OutcomeUnknown, Unconfirmed, Busy, Locked, Conflict, Aborted)
"""The errors that faults and contention explain. Any other fails the run."""
RETRY_S = 0.3
REPORTED_MAX = 5
"""Violations of one invariant."""


class Stage:
    """Also stands in for the simulator's `Cluster`, with the attributes that its workloads and checkers use."""

    def __init__(self, cluster, recorder, rng, report):
        self.cluster = cluster
        self.rng = rng
        self.login = {}
        self.stopping = False
        self.probes = Probes()
        self.world = SimpleNamespace(scheduler=self, rng=lambda _: rng)
        self.workload = self
        self.recorder = SimpleNamespace(now_ns=recorder.now_ns, token=recorder.token, completed=0, unknown=0)
        self._report = report
        self._violations = Counter()

    def shardkvs(self):
        """No replica can be inspected."""
        return ()

    @property
    def now(self):
        return time.monotonic()

    def violate(self, text):
        invariant = text.partition(":")[0]
        self._violations[invariant] += 1
        if self._violations[invariant] <= REPORTED_MAX:
            self._report(text[:3000])

    def connect(self, timeout_s=6.0, **options):
        """Return a client of the workloads' user, unless `options` name another."""
        return RaftKV(self.cluster.controller_addresses, timeout_s=timeout_s, **(self.login | options))

    async def repeat(self, act, think_s):
        while not self.stopping:
            with suppress(*TRANSIENT):
                await act()
            until_s = self.now + think_s * self.rng.uniform(0, 2)
            while not self.stopping and self.now < until_s:
                await asyncio.sleep(min(1.0, until_s - self.now))


async def until_done(attempt, *arguments):
    while True:
        with suppress(*TRANSIENT):
            return await attempt(*arguments)
        await asyncio.sleep(RETRY_S)
