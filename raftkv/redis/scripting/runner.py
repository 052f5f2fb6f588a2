"""Runs a batch in a worker and serves its reads. The remote store then commits the resulting view.

No client sees a result before the commit has validated the run's reads. This also applies to a run that is read-only,
fails or is killed, because its behavior may be the result of seeing only part of another transaction.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from itertools import islice
from typing import Any, Final, TypeVar, cast

from raftkv.machines.records import Found
from raftkv.protocol.errors import Busy, RaftKVError, TooLarge
from raftkv.protocol.limits import TXN_KEYS_MAX
from raftkv.redis.execution.efforts import KILLED
from raftkv.redis.execution.guesses import PREFETCH_S
from raftkv.redis.execution.jobs import WorkerJob
from raftkv.redis.execution.queues import Batch
from raftkv.redis.execution.remote import Source
from raftkv.redis.execution.view import View
from raftkv.redis.scripting.messages import (
    DRY_RUN_CPU_S_MAX,
    Ask,
    Assignment,
    Began,
    Claim,
    Done,
    Failed,
    Guessed,
    Lacks,
    ListKeys,
    Logged,
    MayGuess,
    Read,
    ReadPages,
)
from raftkv.redis.scripting.pool import Pool, Worker
from raftkv.redis.wire.errors import SPLIT_IT
from raftkv.redis.wire.replies import Refusal

log = logging.getLogger("raftkv.daemons.redis.scripting.runner")

READ_BYTES_MAX = 64 * 1024 * 1024
"""How many bytes of values a script may read."""
STALL_S = 0.2
"""How long a worker waits for a key. Then it is freed for others, and the batch restarts when the key has arrived."""
ABANDON_S = 1.0
"""How long a worker may take to end an abandoned run, even after the deadline. It executes no more of the script."""
BUSY_S = 0.1
"""SCRIPT KILL applies to the jobs that have run for this long."""
DRY_RUNS_MAX = 3
"""How many dry runs one attempt may have. Each finds the keys whose names depend on the values of the one before."""

_T = TypeVar("_T")
_LOG_LEVELS: Final = (logging.DEBUG, logging.DEBUG, logging.INFO, logging.WARNING)


@dataclass(slots=True, eq=False)
class Attempt:
    """What the runs of a batch in one transaction share. `found` has all keys that were read, `guessed` a part."""

    found: dict[bytes, Found]
    source: Source
    guessed: set[bytes] = field(default_factory=set)
    dry_runs_left: int = DRY_RUNS_MAX


@dataclass(slots=True, eq=False)
class Run:
    """A batch in a worker: which job is running, and since when."""

    worker: Worker
    job: WorkerJob
    since_s: float
    attempt: Attempt
    read_bytes: int = 0
    is_dry: bool = False
    is_killed: bool = False
    stalled_at: Read | None = None
    error: RaftKVError | None = None
    """Why keys, pages or ranges could not be read. The run was abandoned, which keeps the worker usable.

    A new worker takes so long to start that the next jobs would miss their deadlines too."""

    def count_read(self, found: dict[bytes, Found]) -> None:
        guessed = self.attempt.guessed
        self.count_bytes(sum(len(one.value or b"") for key, one in found.items() if key not in guessed))

    def count_bytes(self, size_bytes: int) -> None:
        self.read_bytes += size_bytes
        if self.read_bytes > READ_BYTES_MAX and not self.is_dry:
            raise Refusal(f"ERR the script reads more than {READ_BYTES_MAX} bytes; nothing was written; {SPLIT_IT}")

    def switch_to(self, job: WorkerJob, now_s: float) -> None:
        self.job.effort.running_s += now_s - self.since_s
        self.job, self.since_s = job, now_s


class Runner:
    """Runs the worker jobs of one daemon.

    In cluster mode `serves(key)` says whether a script may use a key that it hasn't declared. `answer(job, question)`
    replies to what a worker asks for one of its jobs.
    """

    def __init__(
        self,
        pool: Pool,
        serves: Callable[[bytes], bool] | None,
        answer: Callable[[WorkerJob, Ask | Lacks], Awaitable[Any]],
    ) -> None:
        self._pool = pool
        self._serves = serves
        self._answer = answer
        self._loop = asyncio.get_running_loop()
        self._runs: list[Run] = []

    def kill(self) -> int:
        """Kill the jobs that have run for a while, and return their number. A job that is committing is spared."""
        busy = [run for run in self._runs if self._loop.time() >= run.since_s + BUSY_S and not run.is_killed]
        for run in busy:
            run.is_killed = True
            run.worker.kill()
        return len(busy)

    async def run(self, batch: Batch, loaded: dict[bytes, Found], source: Source) -> View:
        """Run the batch, set its results, and return what it has read and written. An empty view abandons the run."""
        jobs = cast(list[WorkerJob], batch.jobs)
        declared = {key for job in jobs for key in job.prefetch}
        watched = {key: loaded[key] for key in batch.first.watched}
        found = {key: one for key, one in loaded.items() if key in declared}
        attempt, last = Attempt(found, source), jobs[0]
        for job in jobs:
            job.effort.reset()
        end: Done | Failed | Read | Guessed = Read([])
        while isinstance(end, (Read, Guessed)):
            if isinstance(end, Read):
                found |= await source.load(end.keys)
            else:
                await self._prefetch(attempt, last, end.keys)
            began_s = self._loop.time()
            jobs = [job for job in jobs if began_s < job.timeout.deadline_s]
            if not jobs:
                return View({})
            try:
                last, end = await self._run_once(jobs, attempt)
            finally:
                batch.uses_collections = any(one.kind for one in found.values())
        if isinstance(end, Failed):
            text = f"{KILLED}: {end.reason}"
            # A transient failure reveals nothing that was read, and there may be no time left to validate the reads.
            batch.results[last] = Busy(text) if end.is_transient else Refusal(f"ERR {text}")
            # Unused guesses must not turn the failure into one about the number of keys.
            return View({} if end.is_transient else dict(islice((watched | found).items(), TXN_KEYS_MAX)))
        now_s = self._loop.time()
        if now_s > began_s + BUSY_S and any(now_s >= job.timeout.deadline_s for job in jobs):
            return View({})  # that client may have resent its command
        if not batch.queue.claim_or_merge(jobs[0], [key for key in end.changes if key not in declared]):
            return View({})
        batch.results.update(zip(jobs, end.effects, strict=False))
        view = View(watched | {key: found[key] for key in end.read})
        view.written, view.edits = end.changes, end.edits
        return view

    async def _prefetch(self, attempt: Attempt, job: WorkerJob, keys: list[bytes]) -> None:
        began_s = self._loop.time()
        more = await attempt.source.guess(keys)
        attempt.found |= more
        attempt.guessed.update(more)
        if len(more) < len(keys) or len(more) < 2:
            attempt.dry_runs_left = 0  # another one would fare no better
        if len(more) == len(keys):
            job.effort.running_s += self._loop.time() - began_s

    async def _run_once(
        self, jobs: list[WorkerJob], attempt: Attempt
    ) -> tuple[WorkerJob, Done | Failed | Read | Guessed]:
        """Have a worker run the jobs, and add what it reads to `attempt`. Return the last job, and how the run ended.

        That is a `Read` if the run was abandoned because these keys are slow to arrive.
        """
        deadlines_s = [job.timeout.deadline_s for job in jobs]
        try:
            async with asyncio.timeout_at(max(deadlines_s)):
                worker = await self._pool.borrow(jobs[0].identity)
        except TimeoutError:
            raise Busy(self._pool.obstacle()) from None
        run = Run(worker, jobs[0], self._loop.time(), attempt)
        self._runs.append(run)
        end: Done | Guessed | Failed = Failed("it ran past its client's deadline", is_transient=True)
        try:
            run.count_read(attempt.found)
            programs = [job.payload for job in jobs]
            worker.send(Assignment(programs, attempt.found, is_cluster=self._serves is not None))
            async with asyncio.timeout_at(deadlines_s[0]) as timeout:
                while not isinstance(message := await worker.receive(), (Done, Guessed, Failed)):
                    if isinstance(message, Began):
                        run.switch_to(jobs[message.position], self._loop.time())
                        timeout.reschedule(deadlines_s[message.position])
                    elif isinstance(message, (Ask, Lacks)):
                        worker.send(await self._awaited(run, self._answer(jobs[message.position], message)))
                    else:
                        due_s = timeout.when()
                        if isinstance(message, Read):
                            timeout.reschedule(None)  # it has a timeout of its own, which spares the worker
                        try:
                            await self._serve(run, message)
                        except RaftKVError as error:
                            run.error = error.with_traceback(None)
                            worker.send(None)
                        is_abandoned = run.stalled_at is not None or run.error is not None
                        timeout.reschedule(self._loop.time() + ABANDON_S if is_abandoned else due_s)
                end = message
        except TimeoutError:
            run.job.effort.is_computing = worker.is_computing
        finally:
            run.switch_to(run.job, self._loop.time())
            self._runs.remove(run)
            if isinstance(end, Failed):
                worker.kill()
            self._pool.give_back(worker, jobs[0].identity)
        if run.is_dry and not run.is_killed:
            return run.job, end if isinstance(end, Guessed) else Guessed([])
        if run.error is not None:
            raise run.error
        return run.job, Failed("a client sent SCRIPT KILL") if run.is_killed else run.stalled_at or end

    async def _awaited(self, run: Run, answer: Awaitable[_T]) -> _T:
        """Wait for the answer to a request of the running job. A stall doesn't count as its effort."""
        effort, began_s = run.job.effort, self._loop.time()
        effort.requests += 1
        try:
            return await answer
        finally:
            effort.running_s -= max(0.0, self._loop.time() - began_s - STALL_S)

    async def _serve(self, run: Run, message: Logged | Read | ReadPages | ListKeys | Claim | MayGuess) -> None:
        match message:
            case Logged(level, text):
                if not run.is_dry:
                    log.log(_LOG_LEVELS[level], "a Redis script logged %r", text.decode(errors="replace"))
            case MayGuess():
                # Even after a useless dry run and prefetch, there must be time to repeat what the job has done so far.
                now_s = self._loop.time()
                has_time = run.job.timeout.deadline_s - now_s > now_s - run.since_s + DRY_RUN_CPU_S_MAX + PREFETCH_S
                run.is_dry = has_time and run.attempt.dry_runs_left > 0
                run.attempt.dry_runs_left -= run.is_dry
                run.worker.send(run.is_dry)
            case Read(keys, used):
                if used + len(keys) > TXN_KEYS_MAX:  # the transaction doesn't know yet which guesses were used
                    raise TooLarge("the number of the transaction's keys", TXN_KEYS_MAX)
                try:
                    async with asyncio.timeout_at(min(self._loop.time() + STALL_S, run.job.timeout.deadline_s)):
                        more = await self._awaited(run, run.attempt.source.load(keys))
                except TimeoutError:
                    run.stalled_at = message
                    run.worker.send(None)
                    return
                run.attempt.found |= more
                run.count_read(more)
                run.worker.send(more)
            case ReadPages(key, version, numbers):
                pages = await self._awaited(run, run.attempt.source.read_pages(key, version, numbers))
                run.count_bytes(sum(map(len, pages.values())))
                run.worker.send(pages)
            case ListKeys(database, args):
                try:
                    reply = await self._awaited(run, run.attempt.source.list_keys(database, args))
                except Refusal as refusal:
                    reply = Refusal(str(refusal))  # a subclass may not be picklable
                run.worker.send([reply])
            case Claim(keys):
                run.worker.send(self._serves is None or all(map(self._serves, keys)))
