"""A light load from the chaos workloads, in a thread, with figures for each step of a drill."""

from __future__ import annotations

import asyncio
import random
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from raftkv.client.kv import RaftKV
from raftkv.sim.check.history import Status
from raftkv.sim.scenario import TxnPlan
from raftkv.sim.workloads.txn_workload import TxnRecorder, TxnUser
from raftkv.sim.workloads.workload import read_all_transactions
from tests.chaos.run import LIST_ELEMENTS, Report, transaction_lines, verdict_lines
from tests.chaos.workload import APPEND_MIX, REGISTER_MIX, Ballast, Recorder, Slot, User, visit_all
from tests.waiting import wait_until

PLAN = TxnPlan(users=1, elements=LIST_ELEMENTS, locked=0.0, retried=1.0, abandoned=0.0)
"""Conflicts are retried, so any transaction that doesn't commit is a failure."""
SLOTS = 12
THINK_S = 0.1
TRANSACTION_THINK_S = 0.3


class Load:
    """`connect(reads)` returns a new client. Each of two clients has a user of keys and a user of transactions."""

    def __init__(self, connect: Callable[[str], RaftKV]) -> None:
        self._connect = connect
        self._report = Report(seed=1)
        self._recorder = Recorder()
        self._transactions = TxnRecorder(self._recorder, PLAN, self._report.problems.append)
        self._ballast = Ballast(random.Random(1))
        self._stop = asyncio.Event()
        """Users only poll it, so another thread may set it."""
        self._rounds: dict[str, int] = {}
        self._failed_planned: list[str] = []

    @contextmanager
    def running(self) -> Iterator[None]:
        """Run the load during the block. Then read everything, and check the history."""
        asyncio.run(self._fill())
        with ThreadPoolExecutor(1) as pool:
            self._work = pool.submit(asyncio.run, self._run())
            try:
                yield
            finally:
                self._stop.set()
            self._work.result()
        problems = self._report.problems
        problems += asyncio.run(self._read_all())
        print(*verdict_lines(self._recorder, self._report, print), sep="\n")
        print(*transaction_lines(self._recorder, self._transactions), sep="\n")
        assert problems + self._failed_planned == []

    @contextmanager
    def step(self, name: str, *, is_planned: bool) -> Iterator[None]:
        """Print the step's figures. No request may fail in a planned step."""
        start_s, first, errors = time.monotonic(), len(self._recorder.waits), self._errors()
        yield
        took_s = time.monotonic() - start_s
        self._finish_requests()
        waits, errors = self._recorder.waits[first:], self._errors() - errors
        committed = sum(wait.is_for_transaction for wait in waits)
        print(
            f"{name:<28}{took_s:6.1f} s {len(waits) - committed:5} requests {committed:4} transactions, "
            f"longest {max(wait.seconds for wait in waits):5.2f} s, failed: {dict(errors) or 0}"
        )
        if is_planned and errors:
            self._failed_planned.append(f"requests failed during {name!r}: {dict(errors)}")

    def _finish_requests(self) -> None:
        """Wait for the requests in flight, so that they count for this step, and for one more of each user."""
        before = dict(self._rounds)
        wait_until(lambda: self._work.done() or all(self._rounds[name] > count + 1 for name, count in before.items()))
        assert not self._work.done(), self._work.result()

    def _errors(self) -> Counter[str]:
        errors = Counter(dict(self._recorder.errors))
        for (_, status), count in dict(self._transactions.outcomes).items():
            if status is not Status.OK:
                errors[f"transaction {status}"] += count
        return errors

    async def _fill(self) -> None:
        async with self._connect("leader") as kv:
            await self._ballast.load(kv)

    async def _run(self) -> None:
        slots = [Slot(f"k{at}", REGISTER_MIX) if at % 3 else Slot(f"a{at}", APPEND_MIX) for at in range(SLOTS)]
        async with asyncio.TaskGroup() as group:
            for reads in ("leader", "follower"):
                group.create_task(self._run_client(reads, slots))

    async def _run_client(self, reads: str, slots: list[Slot]) -> None:
        rng = random.Random(reads)
        async with self._connect(reads) as kv, asyncio.TaskGroup() as group:
            user = User(f"{reads}-keys", kv, self._recorder, rng)

            async def use_key() -> None:
                slot = rng.choice(slots)
                await user.act(slot.key, rng.choices(list(slot.mix), list(slot.mix.values()))[0])

            transact = TxnUser(f"{reads}-transactions", kv, self._transactions, rng).act
            group.create_task(self._repeat(f"{reads}-keys", use_key, THINK_S))
            group.create_task(self._repeat(f"{reads}-transactions", transact, TRANSACTION_THINK_S))

    async def _repeat(self, name: str, act, think_s: float) -> None:
        self._rounds[name] = 0
        while not self._stop.is_set():
            await act()
            self._rounds[name] += 1
            await asyncio.sleep(think_s)

    async def _read_all(self) -> list[str]:
        async with self._connect("leader") as kv:
            unserved = await visit_all(kv, self._recorder)
            unserved += await read_all_transactions(kv, self._transactions, "final")
            return [f"not served: {what}" for what in unserved] + await self._ballast.lost(kv)
