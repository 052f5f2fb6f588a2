"""Runs the users of the scenario `queues`, and ends the run.

After the faults, the late queues get elements, and each client that is still blocked must be served within SERVED_S
(BlockedClientsAreServed). Once no receipt remains, one transaction reads the final state, and the history is checked.
"""

from __future__ import annotations

import asyncio
import math
import random
from collections import defaultdict
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from raftkv.backup.at_rest import SavedCollection
from raftkv.backup.contents import Contents
from raftkv.client.kv import RaftKV
from raftkv.sim.check.history import Status
from raftkv.sim.queues.checker import Backup, Operation, StreamRead
from raftkv.sim.queues.storage import Storage
from raftkv.sim.queues.users import ACCOUNTS, COUNTERS, LATE_FAMILIES, QUEUES, STREAM, Records, User
from raftkv.sim.scenario import draw
from raftkv.sim.workloads.counter_workload import Observation

if TYPE_CHECKING:
    from raftkv.sim.cluster import Cluster

SERVED_S: Final = 6.0
"""A gateway may first have to notice that its long poll uses a dead connection."""
FINAL_TIMEOUT_S: Final = 10.0
PAUSE_S: Final = 0.1


class QueueWorkload:
    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._plan = cluster.scenario.queues
        self._records = Records()
        self._storage = Storage(cluster, self._records.queues.requeues)
        self._active: dict[int, int] = {}
        """By client process: how many of its users haven't stopped."""
        self._step: str | None = "not begun"
        """What the final client is doing; None while it does nothing."""
        self._is_checked = False
        cluster.workload.more_users.append(self._run_users)
        cluster.world.after_command.append(self._storage.after_command)

    async def _run_users(self, number: int, kv: RaftKV) -> None:
        process, plan = self._cluster.workload.processes[number], self._plan
        self._active[number] = plan.users
        rngs = [self._cluster.world.rng(f"{process.host}.{process.incarnation}.{n}") for n in range(plan.users + 1)]
        sleeping = asyncio.get_running_loop().create_task(self._sleep(rngs.pop()))
        await asyncio.gather(*(self._work(number, rng) for rng in rngs))
        while not self._is_checked:  # noqa: ASYNC110 - another process sets it
            await asyncio.sleep(1.0)
        sleeping.cancel()

    async def _work(self, number: int, rng: random.Random) -> None:
        user = User(self._cluster, self._records, rng, draw(rng, self._plan.timeout_s))
        think_s = draw(rng, self._plan.think_s)
        while not self._cluster.workload.stopping:
            await user.act()
            await asyncio.sleep(rng.expovariate(1 / think_s))
        self._active[number] -= 1

    async def _sleep(self, rng: random.Random) -> None:
        user = User(self._cluster, self._records, rng, FINAL_TIMEOUT_S)
        while self._records.queues.calm_s == math.inf:
            if await user.connect():
                await user.sleep()
            await asyncio.sleep(rng.random())

    def unconfirmed_hosts(self) -> list[str]:
        """Return the hosts whose clients have popped an element, and haven't confirmed that yet."""
        return list(self._records.unconfirmed.values())

    def backed_up(self, contents: Contents, began_ns: int, ended_ns: int) -> None:
        record_backup(self._cluster, self._records, contents, began_ns, ended_ns)

    def trouble(self) -> str | None:
        """Say what is still wrong after the faults; None if nothing is. Call this whenever the cluster has settled."""
        history = self._records.queues
        if any(self._active.values()):
            return "users still wait for their last operations"
        if history.calm_s == math.inf:
            history.calm_s = self._cluster.world.scheduler.now
            self._start("waking the blocked clients", self._wake_sleepers)
        if self._step is None and not self._is_checked:
            if (left := self._storage.receipt_left()) is not None:
                return left
            self._start("the final read", partial(self._check, self._storage.receipt_changes))
        return self._storage.page_left() if self._step is None else f"{self._step} hasn't ended"

    def _start(self, step: str, work: Callable[[User], Awaitable[None]]) -> None:
        async def main() -> None:
            await work(User(self._cluster, self._records, rng, FINAL_TIMEOUT_S))
            self._step = None

        self._step, rng = step, self._cluster.world.rng(f"{step} at {self._cluster.world.scheduler.now}")
        self._cluster.stranger(main)

    async def _wake_sleepers(self, user: User) -> None:
        """Push an element for each waiter that a gateway may still have, and one for a pop of this user."""
        for key in (key for family in LATE_FAMILIES for key in family):
            waiters = sum(key in each.sources and each.status is Status.UNKNOWN for each, _ in self._records.sleepers)
            await _until_done(user, partial(user.push, key, waiters + 1))
        deadline_s = self._cluster.world.scheduler.now + SERVED_S
        while (blocked := self._blocked()) is not None:
            if self._cluster.world.scheduler.now > deadline_s:
                self._cluster.violate(f"BlockedClientsAreServed: {blocked} still waits {SERVED_S:g} s after a push")
            await asyncio.sleep(PAUSE_S)
        await user.blocking_pop(LATE_FAMILIES)

    def _blocked(self) -> Operation | None:
        sleepers = self._records.sleepers
        return next((each for each, link in sleepers if each.status is Status.UNKNOWN and link.is_intact), None)

    async def _check(self, receipt_changes: int, user: User) -> None:
        """A delayed command may still apply during the final read. The next call of `trouble` then starts another."""
        await _until_done(user, user.audit)
        replies = self._records.replies
        if not await user.read_all() or self._records.replies != replies + 1:
            return
        if self._storage.receipt_changes == receipt_changes:
            self._is_checked = True
            problems = [self._records.queues.problem()]
            for key, counter in self._records.counters.items():
                problems.append((found := counter.problem()) and f"IncrementsApplyOnce: {found}: key {key.decode()}")
            for problem in filter(None, problems):
                self._cluster.violate(problem)


def record_backup(cluster: Cluster, records: Records, contents: Contents, began_ns: int, ended_ns: int) -> None:
    """Record a backup as an atomic read of all collections."""
    operation = Operation("the backup", began_ns / 1e9, ended_ns / 1e9, Status.OK)
    history, strings = records.queues, {}
    elements: dict[bytes, list[Any]] = defaultdict(list)
    for _, saved in contents.pairs():
        if isinstance(saved, SavedCollection):
            elements[saved.key] = [element for chunk in saved.chunks() for element in chunk]
            cluster.probes.hit("backup of a collection" + " with pages" * any(saved.pages()))
        else:
            strings[saved.key] = saved.value
    if contents.requeued():
        cluster.probes.hit("backup requeues an element")
    numbers = {key: int([strings.get(key, 0), *elements[key]][-1]) for key in ACCOUNTS + COUNTERS}
    if sum(numbers[key] for key in ACCOUNTS):
        cluster.violate(f"BankKeepsItsMoney: {operation} has {numbers}")
    for key, counter in records.counters.items():
        counter.reads.append(Observation(numbers[key], began_ns, ended_ns))
    entries = [fields[1] for _, fields in elements[STREAM] if fields is not None]
    history.stream_reads.append(StreamRead(operation, 0, entries))
    queues = {key: elements[key][:: 2 if key in history.sorted_keys else 1] for key in QUEUES}
    history.backups.append(Backup(operation, queues, frozenset(strings)))


async def _until_done(user: User, work: Callable[[], Awaitable[bool]]) -> None:
    while not (await user.connect() and await work()):  # noqa: ASYNC110 - a retry
        await asyncio.sleep(PAUSE_S)
