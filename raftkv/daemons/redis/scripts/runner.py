"""Makes transactions of jobs: reads for the worker that runs them, and commits what they have written.

Nobody hears of a run before it is certain that all it has read was there at one instant. That holds for a run that
only reads, fails or is ended, too: it may have done so only because it saw half of another transaction.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import Any, Final

from raftkv.client.kv import RaftKV
from raftkv.client.patience import JointPatience, with_patience
from raftkv.client.transactions import Transaction
from raftkv.daemons.redis import remote
from raftkv.daemons.redis.parser import Request
from raftkv.daemons.redis.replies import NO_ARRAY, Refusal, waited_enough
from raftkv.daemons.redis.scripts.lanes import Lane, Lanes, Order
from raftkv.daemons.redis.scripts.messages import Ask, Batch, Began, Claim, Done, Failed, Logged, Read
from raftkv.daemons.redis.scripts.pool import Pool, Worker
from raftkv.daemons.redis.view import Found, State, state_of
from raftkv.daemons.tasks import Tasks
from raftkv.protocol.errors import Aborted, Busy, Conflict, RaftKVError, VersionMismatch

log = logging.getLogger(__name__)

AHEAD_MAX = 1_024
"""How many of the declared keys are read before a batch runs."""
READ_BYTES_MAX = 64 * 1024 * 1024
"""How many bytes of values a script may read."""
PAUSE_S = 0.004
"""The longest pause after a conflict. It is short because the whole lane waits meanwhile."""
OPTIMISTIC_S = 0.5
"""For how long a job may lose against others before it takes locks. Those would outlive this daemon by seconds."""
STALL_S = 0.2
"""A worker waits so long for a key. Then it is free for others, and the batch begins again when the key has come."""
BUSY_S = 0.1
"""SCRIPT KILL is meant for the jobs that have run for so long."""

_LOG_LEVELS: Final = (logging.DEBUG, logging.DEBUG, logging.INFO, logging.WARNING)


@dataclass(slots=True, eq=False)
class Run:
    """A batch in a worker: which of its orders runs, since when, and all that has been read for it."""

    worker: Worker
    order: Order
    since_s: float
    found: dict[bytes, Found]
    read_bytes: int = 0
    is_killed: bool = False
    stalled_at: Read | None = None

    def count_read(self, found: dict[bytes, Found]) -> None:
        self.read_bytes += sum(len(one[0] or b"") for one in found.values())
        if self.read_bytes > READ_BYTES_MAX:
            raise Refusal(f"ERR the script reads more than {READ_BYTES_MAX} bytes; nothing of it was written")


class Runner:
    """Runs the jobs of one daemon, which are given to its `lanes`.

    `databases_obstacle()` says why only database 0 can be used, if that is so. In cluster mode `serves(key)` says
    whether a script may use a key that it hasn't declared.
    """

    def __init__(
        self,
        kv: RaftKV,
        pool: Pool,
        tasks: Tasks,
        rng: random.Random,
        databases_obstacle: Callable[[], str | None],
        serves: Callable[[bytes], bool] | None,
    ) -> None:
        self._kv = kv
        self._pool = pool
        self._rng = rng
        self._databases_obstacle = databases_obstacle
        self._serves = serves
        self._loop = asyncio.get_running_loop()
        self.lanes = Lanes(self._results_of, tasks)
        self._runs: list[Run] = []

    def kill(self) -> int:
        """End the jobs that have run for a while, and return their number. Those that commit can't be ended."""
        busy = [run for run in self._runs if self._loop.time() >= run.since_s + BUSY_S and not run.is_killed]
        for run in busy:
            run.is_killed = True
            run.worker.kill()
        return len(busy)

    async def _results_of(self, lane: Lane, batch: list[Order]) -> dict[Order, Any]:
        """Try to commit a batch. Return what to deliver, by order. The other orders have to run again."""
        if late := self._late(batch):
            return late
        with_patience(JointPatience([order.patience for order in batch]))
        now_s = self._loop.time()
        try:
            if now_s > batch[0].failing_since_s + OPTIMISTIC_S:
                return await self._kv.run_transaction(partial(self._attempt, lane, batch))
            async with self._kv.transaction() as txn:
                return await self._attempt(lane, batch, txn)
        except (Conflict, Aborted):
            batch[0].failing_since_s = min(batch[0].failing_since_s, now_s)
            await asyncio.sleep(PAUSE_S * self._rng.random())
        except (RaftKVError, Refusal) as error:
            if len(batch) == 1 or (isinstance(error, RaftKVError) and not error.definite):
                return dict.fromkeys(batch, error.with_traceback(None))
            for order in batch:  # the error may be due to one of them, or to their sum
                order.runs_alone = True
        return {}

    def _late(self, batch: list[Order]) -> dict[Order, Any]:
        now_s = self._loop.time()
        return {order: waited_enough() for order in batch if now_s >= order.patience.deadline_s}

    # ---- one transaction

    async def _attempt(self, lane: Lane, batch: list[Order], txn: Transaction) -> dict[Order, Any]:
        watched = batch[0].watched
        if watched and await self._has_changed(txn, watched):
            return {batch[0]: NO_ARRAY}
        declared = dict.fromkeys(key for order in batch for key in order.keys)
        await txn.read_ahead(islice(declared, AHEAD_MAX))
        found = await remote.load(txn, [key for key in declared if txn.has_read(key)])
        end: Done | Failed | Read = Read([])
        while isinstance(end, Read):
            found |= await _read(txn, end.keys)
            began_s = self._loop.time()
            batch = [order for order in batch if began_s < order.patience.deadline_s]
            if not batch:
                return _nothing(txn)
            order, end = await self._run(txn, batch, found)
        if isinstance(end, Failed):
            text = f"Script killed, and nothing of it was written: {end.reason}"
            if end.is_by_chance:  # that tells nothing of what was read, and there may be no time left to check it
                return _nothing(txn) | {order: Busy(text)}
            return {order: Refusal(f"ERR {text}")}  # the commit finds out whether the reads were of one instant
        if self._loop.time() > began_s + BUSY_S and self._late(batch):  # that client may have sent its command again
            return _nothing(txn)
        if not self.lanes.may_write(lane, batch[0], [key for key in end.changes if key not in declared]):
            return _nothing(txn)
        read = dict.fromkeys((*watched, *end.read))
        txn.forget([key for key in found if key not in read])
        if watched or txn.age is not None or not await self._write_one(txn, found, end):
            await remote.write(txn, end.changes)
        return dict(zip(batch, end.effects, strict=False))

    async def _has_changed(self, txn: Transaction, watched: Mapping[bytes, State]) -> bool:
        """Whether a watched key has been written. If not, the commit fails when one is written from now on."""
        absent = [key for key, (is_there, _) in watched.items() if not is_there]
        await txn.lock(*absent)
        await txn.read_ahead(watched)
        states = {key: state_of(one) for key, one in (await remote.load(txn, list(watched))).items()}
        return states | await remote.look(self._kv, absent) != watched

    async def _write_one(self, txn: Transaction, found: dict[bytes, Found], done: Done) -> bool:
        """Write without `txn` if only one key was used, and return whether that was so. It leaves no outcome's row."""
        if len(done.changes) != 1 or any(key not in done.changes for key in done.read):
            return False
        ((key, item),) = done.changes.items()
        try:
            version = found[key][1] if done.read else None
            is_written = await remote.write_one(self._kv, key, item, done.edits.get(key), version)
        except VersionMismatch:
            raise Conflict([key]) from None
        if is_written:
            txn.forget([key])
        return is_written

    # ---- one run

    async def _run(
        self, txn: Transaction, batch: list[Order], found: dict[bytes, Found]
    ) -> tuple[Order, Done | Failed | Read]:
        """Have a worker run the batch, and add to `found` what it reads. Return the last order, and the end.

        That is a `Read` if the run was given up because these keys take long to come.
        """
        deadlines_s = [order.patience.deadline_s for order in batch]
        try:
            async with asyncio.timeout_at(max(deadlines_s)):
                worker = await self._pool.borrow()
        except TimeoutError:
            raise Busy("all processes for scripts are in use") from None
        run = Run(worker, batch[0], self._loop.time(), found)
        self._runs.append(run)
        end: Done | Failed = Failed("it has taken longer than its client waits", is_by_chance=True)
        try:
            run.count_read(found)
            jobs = [order.job for order in batch]
            worker.send(Batch(jobs, found, self._databases_obstacle(), self._serves is not None))
            async with asyncio.timeout_at(deadlines_s[0]) as timeout:
                while not isinstance(message := await worker.receive(), (Done, Failed)):
                    if isinstance(message, Began):
                        run.order, run.since_s = batch[message.position], self._loop.time()
                        timeout.reschedule(deadlines_s[message.position])
                    else:
                        await self._serve(txn, run, message)
                end = message
        except TimeoutError:
            pass
        finally:
            self._runs.remove(run)
            if isinstance(end, Failed):
                worker.kill()
            self._pool.give_back(worker)
        return run.order, Failed("somebody has sent SCRIPT KILL") if run.is_killed else run.stalled_at or end

    async def _serve(self, txn: Transaction, run: Run, message: Logged | Read | Claim | Ask) -> None:
        match message:
            case Logged(level, text):
                log.log(_LOG_LEVELS[level], "a Redis script says %r", text.decode(errors="replace"))
            case Read(keys):
                try:
                    async with asyncio.timeout(STALL_S):
                        more = await _read(txn, keys)
                except TimeoutError:
                    run.stalled_at = message
                    run.worker.send(None)
                    return
                run.found |= more
                run.count_read(more)
                run.worker.send(more)
            case Claim(keys):
                run.worker.send(self._serves is None or all(map(self._serves, keys)))
            case Ask(database, args):
                try:
                    run.worker.send(await run.order.ask(database, args))
                except Refusal as refusal:
                    run.worker.send(refusal)


async def _read(txn: Transaction, keys: Request) -> dict[bytes, Found]:
    if len(keys) > 1:
        await txn.read_ahead(keys)
    return await remote.load(txn, keys)


def _nothing(txn: Transaction) -> dict[Order, Any]:
    """Give an attempt up: no order has a result, and the commit has nothing to check."""
    txn.forget(txn.keys)
    return {}
