"""Executes a batch of operations on one collection as one `Operate`, which needs no read and can't conflict.

The command goes to this replica's log if it leads, and otherwise through the SDK. Both use the SDK's session. So if the
local outcome is unknown, the SDK resends the same command to the next leader, and it is applied exactly once.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Any, cast, final

from raftkv.client.collections import Collections, decode_replies, encoded_within_limit
from raftkv.machines.collections.operations import ACKNOWLEDGE, NUMBER, REQUEUE
from raftkv.machines.commands.keys import Operate
from raftkv.machines.results import RETURNED
from raftkv.protocol.error_texts import is_out_of_space
from raftkv.protocol.errors import RaftKVError, TooLarge
from raftkv.redis.execution.jobs import OperationJob
from raftkv.redis.execution.local import LocalStore, error_in
from raftkv.redis.execution.queues import Batch
from raftkv.redis.execution.remote import RemoteStore
from raftkv.redis.wire.errors import timed_out


@final
class OperationStore:
    def __init__(self, local: LocalStore, remote: RemoteStore) -> None:
        self._local = local
        self._remote = remote
        self._collections: Collections = remote.collections
        self._now_s = asyncio.get_running_loop().time

    def attempt(self, batch: Batch) -> None:
        jobs: list[OperationJob] = []
        settling: list[OperationJob] = []
        now_s: float = self._now_s()
        for each in batch.jobs:
            job = cast(OperationJob, each)
            number: int = job.plan.operation[NUMBER]
            if now_s >= job.timeout.deadline_s:
                batch.results[job] = timed_out()
            else:
                (settling if number in (ACKNOWLEDGE, REQUEUE) else jobs).append(job)
        jobs += settling  # the order of their replies
        if not jobs:
            batch.done(batch, None)
            return
        try:
            encoded = encoded_within_limit([job.plan.operation for job in jobs])
        except TooLarge as error:
            batch.done(batch, error.with_traceback(None))
            return
        local, key = self._local, batch.first.keys[0]
        shard = local.shard_here(key) if local.leads else -1
        is_direct = shard >= 0 and not local.has_lock_waiters(shard, key)
        command = self._collections.begin(shard, key, encoded, local.cluster_time_ms) if is_direct else None
        if command is None:
            self._forward(batch, jobs)
        else:
            local.submit(command, self._logged, (batch, jobs, command))

    def _logged(self, token: tuple[Batch, list[OperationJob], Operate], result: Any) -> None:
        batch, jobs, command = token
        error = error_in(result)
        if error is not None and not error.definite:
            done = partial(self._retried, batch, jobs, command)
            self._remote.start(self._collections.retry(command), batch.timeout, done, error)
            return
        self._collections.end(command)
        if error is None:
            self._finish((batch, jobs), decode_replies(result[RETURNED], len(jobs)))
        elif isinstance(error, TooLarge) or is_out_of_space(error):
            batch.done(batch, error)
        else:
            self._forward(batch, jobs)

    def _retried(
        self, batch: Batch, jobs: list[OperationJob], command: Operate, unknown: RaftKVError, result: Any
    ) -> None:
        self._collections.end(command)
        self._finish((batch, jobs), decode_replies(result, len(jobs)) if isinstance(result, bytes) else unknown)

    def _forward(self, batch: Batch, jobs: list[OperationJob]) -> None:
        work = self._collections.operate(batch.first.keys[0], [job.plan.operation for job in jobs])
        self._remote.start(work, batch.timeout, self._finish, (batch, jobs))

    def _finish(self, token: tuple[Batch, list[OperationJob]], replies: Any) -> None:
        batch, jobs = token
        if isinstance(replies, Exception):
            batch.done(batch, replies)
            return
        for position, job in enumerate(jobs):
            batch.results[job] = job.plan.reply_to(replies[position])
        batch.done(batch, None)
