"""Clients that run several tasks in one transaction or snapshot. Replies are delayed, so calls end in any order.

* On keys of its own, a user makes random calls, cancels some, and ends the transaction in every way while others are in
  flight. The results and the stored keys must be those of some order of the calls that returned (`check/calls.py`).
* All users add and delete orders, and maintain their total. Readers count them in nested and overlapping ranges.
* The rooms of `range_workload.py` are scanned, read and appended to concurrently, for the history's checker.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import AsyncExitStack, suppress
from functools import partial
from typing import Any, TypeVar

from raftkv.client.collections import Collections
from raftkv.client.recipes.kept_key import KeptKey
from raftkv.client.rpc.cluster import ReadAt
from raftkv.client.txn.core import TxnPhase
from raftkv.client.txn.transaction import Transaction
from raftkv.machines.collections.operations import LIST_PUSH
from raftkv.protocol.errors import Aborted, Conflict, RaftKVError
from raftkv.sim.check.calls import Call, State, can_order
from raftkv.sim.check.history import Status, Step
from raftkv.sim.scenario import draw
from raftkv.sim.workloads.range_workload import RangeUser, Reader
from raftkv.sim.workloads.transaction_calls import COLLECTION, KEYS, random_call
from raftkv.sim.workloads.txn_workload import Open, Quit

T = TypeVar("T")

ORDERS = b"tasks/order/"
ORDER_KEYS = 100
TOTAL = b"tasks/total"
PAUSE_S = (0.001, 0.15)
OVERTAKEN_S = 0.4
"""How late the first reply to a transaction may be, so that whole calls of other tasks overtake it."""
ROUNDS = 4
"""How many transactions use one set of a user's own keys."""


class _Attempt:
    """A transaction on a user's own keys, with its tasks and the calls that have returned."""

    def __init__(self, txn: Transaction) -> None:
        self.txn = txn
        self.tasks: list[asyncio.Task[Any]] = []
        self.calls: list[Call] = []
        self.clock = itertools.count()
        self.is_given_up = False
        """Whether the program itself has called `abort` or `commit`, and so expects no commit from the block's end."""


class TaskUser(RangeUser):
    """One user, whose transactions and snapshots follow each other."""

    async def act(self) -> None:
        actions: dict[Callable[[], Awaitable[Any]], float] = {
            self._use_own_keys: 12,
            lambda: self._run("order", self._change_orders): 15,
            self._audit_orders: 35,
            lambda: self._run("rooms", self._use_rooms): 13,
            self._share_snapshot: 10,
        }
        [action] = self._rng.choices(list(actions), list(actions.values()))
        await action()

    # ---- scheduling

    async def _pause(self) -> None:
        if self._rng.random() < 0.5:
            await asyncio.sleep(draw(self._rng, PAUSE_S) * self._rng.random())

    async def _later(self, call: Callable[[], Awaitable[T]]) -> T:
        await self._pause()
        return await call()

    def _delay_replies(self, txn: Transaction) -> None:
        read: ReadAt = txn._read_at
        lags_s = [self._rng.choice((0, OVERTAKEN_S))]

        async def delayed(*arguments: Any) -> Any:
            lag_s = lags_s.pop() if lags_s else 0
            reply = await read(*arguments)
            await (asyncio.sleep(lag_s) if lag_s else self._pause())
            return reply

        txn._read_at = delayed

    async def _together(self, *calls: Callable[[], Awaitable[Any]]) -> list[Any]:
        """Like `asyncio.gather`: if one call fails, the others run on, into the next attempt."""
        return await asyncio.gather(*map(self._later, calls))

    # ---- keys of its own

    async def _use_own_keys(self) -> None:
        prefix = b"tasks/%b/" % self._recorder.token()
        with suppress(RaftKVError):
            await Collections(self._kv).operate(prefix + b"%d" % self._rng.randrange(KEYS), [[LIST_PUSH, 0, b""]])
            before = await self._stored(prefix)
            for _ in range(ROUNDS):
                *_, last = attempts = await self._run_calls(prefix)
                if last.txn.phase is TxnPhase.UNKNOWN:
                    return
                after = await self._stored(prefix)
                committed = [call for each in attempts if each.txn.phase is TxnPhase.COMMITTED for call in each.calls]
                if not can_order(committed, before, after):
                    self._txns.violate(f"CallsAreAtomic: from {before} to {after} by {committed}")
                self._recorder.probes.hit(f"shared transaction {last.txn.phase.value}")
                before = after

    async def _stored(self, prefix: bytes) -> State:
        collections: list[bytes] = []
        strings = {key: found.value async for key, found in self._kv.scan(prefix, skipped=collections.append)}
        return strings | dict.fromkeys(collections, COLLECTION)

    async def _run_calls(self, prefix: bytes) -> list[_Attempt]:
        """Run a transaction, wait for all its tasks, and check that what it reported agrees with its phase."""
        rng, attempts = self._rng, list[_Attempt]()
        conflicts = rng.choice((0, 0, 1, 4))

        async def body(txn: Transaction) -> None:
            attempts.append(attempt := _Attempt(txn))
            if len(attempts) <= conflicts:
                await txn.get(contended := prefix[:-1] + b"-%d" % len(attempts))
                await self._kv.put(contended, b"")
                attempt.tasks.append(asyncio.create_task(self._later(lambda: txn.lock(contended))))
            await self._make_calls(attempt, prefix, held)

        error: Exception | None = None
        async with AsyncExitStack() as stack:
            held: KeptKey | None = None
            if rng.random() < 0.2:
                held = await stack.enter_async_context(self._kv.keep(prefix[:-1] + b"-guard", b"", ttl_s=1.0))
            try:
                if rng.random() < self._plan.retried:
                    await self._kv.run_transaction(body)
                else:
                    async with self._kv.transaction() as txn:
                        await body(txn)
            except (RaftKVError, Quit) as raised:
                error = raised
            if not attempts and error is not None:
                raise error
            phases = [each.txn.phase for each in attempts]
            for task in [task for each in attempts for task in each.tasks]:
                await asyncio.wait([task])
                with suppress(RaftKVError, asyncio.CancelledError):
                    task.result()
            self._check_ends(attempts, phases, error)
        return attempts

    def _check_ends(self, attempts: list[_Attempt], phases: list[TxnPhase], error: Exception | None) -> None:
        """`phases` are those from when the block ended with `error`. Since then all tasks have ended."""
        *earlier, last = phases
        now = [each.txn.phase for each in attempts]
        is_wrong = any(phase is not TxnPhase.ABORTED for phase in earlier) or now != phases
        is_wrong |= last in (TxnPhase.OPEN, TxnPhase.COMMITTING)
        is_wrong |= error is None and last is not TxnPhase.COMMITTED and not attempts[-1].is_given_up
        is_wrong |= isinstance(error, (Conflict, Aborted)) and last is not TxnPhase.ABORTED
        if is_wrong:
            self._txns.violate(f"OutcomeIsAsReported: {error!r} in the phases {phases}, later {now}")
        if any(each.txn.heartbeat is not None for each in attempts):
            self._txns.violate(f"OutcomeIsAsReported: a transaction renews its locks in the phases {now}")

    async def _make_calls(self, attempt: _Attempt, prefix: bytes, held: KeptKey | None) -> None:
        rng, txn = self._rng, attempt.txn
        self._delay_replies(txn)

        async def call() -> None:
            for _ in range(rng.randint(1, 2)):
                await self._pause()
                name, run, model = random_call(rng, prefix)
                began = next(attempt.clock)
                result = await run(txn)
                attempt.calls.append(Call(name, model, result, began, next(attempt.clock)))

        async def guard() -> None:
            if held is not None:
                txn.guard(held)

        async def end() -> None:
            attempt.is_given_up = True
            await (txn.commit() if rng.random() < 0.7 else txn.abort())

        async def cancel() -> None:
            rng.choice(attempt.tasks[:-1]).cancel()

        work: list[Coroutine[Any, Any, None]] = [call() for _ in range(rng.randint(2, 5))]
        work += [self._later(extra) for extra, share in ((guard, 1), (end, 0.3), (cancel, 0.3)) if rng.random() < share]
        attempt.tasks += map(asyncio.create_task, work)
        ending = rng.random()
        if ending < 0.5:
            await asyncio.wait(attempt.tasks)
        elif ending < 0.7:
            with suppress(asyncio.CancelledError):  # by `cancel`
                await asyncio.gather(*attempt.tasks)
        else:
            await asyncio.sleep(draw(rng, PAUSE_S))
        if rng.random() < 0.1:
            raise Quit

    # ---- orders

    def _order(self) -> bytes:
        return ORDERS + b"%02d" % self._rng.randrange(ORDER_KEYS)

    async def _add_order(self, txn: Transaction) -> None:
        if await txn.incr(self._order()) == 1:
            await txn.incr(TOTAL)

    async def _change_orders(self, txn: Transaction, opened: Open) -> None:
        async def delete() -> None:
            await txn.incr(TOTAL, -await txn.delete_prefix(ORDERS, end=self._order()))

        add = partial(self._add_order, txn)
        adds, deletes = self._rng.choice(((1, 0), (2, 0), (1, 2)))
        await self._together(*[add] * adds, *[delete] * deletes)

    async def _count_orders(self, reader: Reader, adds: bool) -> tuple[int, int]:
        """Return the number of orders, by one range or by three, and the total. `adds` commits one meanwhile."""
        low, high = sorted([self._order(), self._order()])

        async def total() -> int:
            if adds:
                with suppress(RaftKVError):
                    await self._kv.run_transaction(self._add_order)
            await reader.count(ORDERS, start=low, end=high)
            found = await reader.get(TOTAL)
            return 0 if found is None else int(found.value)

        async def scan(start: bytes | None, end: bytes | None) -> int:
            return len([key async for key, _ in reader.scan(ORDERS, start=start, end=end)])

        if self._rng.random() < 0.7:
            counted, read = await self._together(lambda: reader.count(ORDERS), total)
            return counted, read
        below, above, both, read = await self._together(
            lambda: scan(None, high), lambda: reader.count(ORDERS, start=low), lambda: scan(low, high), total
        )
        return below + above - both, read

    def _check_orders(self, counted: int, total: int) -> None:
        self._recorder.probes.hit("orders counted by several tasks")
        if counted != total:
            self._txns.violate(f"OrdersMatchTheirTotal: counted {counted} orders, and read the total {total}")

    async def _audit_orders(self) -> None:
        results: list[tuple[int, int]] = []
        writes, adds = self._rng.random() < 0.2, [self._rng.random() < 0.5]

        async def body(txn: Transaction, opened: Open) -> None:
            self._delay_replies(txn)
            results.append(await self._count_orders(txn, adds.pop() if adds else False))
            if writes:
                await txn.put(b"tasks/audited", b"")

        if await self._run("orders", body):
            self._check_orders(*results[-1])

    # ---- rooms and snapshots

    async def _read_rooms(self, reader: Reader, opened: Open) -> None:
        reads = Open(opened.client, opened.kind, opened.call_ns)  # the tasks may outlive this attempt

        async def read() -> None:
            key = self._rng.choice([self._list_key(), self._txns.lists[0]])
            self._note(reads, key, await reader.get(key))

        await self._together(read, *[lambda: self._scan_room(reader, reads)] * self._rng.randint(2, 3))
        opened.steps += reads.steps

    async def _use_rooms(self, txn: Transaction, opened: Open) -> None:
        steps: list[Step] = []

        async def append() -> None:
            await txn.append(key := self._list_key(), token := self._recorder.token())
            steps.append(Step.append(key, token))

        self._delay_replies(txn)
        await self._read_rooms(txn, opened)
        await self._together(*[append] * self._rng.choice((0, 0, 3)))
        opened.steps += steps

    async def _share_snapshot(self) -> None:
        """Every read that returns must be right, also if another task closes the snapshot meanwhile."""
        opened = self._txns.begin(self._name, "shared snapshot")

        async def orders() -> None:
            self._check_orders(*await self._count_orders(snap, adds=True))

        async def lists() -> None:
            found = await snap.get_many(keys := list(self._txns.lists))
            for key in keys:
                self._note(opened, key, found.get(key))

        with suppress(RaftKVError):
            async with self._kv.snapshot() as snap:
                calls: list[Callable[[], Awaitable[None]]] = [orders, lists, lambda: self._read_rooms(snap, opened)]
                calls += [snap.close] * self._rng.choice((0, 0, 1, 2))
                for result in await asyncio.gather(*map(self._later, calls), return_exceptions=True):
                    if isinstance(result, BaseException) and not isinstance(result, RaftKVError):
                        raise result
        self._end(opened, Status.OK if opened.steps else Status.FAIL)
