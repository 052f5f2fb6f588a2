"""Per-key queues. While a batch is in flight, other jobs on its keys wait, and then form the next batch.

A batch has one commit, so its jobs never conflict with each other: a counter that a thousand clients increment costs
one conditional write per batch. Queues are only an optimization; atomicity never depends on them. The jobs of a batch
commit together, so a job is still committed if its client disconnects after the batch has run.

The SDK retries a commit for as long as one of the batch's clients waits. So a batch has the jobs of only one user and
credential: a revocation closes all of their connections, which ends the retries and affects no other user.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, final

from raftkv.client.rpc.deadlines import Deadline, JointDeadline
from raftkv.machines.records import Found
from raftkv.redis.execution.edits import FetchPage
from raftkv.redis.execution.jobs import Job, WorkerJob
from raftkv.redis.execution.view import View
from raftkv.redis.wire.errors import timed_out
from raftkv.redis.wire.parser import Request
from raftkv.redis.wire.replies import NO_ARRAY

BATCH_WEIGHT_MAX = 1_024
"""A batch takes no further job once it has this weight, which bounds its time in the event loop."""
SCRIPTS_MAX: Final = 128
"""How many scripts fill a batch."""
DEADLINE_SPREAD_S: Final = 0.5
"""How far apart the deadlines in a batch may be. The SDK retries a commit until the last of them, and a client
resends its command one second after its own."""


@final
class KeyQueue:
    """The jobs that are `waiting`, and the `keys` under which `index` leads further jobs here."""

    __slots__ = ("index", "is_merging", "keys", "waiting")

    def __init__(self, index: dict[Any, KeyQueue]) -> None:
        self.index = index
        self.keys: list[Any] = []
        self.waiting: list[Job] = []
        self.is_merging = False
        """Whether the waiting jobs move to another queue after the batch in flight."""

    def claim(self, keys: list[Any]) -> None:
        for key in keys:
            if key not in self.index:
                self.index[key] = self
                self.keys.append(key)

    def release_unused(self) -> None:
        """Release the keys that no job which stays in this queue has."""
        kept: list[Any] = []
        if self.waiting and not self.is_merging:
            if len(self.keys) == 1:
                return
            needed = {key for job in self.waiting for key in job.queue_keys}
            kept = [key for key in self.keys if key in needed]
        for key in self.keys:
            del self.index[key]
        self.keys = []
        self.claim(kept)

    def take(self) -> list[Job]:
        """Remove and return the jobs of the next batch."""
        waiting = self.waiting
        first = waiting[0]
        taken = [first]
        skipped: list[Job] = []
        count, weight = 1, first.weight
        earliest_s = latest_s = float(first.timeout.deadline_s)
        while count < len(waiting) and weight < BATCH_WEIGHT_MAX and not first.runs_alone:
            job = waiting[count]
            if job.identity != first.identity:
                skipped.append(job)
            else:
                deadline_s: float = job.timeout.deadline_s
                earliest_s, latest_s = min(earliest_s, deadline_s), max(latest_s, deadline_s)
                if (
                    job.runs_alone
                    or job.is_operation != first.is_operation
                    or latest_s > earliest_s + DEADLINE_SPREAD_S
                ):
                    break
                taken.append(job)
                weight += job.weight
            count += 1
        self.waiting = skipped + waiting[count:]
        return taken

    def claim_or_merge(self, first: WorkerJob, keys: Request) -> bool:
        """Claim keys that the batch which begins with `first` writes, but hasn't declared.

        Return False if another queue has one of them. The batch then shouldn't commit: this queue merges into that one.
        """
        taken = [key for key in keys if self.index.get(key, self) is not self]
        if taken and not first.has_moved:
            first.prefetch.insert(0, taken[0])
            first.queue_keys = [taken[0], *([] if first.is_reader else first.queue_keys)]
            first.is_reader = False
            first.has_moved = self.is_merging = True
            return False
        self.claim(keys)
        return True


def enqueue(index: dict[Any, KeyQueue], jobs: list[Job]) -> KeyQueue | None:
    """Add all jobs to one queue, in order. Return the queue if it is new, and so has to be started."""
    if len(jobs) > 1:
        _keep_readers_out(jobs)
    queue: KeyQueue | None = None
    for job in jobs:
        for key in job.queue_keys:
            queue = queue or index.get(key)
    is_new = queue is None
    queue = queue or KeyQueue(index)
    for job in jobs:
        queue.waiting.append(job)
        queue.claim(job.queue_keys)
    return queue if is_new else None


def _keep_readers_out(jobs: list[Job]) -> None:
    """Keep a pipeline of reading and writing scripts from joining the queues of both kinds into one."""
    readers = [job for job in jobs if isinstance(job, WorkerJob) and job.is_reader]
    if len(readers) < len(jobs):
        for job in readers:
            job.queue_keys = []


@final
class Batch:
    """One attempt at the first jobs of a queue. Except for runs and a worker's jobs, all have the same keys.

    The store calls `done(batch, error)`. If that is None, `results` are final, and the jobs without one run again.
    """

    __slots__ = (
        "done",
        "first",
        "is_optimistic",
        "jobs",
        "keys",
        "lists_keys",
        "queue",
        "results",
        "timeout",
        "uses_collections",
    )

    def __init__(self, queue: KeyQueue, jobs: list[Job], done: Callable[[Batch, Exception | None], None]) -> None:
        self.queue = queue
        self.jobs = jobs
        self.first = jobs[0]
        self.keys = self.first.keys
        if self.first.is_run:
            self.keys = list(dict.fromkeys([key for job in jobs for key in job.keys]))
        self.done = done
        self.timeout: Deadline = jobs[0].timeout if len(jobs) == 1 else JointDeadline([job.timeout for job in jobs])
        self.results: dict[Job, Any] = {}
        self.is_optimistic = True
        """Whether the executor retries a conflict. If not, the SDK does: it queues for the keys, and may lock them."""
        self.uses_collections = False
        self.lists_keys = False
        """Whether a script or MULTI has run KEYS, SCAN, DBSIZE or RANDOMKEY."""

    def run(self, found: dict[bytes, Found], now_s: float, fetch_page: FetchPage | None = None) -> View:
        """Run the jobs in order on one view of the loaded keys, and return that view."""
        view = View(found, fetch_page)
        for job in self.jobs:
            view.sent_bytes = 0
            if job.watched:
                view.inspected += job.watched
            if job.may_write and now_s >= job.timeout.deadline_s:
                self.results[job] = timed_out()
            else:
                self.results[job] = NO_ARRAY if job.watch_has_failed(found) else job.run(view)
        self.uses_collections = view.write_budget is not None
        return view
