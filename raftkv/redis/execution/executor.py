"""The job executor: queues jobs, executes each batch on a store, and handles errors and retries.

A store loads the batch's keys, runs the batch, and commits only if no loaded key has changed.

    conflict                        retried after a short pause; after OPTIMISTIC_S with the SDK's locks
    local error without effect      forwarded to the remote store; in cluster mode a command is redirected instead
    too large, or a low disk        each job is retried separately
    any other                       returned to the client. A write whose outcome is unknown is never retried.

The router handles all errors of a `RunJob`. If a job fails, so do the later jobs of its connection.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from typing import Any, final

from raftkv.client.rpc.deadlines import CancelScope
from raftkv.machines.slots import slot_of
from raftkv.protocol.error_texts import is_out_of_space
from raftkv.protocol.errors import Aborted, Conflict, RaftKVError, TooLarge
from raftkv.redis.execution.jobs import NEVER, CommandJob, Job, WorkerJob
from raftkv.redis.execution.local import LocalStore
from raftkv.redis.execution.operations import OperationStore
from raftkv.redis.execution.queues import Batch, KeyQueue, enqueue
from raftkv.redis.execution.remote import RemoteStore
from raftkv.redis.wire.errors import behind_a_failure, can_forward, ends_pipeline, timed_out
from raftkv.redis.wire.parser import Request
from raftkv.redis.wire.replies import Refusal

RETRY_PAUSE_S = 0.004
"""The longest pause after a conflict. It is short because the whole queue waits meanwhile."""
OPTIMISTIC_S = 0.5
"""For how long a job may lose conflicts before it takes locks. Those would outlive this daemon by seconds."""
COLLECTION_CONFLICTS_MAX = 3
"""The same for a job on collections or ranges. Their plain writes never wait for it, so they could starve it."""


@final
class Executor:
    """Executes all sessions' jobs. In cluster mode `redirect(slot)` returns MOVED, if the slot's daemon is known."""

    def __init__(
        self,
        local: LocalStore,
        remote: RemoteStore,
        redirect: Callable[[int], Refusal | None] | None,
        rng: random.Random,
    ) -> None:
        self.local = local
        self.remote = remote
        self.redirect = redirect
        self._operations = OperationStore(local, remote)
        local.resolve = remote.resolve
        self._rng = rng
        self._loop = asyncio.get_running_loop()
        self._queues: dict[Any, KeyQueue] = {}
        self._worker_queues: dict[Any, KeyQueue] = {}
        """These are separate, so that an endless script doesn't delay commands on its keys."""
        self._run_queues: dict[Any, KeyQueue] = {}
        self._on_done = self._done  # bound once, not for each batch

    def submit(self, jobs: list[Job]) -> None:
        """Execute jobs in order, in one queue. A job on the local store may be delivered before this returns."""
        first = jobs[0]
        index = self._run_queues if first.is_run else self._queues
        queue = enqueue(self._worker_queues if isinstance(first, WorkerJob) else index, jobs)
        if queue is not None:
            self._attempt(queue, queue.take())

    def check_slot(self, keys: Request, follower_ok: bool = False) -> None:
        """In cluster mode, raise CROSSSLOT if the keys have several slots, or MOVED if another daemon serves them."""
        if self.redirect is None or not keys:
            return
        slot = slot_of(keys[0])
        if len(keys) > 1 and any(slot_of(key) != slot for key in keys):
            raise Refusal("CROSSSLOT Keys in request don't hash to the same slot")
        if (follower_ok or self.local.leads) and self.local.shard_here(keys[0]) >= 0:
            return
        moved = self.redirect(slot)
        if moved is not None:
            raise moved

    def _attempt(self, queue: KeyQueue, jobs: list[Job]) -> None:
        batch = Batch(queue, jobs, self._on_done)
        first = batch.first
        if first.is_operation:
            self._operations.attempt(batch)
            return
        if first.first_conflict_s < NEVER and (
            first.collection_conflicts >= COLLECTION_CONFLICTS_MAX
            or self._loop.time() > first.first_conflict_s + OPTIMISTIC_S
        ):
            batch.is_optimistic = first.is_local = False
        if first.is_local:
            self.local.attempt(batch)
        else:
            self.remote.attempt(batch)

    def _done(self, batch: Batch, error: Exception | None) -> None:
        pause_s = 0.0
        if error is not None:
            batch.results.clear()
            if batch.first.is_run:
                batch.results = dict.fromkeys(batch.jobs, error)
            elif batch.is_optimistic and isinstance(error, (Conflict, Aborted)) and not is_out_of_space(error):
                batch.first.first_conflict_s = min(batch.first.first_conflict_s, self._loop.time())
                batch.first.collection_conflicts += batch.uses_collections or batch.lists_keys
                pause_s = RETRY_PAUSE_S * self._rng.random()
            else:
                self._handle(batch, error)
        queue, results = batch.queue, batch.results
        if self.local.samples.active and error is None:
            self._sample_batched(batch)
        if len(results) < len(batch.jobs):
            queue.waiting = [job for job in batch.jobs if job not in results] + queue.waiting
        if queue.waiting and any(isinstance(result, RaftKVError) for result in results.values()):
            _refuse_later_jobs(batch)
        queue.release_unused()
        if queue.is_merging and queue.waiting:
            self.submit(queue.waiting)
        elif pause_s:
            self._loop.call_later(pause_s, self._resume, queue)
        elif queue.waiting:
            self._loop.call_soon(self._resume, queue)  # a direct call would recurse if batches fail immediately
        for job, result in results.items():
            job.deliver(job.token, result)

    def _sample_batched(self, batch: Batch) -> None:
        """Count a batch's further uses of each key. The key's group has counted only one."""
        samples = self.local.samples
        seen: set[bytes] = set()
        for job, result in batch.results.items():
            for key, may_write in job.uses(result):
                if key not in seen:
                    seen.add(key)
                elif may_write:
                    samples.write(key)
                else:
                    samples.read(key)

    def _handle(self, batch: Batch, error: Exception) -> None:
        """Make `error` the result of the batch's jobs, or prepare them for an attempt that may avoid it."""
        is_forwarded = batch.first.is_local and can_forward(error)
        is_split = len(batch.jobs) > 1 and _may_be_due_to_one_job(batch, error)
        for job in batch.jobs:
            if is_forwarded:
                job.is_local = False
                try:
                    if isinstance(job, CommandJob):
                        self.check_slot(job.keys, job.command.follower_ok)
                except Refusal as moved:
                    batch.results[job] = moved.with_traceback(None)
            elif is_split:
                job.runs_alone = True
            else:
                batch.results[job] = error

    def _resume(self, queue: KeyQueue) -> None:
        """Attempt the queue's next batch, unless some of its jobs have timed out: those are answered first."""
        jobs, now_s = queue.take(), self._loop.time()
        late = [job for job in jobs if now_s >= job.timeout.deadline_s]
        if late:
            batch = Batch(queue, jobs, self._on_done)
            batch.results = {job: timed_out() for job in late}
            self._done(batch, None)
        else:
            self._attempt(queue, jobs)


def _refuse_later_jobs(batch: Batch) -> None:
    """Give a result to each job that would overtake a failed one of its connection. They share their `timeout`."""
    failed: set[CancelScope] = set()
    results, queue = batch.results, batch.queue
    for job in dict.fromkeys(batch.jobs + queue.waiting):
        if job not in results and job.timeout in failed:
            results[job] = behind_a_failure()
        elif ends_pipeline(results.get(job)):
            failed.add(job.timeout)
    queue.waiting = [job for job in queue.waiting if job not in results]


def _may_be_due_to_one_job(batch: Batch, error: Exception) -> bool:
    """Whether the error had no effect, and may be caused by one job or by their sum. A worker's jobs differ in keys."""
    if not isinstance(error, RaftKVError):
        return True
    return error.definite and (
        isinstance(error, TooLarge) or is_out_of_space(error) or isinstance(batch.first, WorkerJob)
    )
