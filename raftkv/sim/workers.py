"""The worker processes that run Lua scripts for simulated daemons.

They are real processes. The simulation blocks while one runs, so no virtual time passes. A batch leaves no state in its
worker, so all daemons of all seeds share a few workers, and a history doesn't depend on which worker is used.
"""

from __future__ import annotations

import os
import weakref
from collections import defaultdict
from contextlib import ExitStack
from typing import Any

from raftkv.daemons.gateway import GatewayContext
from raftkv.redis.listener import RedisListener
from raftkv.redis.scripting.messages import Done, Failed, Guessed, framed, read_message
from raftkv.redis.scripting.pool import Worker, spawn


class _Process:
    """A worker's process. It ends when nobody has it any more, as after the crash of a simulated daemon."""

    def __init__(self) -> None:
        process, self.socket = spawn()
        self.incoming = self.socket.makefile("rb")
        ending = ExitStack()
        for end in (process.wait, process.kill, self.socket.close, self.incoming.close):
            ending.callback(end)
        weakref.finalize(self, ending.close)
        read_message(self.incoming)


_idle: defaultdict[int, list[_Process]] = defaultdict(list)
"""The processes that have no batch, by the id of their parent: the child of a fork needs its own."""


class SimWorker:
    """A worker that has a process only while it runs a batch."""

    def __init__(self) -> None:
        self.is_alive = True
        self.is_computing = False
        self._process: _Process | None = None

    def send(self, message: Any) -> None:
        if self._process is None:
            idle = _idle[os.getpid()]
            self._process = idle.pop() if idle else _Process()
        self._process.socket.sendall(framed(message))

    async def receive(self) -> Any:
        assert self._process is not None
        try:
            message = read_message(self._process.incoming)
        except EOFError:
            return Failed("its process has ended")
        if isinstance(message, (Done, Guessed)):
            _idle[os.getpid()].append(self._process)
            self._process = None
        return message

    def kill(self) -> None:
        self.is_alive = False
        self._process = None


async def launch_worker() -> Worker:
    return SimWorker()


def make_gateway(context: GatewayContext) -> RedisListener:
    """Create the Redis gateway of a simulated daemon, which runs its scripts in these workers."""
    return RedisListener(context, launch_worker)
