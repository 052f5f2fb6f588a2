"""The real Redis gateway on a replica whose disk and peers are the test. The remote store and workers are fakes."""

from __future__ import annotations

import asyncio
import copy
import random
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import cache
from typing import Any, cast

import hiredis

from raftkv.client.rpc.deadlines import Deadline
from raftkv.daemons.gateway import GatewayContext
from raftkv.daemons.monitoring.inspection.slow_log import SlowLog
from raftkv.daemons.options import DaemonOptions
from raftkv.daemons.replica.waiting import Deliver
from raftkv.daemons.server.access.logins import Logins
from raftkv.daemons.tasks import Tasks
from raftkv.machines.records import Found, Item
from raftkv.machines.txids import make_txid
from raftkv.protocol.cluster_versions import PRESENT
from raftkv.protocol.credentials import ClusterKey
from raftkv.protocol.transport.holdings import Holdings
from raftkv.raft.messages import RequestVote
from raftkv.redis.admission import admit
from raftkv.redis.connection import RedisConnection
from raftkv.redis.execution.command import Command
from raftkv.redis.execution.jobs import CommandJob, ExecJob, Job, PipelineJob, WorkerJob
from raftkv.redis.execution.queues import Batch
from raftkv.redis.execution.remote import Source
from raftkv.redis.execution.view import Write
from raftkv.redis.gateway import Gateway
from raftkv.redis.listener import RedisListener
from raftkv.redis.scripting.messages import MEMORY_BYTES_MAX, Assignment, Done
from raftkv.redis.session.state import Session
from raftkv.redis.wire.parser import Request
from raftkv.redis.wire.replies import OK
from raftkv.redis.worker.jobs import Abandoned, Execution
from raftkv.redis.worker.lua.interpreter import Interpreter
from tests.daemons.rig import Rig
from tests.system.resp import packed
from tests.virtual import now, run_virtual
from tests.wire import TXN_PREPARE


class FakeRole:
    """The rig's replica, in place of a shardkv's role."""

    def __init__(self, rig: Rig) -> None:
        self.replica = rig.replica
        self.store = rig.store
        self.machine: Any = rig.replica.machine
        self.cluster_time_ms = 1 << 40
        self.commits: list[Any] = []
        self.waited_for: set[bytes] = set()
        self.reads = self

    def look_up(self, shard: int, key: bytes) -> Any:
        return self.machine.reads.get(self.store.engine, shard, key)

    throttled_shards: frozenset[int] = frozenset()

    def is_waited_for(self, shard: int, key: bytes) -> bool:
        return key in self.waited_for

    def flush_decisions(self) -> None:
        pass

    def count_commit(self, result: Any) -> None:
        self.commits.append(result)


class FakeRemote:
    """Stands in for `RemoteStore`. Requests wait until the test answers or serves them, unless it `is_serving`."""

    def __init__(self, gateway: Gateway) -> None:
        self.waiting: list[Batch | tuple[Write | bytes, Deliver, Any]] = []
        self.is_serving = False
        self.stored: dict[bytes, Found] = {}
        """What served requests have written. The replica doesn't have these keys."""
        self.touched: set[bytes] = set()
        """The keys that served requests have read or written."""
        self._gateway = gateway
        self._real = gateway.executor.remote

    # ---- for the gateway

    def attempt(self, batch: Batch) -> None:
        if isinstance(batch.first, ExecJob) and batch.first.watched_absent():
            self._gateway.executor.local.attempt(batch)  # no test writes in between, so it needs no locks
        else:
            self._add(batch)

    def committable(self, commands: list[Command]) -> int:
        return len(commands)

    def write(self, write: Write) -> Write:
        return write

    def value(self, key: bytes) -> bytes:
        return key

    def start(self, work: Any, timeout: Deadline, deliver: Deliver, token: Any) -> None:
        if isinstance(work, Write | bytes):
            self._add((work, deliver, token))
        else:  # a scan, which needs a test to replace the scanner's SDK
            self._real.start(work, timeout, deliver, token)

    def _add(self, request: Batch | tuple[Write | bytes, Deliver, Any]) -> None:
        self.waiting.append(request)
        if self.is_serving:
            self._gateway.tasks.start(self.serve(), "serve")

    # ---- for the test

    @property
    def batches(self) -> list[Batch]:
        return [request for request in self.waiting if isinstance(request, Batch)]

    def answer(self, result: Any) -> Any:
        """End the oldest request, which must be of one job, with a reply or an error. Return what it asked for."""
        request = self.waiting.pop(0)
        if not isinstance(request, Batch):
            write, deliver, token = request
            deliver(token, result)
            if isinstance(write, bytes):
                return [b"GET", write]
            return [b"DEL", write.key] if write.item is None else [b"SET", write.key, write.item.value]
        (job,) = request.jobs
        if isinstance(result, Exception):
            request.done(request, result)
        else:
            request.results[job] = result
            request.done(request, None)
        return _asked_by(job)

    async def serve(self, error: Exception | None = None) -> None:
        """Execute the oldest request on `stored`. With an `error` a batch runs, and then its commit fails."""
        request = self.waiting.pop(0)
        if not isinstance(request, Batch):
            write, deliver, token = request
            if isinstance(write, bytes):
                deliver(token, (await self._load([write]))[write].value)
                return
            existed = write.key in self.stored
            self._store({write.key: write.item})
            deliver(token, int(existed) if write.item is None else OK)
            return
        found = await self._load([key for job in request.jobs for key in (*job.reads, *job.prefetch)])
        if isinstance(request.first, WorkerJob):
            view = await self._gateway.runner.run(request, found, self.source)
        else:
            view = request.run(found, now())
        if error is None:
            self._store(view.changes)
        request.done(request, error)
        await asyncio.sleep(0)

    @property
    def source(self) -> Source:
        return Source(self._load, self._load, cast(Any, None), self._gateway.scanner.read)

    async def _load(self, keys: Request) -> dict[bytes, Found]:
        self.touched.update(keys)
        return {key: self.stored.get(key, Found(None, 0)) for key in keys}

    def _store(self, changes: dict[bytes, Item | None]) -> None:
        self.touched.update(changes)
        for key, item in changes.items():
            if item is None:
                self.stored.pop(key, None)
            else:
                self.stored[key] = Found(item.value, 1)


def _asked_by(job: Job) -> Any:
    if isinstance(job, PipelineJob):
        return [command.request for command in job.commands]
    return job.command.request if isinstance(job, CommandJob) else job.keys


@cache
def _interpreter() -> Interpreter:
    return Interpreter(MEMORY_BYTES_MAX, lambda level, text: None)


class InlineWorker:
    """A worker in this process, so that patches reach it. It can't block, so it reruns its batch for each answer."""

    is_alive, is_computing = True, False

    def send(self, message: Any) -> None:
        if isinstance(message, Assignment):
            self._assignment = copy.deepcopy(message)  # the runner adds to its `found`
            self._answers: list[Any] = []
        else:
            self._answers.append(message)

    async def receive(self) -> Any:
        assignment, answers = copy.deepcopy((self._assignment, self._answers))
        questions: list[Any] = []

        def ask(question: Any) -> Any:
            if answers:
                return answers.pop(0)
            questions.append(question)
            raise Abandoned

        execution = Execution(assignment, _interpreter(), ask)
        try:
            for program in assignment.jobs:
                if (guessed := execution.run(program)) is not None:
                    return questions[0] if questions else guessed
        except Abandoned:
            return questions[0] if questions else Done([], [], {}, {})
        return execution.done()

    def kill(self) -> None:
        self.is_alive = False


async def _launch_inline() -> InlineWorker:
    return InlineWorker()


class FakeTransport(asyncio.Transport):
    def __init__(self, connection: RedisConnection) -> None:
        super().__init__()
        self.connection = connection
        self.out: list[bytes] = []
        self.high = 1 << 30
        self.reading = True
        self.closed = False
        self.socket: Any = None
        self.common_name: str | None = None

    @property
    def sent(self) -> bytes:
        return b"".join(self.out)

    def write(self, data: Any) -> None:
        self.out.append(bytes(data))
        if sum(map(len, self.out)) > self.high:
            self.connection.pause_writing()

    def drain(self) -> bytes:
        """The client has read all."""
        sent = self.sent
        self.out.clear()
        self.connection.resume_writing()
        return sent

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        assert high is not None
        self.high = high

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return {"peername": ("127.0.0.1", 5), "socket": self.socket, "common_name": self.common_name}.get(name, default)

    def pause_reading(self) -> None:
        self.reading = False

    def resume_reading(self) -> None:
        self.reading = True

    def close(self) -> None:
        self.closed = True

    def abort(self) -> None:
        self.closed = True

    def get_write_buffer_size(self) -> int:
        return sum(map(len, self.out))

    def is_closing(self) -> bool:
        return self.closed


class RedisRig:
    """A gateway on the leader of three. The peers acknowledge when `rig.commit_all` or `settle` says so."""

    def __init__(self, mode: str, errors: str = "detailed", cluster_version: int = PRESENT.highest) -> None:
        self.rig = Rig(voters=3)
        self._cluster_version = PRESENT.cluster_version(cluster_version)
        self.holdings = Holdings()
        self.crashes: list[BaseException] = []
        self._mode = mode
        self._errors = errors

    async def start(self) -> RedisRig:
        await self.rig.start()
        await self.rig.lead()
        self.rig.replica.propose_cluster_version(self._cluster_version, lambda token, result: None, None)
        await self.rig.commit_all()
        peers = {0: "a:1", 1: "a:2", 2: "a:3"}
        options = DaemonOptions(
            "shardkv", 0, "a:1", peers, "data", gid=1, redis_listen="a:11", redis_mode=self._mode, controllers=("c:1",)
        )
        options = replace(options, redis_errors=self._errors)
        self.role = FakeRole(self.rig)
        tasks = Tasks(lambda name, error: self.crashes.append(error))
        role, rng = cast(Any, self.role), random.Random(1)
        self.logins = Logins(replace(options, cluster_key=ClusterKey([b"k" * 32])), self.rig.store, role.machine.users)
        self.logins.confirm()
        slow_log = SlowLog("rig", options.slow_threshold_s, asyncio.get_running_loop().time)
        context = GatewayContext(
            options, role.machine, self.rig.store, self.logins, slow_log, tasks, rng, 1, self.holdings, None
        )
        listener = RedisListener(context, _launch_inline)
        listener.use_role(role)
        self.gateway = listener.gateway
        self.executor = self.gateway.executor
        self.remote = FakeRemote(self.gateway)
        self.executor.remote = cast(Any, self.remote)
        return self

    def connect(self) -> tuple[RedisConnection, FakeTransport]:
        connection = RedisConnection(self.gateway, self.holdings)
        transport = FakeTransport(connection)
        connection.connection_made(transport)
        return connection, transport

    def send(self, *commands: str | list[str]) -> FakeTransport:
        """Send a pipeline on a new connection."""
        connection, transport = self.connect()
        connection.data_received(many(*commands))
        return transport

    async def call(self, *commands: str | list[str]) -> list[Any]:
        """Send a pipeline on a new connection, and return the replies."""
        transport = self.send(*commands)
        await self.settle()
        return decoded(transport.sent)

    async def settle(self) -> None:
        for _ in range(6):
            await self.rig.commit_all()

    async def lock(self, key: bytes) -> None:
        """Have a transaction over several groups prepare a write of the key."""
        command = [TXN_PREPARE, make_txid(1 << 40, b"x" * 8), 1, 1, [[0, [], [[key, b"theirs"]]]]]
        self.rig.submit_raw(command, "prepared")
        await self.rig.commit_all()
        assert self.rig.answers[-1] == ("prepared", [0, 1])

    def step_down(self) -> None:
        """Have an up-to-date peer campaign in a later term."""
        raft = self.rig.replica.raft
        self.rig.replica.step(RequestVote(raft.term + 5, 1, raft.last_index + 5, raft.term, False, True))

    async def become_follower(self) -> None:
        self.step_down()
        await self.rig.until(lambda: not self.rig.replica.is_leader)


def on_a_leader(
    script: Callable[[RedisRig], Awaitable[None]],
    mode: str = "plain",
    errors: str = "detailed",
    cluster_version: int = PRESENT.highest,
) -> None:
    """Run `script` in virtual time. `mode` is that of `--redis-mode`, and `errors` that of `--redis-errors`."""
    rig = RedisRig(mode, errors, cluster_version)

    async def run() -> None:
        await script(await rig.start())

    try:
        run_virtual(run())
    finally:
        if rig.crashes:
            raise rig.crashes[0]


def many(*commands: str | list[str]) -> bytes:
    """Encode commands as one chunk. A string is split at its blanks."""
    return b"".join(packed(*(command.split() if isinstance(command, str) else command)) for command in commands)


def admitted(request: str | Request) -> Command:
    """Return the command that a new session gets for this request."""
    session = Session(1, is_cluster=False)
    session.login.is_checked = False
    return admit(session, request.encode().split() if isinstance(request, str) else request)


def decoded(data: bytes) -> list[Any]:
    """Parse RESP. An error becomes a str, unlike all other replies."""
    reader = hiredis.Reader(replyError=str)
    reader.feed(bytes(data))
    replies = []
    while (reply := reader.gets()) is not False:
        replies.append(reply)
    return replies
