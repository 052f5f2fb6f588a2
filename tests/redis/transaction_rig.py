"""The parts of a Redis gateway that run transactions, for tests of contended keys."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any, cast

import pytest

from raftkv.client.rpc.deadlines import CancelScope
from raftkv.daemons.tasks import Tasks
from raftkv.machines.shardkv.keys.key_samples import KeySamples
from raftkv.protocol.timeouts import REDIS_S_DEFAULT
from raftkv.redis.execution.executor import Executor
from raftkv.redis.execution.jobs import ExecJob, Job, WatchJob, WorkerJob
from raftkv.redis.execution.remote import RemoteStore
from raftkv.redis.execution.view import State
from raftkv.redis.scripting.messages import Program, Step
from raftkv.redis.scripting.pool import Pool
from raftkv.redis.scripting.runner import Runner
from raftkv.redis.scripting.sources import sha_of
from raftkv.sim.workers import launch_worker
from tests.client.contention import ContentionRig
from tests.redis.rig import admitted, decoded
from tests.virtual import now

INCREMENT = b"local n for _, key in ipairs(KEYS) do n = redis.call('incr', key) end return n"


class Gateway:
    """The parts of a gateway that run transactions. Each method increments its keys, unless it gets another script."""

    def __init__(self, rig: ContentionRig) -> None:
        self.clerk = rig.clerk()
        self.clerk.do(self._start())

    async def _start(self) -> None:
        tasks = Tasks(lambda name, error: pytest.fail(repr(error)))
        unused: Any = None  # no script asks the daemon
        runner = Runner(Pool(launch_worker, tasks), None, unused)
        self._executor = Executor(
            cast(Any, SimpleNamespace(samples=KeySamples())),
            RemoteStore(self.clerk.kv, runner.run, unused, tasks),
            None,
            self.clerk.rng,
        )

    def watch(self, *keys: bytes) -> dict[bytes, State]:
        return cast(
            dict[bytes, State], self.clerk.do(self._run(WatchJob(list(keys), False, CancelScope(0.0), _set, None)))
        )

    async def exec(self, keys: list[bytes], watched: dict[bytes, State]) -> Any:
        result = await self._run(ExecJob([admitted([b"INCR", key]) for key in keys], watched, CancelScope(0.0), _set))
        return result[-1] if type(result) is list else result

    async def eval(self, keys: list[bytes], watched: dict[bytes, State], script: bytes = INCREMENT) -> Any:
        request = [b"EVAL", script, b"%d" % len(keys), *keys]
        program = Program([Step(0, request, sha_of(script), script)], resp3=False, grants=None, is_logged_in=False)
        job = WorkerJob(program, [admitted(request)], watched, CancelScope(0.0), _set)
        job.first_conflict_s = float("-inf")  # as after OPTIMISTIC_S of conflicts: it uses `run_transaction`
        result = await self._run(job)
        return decoded(result[0].reply)[0] if type(result) is list else result

    async def _run(self, job: Job) -> Any:
        job.token = asyncio.get_running_loop().create_future()
        job.timeout.deadline_s = now() + REDIS_S_DEFAULT
        self._executor.submit([job])
        return await job.token


def _set(reply: asyncio.Future[Any], result: Any) -> None:
    reply.set_result(result)
