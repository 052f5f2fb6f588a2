"""A daemon's pool of worker processes. The first starts with the first client, and others only while jobs wait."""

from __future__ import annotations

import asyncio
import pickle
import signal
import socket
import subprocess
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Protocol

from raftkv.daemons.tasks import Tasks
from raftkv.protocol.errors import Busy
from raftkv.redis.scripting.messages import CPU_S_MAX, LENGTH_BYTES, Failed, framed
from raftkv.redis.wire.errors import SPLIT_IT
from raftkv.storage.children import kill_and_reap, spawn_module

WORKERS_MAX = 8
"""How many scripts run at one daemon at the same time. Further ones wait."""
GROW_S = 0.05
"""Another worker is started when a job has waited for so long."""
IDLE_S = 60.0
"""Once in this time one worker is ended, if several have nothing to do."""
POLL_S = 0.005
EXTERNAL_SIGNALS = (signal.SIGKILL, signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT)
"""Signals from an operator, a supervisor or the OOM killer. The script is not at fault, so its client may retry."""


class Worker(Protocol):
    """The daemon's end of a worker. The simulator has its own kind, for which no virtual time passes."""

    @property
    def is_alive(self) -> bool: ...

    @property
    def is_computing(self) -> bool:
        """Whether the process is using a CPU or waiting for one, as far as the system tells."""

    def send(self, message: Any) -> None: ...

    async def receive(self) -> Any:
        """Return the worker's next message; `Failed` if its process has ended."""

    def kill(self) -> None: ...


Launch = Callable[[], Awaitable[Worker]]
"""Starts a worker, and returns it when it is ready. Raises OSError if that isn't possible."""


def spawn() -> tuple[subprocess.Popen[bytes], socket.socket]:
    """Start a worker's process with the modules of this one. Return it, and the socket that leads to it."""
    return spawn_module("raftkv.redis.worker.process")


class ProcessWorker:
    """A worker with which the event loop talks while it serves others."""

    def __init__(
        self, process: subprocess.Popen[bytes], reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        self._process = process
        self._reader = reader
        self._writer = writer

    @classmethod
    async def launch(cls) -> Worker:
        process, ours = spawn()
        worker = cls(process, *await asyncio.open_unix_connection(sock=ours))
        try:
            if isinstance(greeting := await worker.receive(), Failed):
                raise OSError(greeting.reason + ("" if greeting.is_transient else "; is the lupa package installed?"))
        except BaseException:
            worker.kill()
            raise
        return worker

    @property
    def is_alive(self) -> bool:
        return not self._writer.is_closing() and not self._reader.at_eof()

    @property
    def is_computing(self) -> bool:
        try:
            return Path(f"/proc/{self._process.pid}/stat").read_bytes().rpartition(b") ")[2].startswith(b"R")
        except OSError:
            return False

    def send(self, message: Any) -> None:
        if self.is_alive:
            self._writer.write(framed(message))

    async def receive(self) -> Any:
        try:
            length = int.from_bytes(await self._reader.readexactly(LENGTH_BYTES))
            return pickle.loads(await self._reader.readexactly(length))
        except (EOFError, OSError):
            while (status := self._process.poll()) is None:  # noqa: ASYNC110 - rare, and short
                await asyncio.sleep(POLL_S)
            if status == -signal.SIGPROF:
                return Failed(f"it used more than {CPU_S_MAX:g} s of CPU time; {SPLIT_IT}")
            return Failed(f"its worker process exited with status {status}", is_transient=-status in EXTERNAL_SIGNALS)

    def kill(self) -> None:
        kill_and_reap(self._process)
        self._writer.close()


class Pool:
    """Lends workers, in the order in which they are asked for."""

    def __init__(self, launch: Launch, tasks: Tasks) -> None:
        self._launch = launch
        self._tasks = tasks
        self._workers: list[Worker] = []
        self._idle: list[Worker] = []
        self._waiting: deque[asyncio.Future[Worker]] = deque()
        self._is_growing = self._is_started = False
        self._replacements: dict[asyncio.Task[None], bytes] = {}
        """The launches that replace a killed worker, each with the user whose script it was running."""

    def start(self) -> None:
        """Start the first worker before a script needs it: on a busy machine, that can outlast a script's deadline."""
        if not self._is_started and not self._is_growing:
            self._is_started = self._is_growing = True
            self._tasks.start(self._start(), "redis-workers")

    async def borrow(self, identity: bytes = b"") -> Worker:
        """Return a worker, which has to be given back whatever becomes of it. Raise Busy if none can be started.

        A user whose script has cost a worker waits for the replacement, and leaves the others to other users.
        """
        if owed := [task for task, culprit in self._replacements.items() if culprit == identity]:
            await asyncio.wait(owed)
        while self._idle:
            if (worker := self._idle.pop()).is_alive:
                return worker
            self.give_back(worker)
        turn: asyncio.Future[Worker] = asyncio.get_running_loop().create_future()
        self._waiting.append(turn)
        if not self._is_growing:
            self._is_growing = True
            self._tasks.start(self._grow(), "redis-workers")
        try:
            return await turn
        except asyncio.CancelledError:
            if turn.done() and not turn.cancelled() and turn.exception() is None:
                self.give_back(turn.result())
            raise

    def obstacle(self) -> str:
        """Say why `borrow` has to wait."""
        if len(self._workers) < WORKERS_MAX:
            return "a script worker process is still starting"
        return "all script worker processes are in use"

    def give_back(self, worker: Worker, identity: bytes = b"") -> None:
        """Return a worker. `identity` is that of the user who has borrowed it; empty without a login."""
        if not worker.is_alive:
            self._end(worker)
            if identity:
                task = self._tasks.start(self._replace(), "redis-workers")
                self._replacements[task] = identity
                task.add_done_callback(self._replacements.pop)
        elif (turn := self._first_waiting()) is not None:
            turn.set_result(worker)
        else:
            self._idle.append(worker)

    async def watch(self) -> None:
        """End workers that aren't needed, until cancelled. Then end all."""
        try:
            while True:
                await asyncio.sleep(IDLE_S)
                if len(self._idle) > 1:
                    self._end(self._idle.pop(0))
        finally:
            for worker in self._workers:
                worker.kill()

    def _end(self, worker: Worker) -> None:
        worker.kill()
        self._workers.remove(worker)

    def _first_waiting(self) -> asyncio.Future[Worker] | None:
        while self._waiting and self._waiting[0].done():
            self._waiting.popleft()
        return self._waiting[0] if self._waiting else None

    async def _start(self) -> None:
        await self._replace()
        await self._grow()

    async def _replace(self) -> None:
        with suppress(OSError):  # `_grow` reports it to those who wait
            self._add(await self._launch())

    def _add(self, worker: Worker) -> None:
        self._workers.append(worker)
        self.give_back(worker)

    async def _grow(self) -> None:
        while self._first_waiting() is not None:
            last = self._waiting[-1]
            if self._workers or self._replacements:
                await asyncio.sleep(GROW_S)
                if last.done() or len(self._workers) + len(self._replacements) >= WORKERS_MAX:
                    continue
            try:
                worker = await self._launch()
            except OSError as error:
                while not self._workers and (turn := self._first_waiting()) is not None:
                    turn.set_exception(Busy(f"can't start a script worker process: {error}"))
            else:
                self._add(worker)
        self._is_growing = False
