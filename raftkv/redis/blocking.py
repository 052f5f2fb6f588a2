"""Runs blocking commands: tries one, waits until one of its keys may have an element, and tries again.

Waiters are never logged. They form a FIFO queue for each key at their gateway, which long-polls the key's leader. A
wake-up is only a hint: each attempt is an ordinary command, so elections and migrations need no special handling.

A pop leaves a receipt (`machines/shardkv/keys/receipts.py`). If the client disconnects before the reply has been handed
to the kernel, the element is requeued at once. Otherwise the receipt is acknowledged when the client sends its next
command or disconnects, or after CONFIRM_S. If the server closes the connection first, the client may be unable to
record its job, so the element is requeued. A node that forwards the client must confirm the reply, too (`tunnel.py`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from typing import Any, Final

from raftkv.client.rpc.deadlines import CancelScope, set_task_deadline
from raftkv.daemons.tasks import Tasks
from raftkv.machines.collections.operations import ACKNOWLEDGE, NUMBER, OPERATIONS, REQUEUE, STREAM, Operation
from raftkv.protocol.errors import RaftKVError, TooLarge
from raftkv.protocol.limits import CONFIRM_S
from raftkv.redis.execution.command import Blocking, Command, Served
from raftkv.redis.execution.executor import Executor
from raftkv.redis.execution.jobs import FunctionJob, Job, OperationJob
from raftkv.redis.execution.local import set_result
from raftkv.redis.execution.plans import Plan
from raftkv.redis.session.state import Client, Session
from raftkv.redis.wire.errors import DISCONNECT, is_transient
from raftkv.redis.wire.replies import NO_ARRAY, WRONG_TYPE, Refusal

POLL_S: Final = 2.0
"""The length of a long poll. A leader that is cut off from its group delays a waiter for this long."""
PAUSE_S: Final = 0.05
SETTLE_ATTEMPTS: Final = 4
CLOSE_S: Final = 1.0
"""How long a daemon that shuts down waits for its receipts to be settled."""


@dataclass(slots=True, eq=False)
class Waiter:
    kind: int
    woken: asyncio.Future[bytes | None]
    """Its result is the key that may have an element, or None if the wait ends for another reason."""
    attempted: asyncio.Future[None] | None = None
    """Set by a poll that waits for the outcome of the attempt for which it has woken this waiter."""

    def end_attempt(self) -> None:
        if self.attempted is not None:
            set_result(self.attempted, None)


@dataclass(slots=True)
class WaitQueue:
    waiters: dict[Waiter, None] = field(default_factory=dict)
    changed_at: int = 0
    """When the poll last saw a change, on the `_clock` that orders attempts and changes."""


class BlockingCommands:
    """The blocked clients of one gateway. `boot` makes its receipts unique."""

    def __init__(self, executor: Executor, tasks: Tasks, boot: int, attempt_s: float) -> None:
        self._attempt_s = attempt_s
        self._executor = executor
        self._tasks = tasks
        self._loop = asyncio.get_running_loop()
        self._queues: dict[bytes, WaitQueue] = {}
        self._clock = count(1)
        self._receipts = count(boot << 64)
        self._unsettled = 0
        self._is_closed = False

    async def close(self) -> None:
        """Wait briefly for the receipts of the last pops. Those that remain are requeued, and their jobs run twice."""
        self._is_closed = True
        deadline_s = self._loop.time() + CLOSE_S
        while self._unsettled and self._loop.time() < deadline_s:  # noqa: ASYNC110 - once, at shutdown
            await asyncio.sleep(PAUSE_S)

    async def serve(self, session: Session, command: Command, blocking: Blocking, send: Callable[[Any], None]) -> None:
        """Execute a command, and call `send` with its reply, which must write it to the socket."""
        receipt = next(self._receipts).to_bytes(16)
        self._unsettled += 1
        try:
            result = await self._until_served(session, command, blocking, receipt)
            client = session.client
            is_delivered = session.unblocked_with is not DISCONNECT
            session.is_blocked, session.wake = False, None
            confirmed: asyncio.Future[bool] = self._loop.create_future()
            session.confirm_reply = partial(set_result, confirmed)
            send((result.reply if isinstance(result, Served) else result) if is_delivered else DISCONNECT)
            if isinstance(result, Served) and result.has_receipt:
                is_delivered = is_delivered and (client is None or await self._is_confirmed(session, client, confirmed))
                await self._settle(command, result.key, [ACKNOWLEDGE if is_delivered else REQUEUE, receipt])
        finally:
            self._unsettled -= 1

    async def _is_confirmed(self, session: Session, client: Client, confirmed: asyncio.Future[bool]) -> bool:
        """Wait until the reply that was just written counts as delivered. Return False if it never will."""
        sent_s = self._loop.time()
        if client.is_broken or not await client.is_passed_on():
            return False
        while client.unsent_bytes:
            await asyncio.sleep(PAUSE_S)
            sent_s = self._loop.time()
            if session.client is None and not client.has_sent_all:
                return False
        if not confirmed.done():
            await asyncio.wait([confirmed], timeout=sent_s + CONFIRM_S - self._loop.time())
        return not confirmed.done() or confirmed.result()

    async def _until_served(self, session: Session, command: Command, blocking: Blocking, receipt: bytes) -> Any:
        deadline_s = self._loop.time() + blocking.timeout_s
        waiter = Waiter(blocking.kind, self._loop.create_future())
        likely_key, has_waited = session.popped_key, False
        try:
            while session.unblocked_with is None:
                attempted_at = next(self._clock)
                result = await self._attempt(session, command, blocking, receipt, likely_key, has_waited)
                if isinstance(result, Served):
                    session.popped_key = None if has_waited else result.key
                    return result
                if isinstance(result, TooLarge) and blocking.smaller is not None:
                    result = blocking.smaller()
                if isinstance(result, Blocking):
                    blocking = result
                    continue
                if result is not None and not is_transient(result):
                    return result
                if self._loop.time() >= deadline_s:
                    return NO_ARRAY if result is None else result
                session.popped_key = None
                if result is not None:
                    waiter.end_attempt()
                    await asyncio.sleep(PAUSE_S)
                    continue
                has_waited = True
                likely_key = await self._wait(session, blocking, waiter, attempted_at, deadline_s)
                if self._loop.time() >= deadline_s and likely_key is None:
                    return NO_ARRAY
            return session.unblocked_with
        finally:
            waiter.end_attempt()
            for key in blocking.keys:
                if key in self._queues:
                    self._queues[key].waiters.pop(waiter, None)

    async def _attempt(
        self,
        session: Session,
        command: Command,
        blocking: Blocking,
        receipt: bytes,
        likely_key: bytes | None,
        has_waited: bool,
    ) -> Any:
        """Return what `blocking.run` does, or an error. An empty queue is only read, so idle clients log nothing."""
        keys, timeout, executor = blocking.keys, session.timeout, self._executor
        if session.client is not None:
            timeout.deadline_s = self._loop.time() + self._attempt_s
        done: asyncio.Future[Any] = self._loop.create_future()
        plan = None if blocking.plan is None else blocking.plan(receipt)
        if plan is not None and not OPERATIONS[plan.operation[NUMBER]].writes:
            executor.remote.start(executor.remote.query(keys[0], plan), timeout, set_result, done)
        elif plan is not None and likely_key == keys[0]:
            self._submit(OperationJob(keys[0], plan, timeout, set_result, done), command)
        else:
            plan = None
        if plan is not None:
            result = await done
            if has_waited and isinstance(result, Refusal) and str(result) == WRONG_TYPE:
                result = None
            if result is not None or len(keys) == 1:
                return result
            done = self._loop.create_future()
        run = partial(blocking.run, receipt, has_waited)
        job = FunctionJob(list(dict.fromkeys(command.keys)), command.spec.may_write, run, timeout, set_result, done)
        job.is_local = executor.local.leads_all(job.keys)
        self._submit(job, command)
        return await done

    def _submit(self, job: Job, command: Command) -> None:
        job.identity, job.lockable = command.identity, command.lockable
        self._executor.submit([job])

    async def _wait(
        self, session: Session, blocking: Blocking, waiter: Waiter, attempted_at: int, deadline_s: float
    ) -> bytes | None:
        """Wait until it is worth trying again, and return the key that may have an element."""
        waiter.end_attempt()
        waiter.woken, waiter.attempted = self._loop.create_future(), None
        wake = session.wake = partial(set_result, waiter.woken, None)
        for key in blocking.keys:
            if key not in self._queues:
                self._queues[key] = WaitQueue()
                self._tasks.start(self._poll(key), "redis-poll")
            self._queues[key].waiters[waiter] = None
            if self._queues[key].changed_at > attempted_at:
                wake()
        if session.unblocked_with is not None:
            return None
        timer = None if deadline_s == float("inf") else self._loop.call_at(deadline_s + 0.001, wake)
        self._unsettled -= 1
        try:
            return await waiter.woken
        finally:
            self._unsettled += 1
            if timer is not None:
                timer.cancel()

    async def _poll(self, key: bytes) -> None:
        """Wake as many of the key's waiters as it has elements, for as long as there are waiters."""
        set_task_deadline(None)
        queue, known = self._queues[key], 0
        while queue.waiters and not self._is_closed:
            try:
                version, kind, length = await self._executor.remote.collections.wait(key, known, POLL_S)
            except RaftKVError:
                await asyncio.sleep(PAUSE_S)
                continue
            if not version:
                continue
            known, queue.changed_at = version, next(self._clock)
            waiting = [waiter for waiter in queue.waiters if waiter.kind == kind and not waiter.woken.done()]
            attempts = []
            for waiter in waiting if kind == STREAM else waiting[:length]:
                waiter.woken.set_result(key)
                waiter.attempted = self._loop.create_future()
                attempts.append(waiter.attempted)
            if attempts and kind != STREAM:
                await asyncio.wait(attempts)
                known = 0  # a waiter may have left its element to the next one
        del self._queues[key]

    async def _settle(self, command: Command, key: bytes, operation: Operation) -> None:
        for _ in range(SETTLE_ATTEMPTS):
            done: asyncio.Future[Any] = self._loop.create_future()
            timeout = CancelScope(self._loop.time() + self._attempt_s)
            self._submit(OperationJob(key, Plan(operation), timeout, set_result, done), command)
            if not isinstance(await done, Exception):
                return
            await asyncio.sleep(PAUSE_S)
