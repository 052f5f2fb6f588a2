"""The simulator's Redis users and their checker (`raftkv.sim.queues`), at real gateways.

The daemons log the key of a requeue, but not the element. So each requeue exempts the elements that were then in its
queue from the checks of order, and a queue may have only as many duplicates as requeues.

BlockedClientsAreServed: a client that blocks without a timeout gets an element after a push, or is disconnected.
"""

import asyncio
import math
import re
import time
from collections import defaultdict
from datetime import datetime
from functools import partial

from raftkv.sim.queues.users import Records, User
from raftkv.sim.scenario import QueuePlan
from tests.chaos.everything.gateway import Connection
from tests.chaos.everything.stage import RETRY_S

MIX = QueuePlan().mix | {"pop": 0, "push": 16, "blocking_pop": 32, "script": 2}
"""No plain pops: each with an unknown outcome would excuse a lost element. Queues are often empty, so pops block."""
USERS = 4
THINK_S = 0.25
FULL_PACE_MINUTES = 30
"""A longer run is slowed down to as many operations: the checker is quadratic, and the final read is one EXEC."""
TIMEOUT_S = 5.0
FINAL_TIMEOUT_S = 60.0
BLOCKED_S = 2.0
PUSH_AGAIN_S = 30.0
"""A delayed BLMOVE of an earlier connection may take the element that was pushed for a blocked client."""
PUSHES_MAX = 4
LOG_DELAY_S = 1.0
"""A leader may deliver a requeued element before it logs the requeue."""
REQUEUED = re.compile(r"^(\S+) .*requeued (\d+) elements of key '(.+)', because", re.MULTILINE)


class RealUser(User):
    def __init__(self, stage, records, timeout_s, *, has_helper=True):
        super().__init__(stage, records, stage.rng, timeout_s)
        self._stage = stage
        self._helper = RealUser(stage, records, timeout_s, has_helper=False) if has_helper else None

    async def act(self):
        (name,) = self._rng.choices(list(MIX), list(MIX.values()))
        if await self.connect():
            await getattr(self, name)()

    async def connect(self):
        if not self.connection.is_open or self._rng.random() < 0.05:
            self.connection.close()
            daemon = self._rng.choice(self._stage.cluster.data_daemons)
            self.connection = await Connection.open(daemon, **self._stage.login)
        return self.connection.is_open

    async def _run(self, operation, *arguments, **options):
        hit = self._stage.probes.hit
        is_done = await super()._run(operation, *arguments, **options)
        hit("Redis operations" if is_done else "Redis operations failed or abandoned")
        if operation.sources:
            hit("elements popped", sum(element is not None for _, element in operation.pops))
        return is_done


class Queues:
    def __init__(self, stage, minutes):
        self.records = Records()
        self._stage = stage
        self._think_s = THINK_S * max(1, minutes / FULL_PACE_MINUTES)

    def clients(self):
        stage = self._stage
        consumer, producer, *users = (RealUser(stage, self.records, TIMEOUT_S) for _ in range(2 + USERS))
        waking = stage.repeat(partial(self._wake, consumer, producer), 4 * self._think_s)
        return [waking, *(stage.repeat(user.act, self._think_s) for user in users)]

    async def _wake(self, consumer, producer):
        """Block on queues that the other users leave alone, and then push to one of them."""
        stage = self._stage
        if not await consumer.connect():
            return
        sleeping, pushes = asyncio.create_task(consumer.sleep()), 0
        await asyncio.wait([sleeping], timeout=stage.rng.uniform(0, BLOCKED_S))
        operation, connection = self.records.sleepers.pop()
        while not sleeping.done():
            if pushes == PUSHES_MAX:
                stage.violate(f"BlockedClientsAreServed: {operation} still waits after {pushes} pushes")
                connection.close()
                return
            is_pushed = await producer.connect() and await producer.push(stage.rng.choice(operation.sources), 1)
            pushes += is_pushed
            await asyncio.wait([sleeping], timeout=PUSH_AGAIN_S if is_pushed else RETRY_S)
        await sleeping
        if pushes and operation.pops:
            stage.probes.hit("blocked clients woken" if pushes == 1 else "blocked clients woken by a later push")

    async def check(self, kv):
        stage = self._stage
        user = RealUser(stage, self.records, FINAL_TIMEOUT_S)
        while not (await user.connect() and await user.audit() and await user.read_all()):
            await asyncio.sleep(RETRY_S)
        logs = [daemon.log() for daemon in stage.cluster.daemons + stage.cluster.others]
        requeues = requeues_in(logs, time.time() - stage.now)
        stage.probes.hit("requeues", sum(map(len, requeues.values())))
        if problem := await asyncio.to_thread(queue_problem, self.records.queues, requeues):
            stage.violate(problem)
        for key, counter in self.records.counters.items():
            if problem := counter.problem():
                stage.violate(f"IncrementsApplyOnce: {problem}: key {key}")


def requeues_in(logs, epoch_s):
    """Return the time of each logged requeue, by key. `epoch_s` is the wall-clock time of the history's time 0."""
    requeues = defaultdict(list)
    for log in logs:
        for timestamp, count, key in REQUEUED.findall(log):
            requeues[key.encode()] += [datetime.fromisoformat(timestamp).timestamp() - epoch_s] * int(count)
    return requeues


def queue_problem(history, requeues):
    """Attribute the requeues to elements, and describe the history's first violation; None if there is none."""
    delivered_s, duplicates = {}, defaultdict(list)
    for operation in history.operations:
        for key, element in operation.pops:
            if element is not None and element in delivered_s:
                duplicates[key].append(element[:20])
            delivered_s[element] = max(delivered_s.get(element, 0), operation.returned_s)
    for key, elements in duplicates.items():
        if len(elements) > len(requeues[key]):
            return f"NoDuplicateElement: {key} delivered {elements} again, after {len(requeues[key])} requeues"
    for operation in history.operations:
        for key, element in operation.pushes:
            until_s = delivered_s.get(element, math.inf) + LOG_DELAY_S
            if times_s := [time_s for time_s in requeues[key] if operation.called_s < time_s < until_s]:
                history.requeues[element] = times_s
    return history.problem()
