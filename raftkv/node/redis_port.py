"""Keeps a node's Redis address served, and says why if it isn't.

The node opens the listening sockets, and lends them to one of its shardkv daemons, which costs no extra hop. While none
can serve, the node accepts the clients itself, and forwards them (`redis_proxy.py`). It keeps its own descriptors
throughout, so a client that connects during a handover waits in the backlog instead of being refused.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Sequence
from typing import Final

from raftkv.daemons.tasks import Tasks
from raftkv.node.children import Child, Process
from raftkv.node.front import listen_reason
from raftkv.node.redis_proxy import RedisProxy
from raftkv.protocol.addresses import parse_address
from raftkv.protocol.node_records import SHARDKV, AssignmentState
from raftkv.protocol.replies.nodes import ReplicaStatus
from raftkv.protocol.transport.descriptors import backlog
from raftkv.protocol.transport.listening import open_sockets, serve

INTERVAL_S: Final = 1.0
STARTING_INTERVAL_S: Final = 0.1
"""The interval while shardkv daemons of the node run, but none has the sockets."""
GRACE_S: Final = 10.0
"""How long a closed address is left to a daemon that starts, and an open one stays open without a daemon."""
RESTART_S: Final = 5.0
"""How long clients wait for a holder that has exited: its return would disconnect forwarded clients."""


class RedisPort:
    """`children()` returns all of the node's replicas.

    `problem` says why clients aren't served, and is empty while they are. It `is_lasting` unless the node is just
    waiting for its own daemons. A node that `is_decommissioned` forwards only as long as its present daemon serves.
    """

    def __init__(self, address: str, proxy: RedisProxy, children: Callable[[], Sequence[Child]], tasks: Tasks) -> None:
        self.proxy = proxy
        self._address = address
        self._children = children
        self._tasks = tasks
        self._loop = asyncio.get_running_loop()
        self._sockets: list[socket.socket] = []
        self._holder: Process | None = None
        """The daemon that the sockets are lent to."""
        self._forwarding: Tasks | None = None
        self._servers: list[asyncio.Server] = []
        self._waiting = f"nothing serves Redis clients at {address} yet"
        self.problem = self._waiting
        self.is_decommissioned = False

    @property
    def is_lasting(self) -> bool:
        return self.problem not in ("", self._waiting)

    @property
    def is_forwarding(self) -> bool:
        return bool(self._servers) and not self.problem

    async def run(self) -> None:
        try:
            while True:
                await self._tend()
                is_starting = self._holder is None and any(each.process is not None for each in self._own())
                await asyncio.sleep(STARTING_INTERVAL_S if is_starting else INTERVAL_S)
        finally:
            self.problem = self._waiting
            self._close()

    def _own(self) -> list[Child]:
        return [each for each in self._children() if each.assignment.group.role == SHARDKV]

    async def _tend(self) -> None:
        """Forwarding has a task of its own, so that no slow peer delays a daemon that is ready."""
        running = (each.process for each in self._own() if not each.is_stopping)
        statuses = {process: process.status() for process in running if process is not None}
        before, self._holder = self._holder, self._choose(statuses)
        for process, status in statuses.items():
            if process is not self._holder and status is not None and status.has_redis:
                process.lend([])
        if self._holder is not None:
            if self._forwarding is not None:
                await self._forwarding.cancel_all()
                self._forwarding = None
            self.problem = await self._lend(self._holder, statuses[self._holder], is_new=self._holder is not before)
        elif self._forwarding is None:
            self.problem, self._forwarding = self._waiting, self._tasks.child()
            delay_s = GRACE_S if not self._sockets else 0.0 if before in statuses else RESTART_S
            self._forwarding.start(self._forward(delay_s), "forward Redis clients")

    def _choose(self, statuses: dict[Process, ReplicaStatus | None]) -> Process | None:
        """Keep a holder that is silent or unready: all clients should reach the same daemon."""
        if self._holder in statuses:
            status = statuses[self._holder]
            if status is None or status.has_redis or status.wants_redis:
                return self._holder
        return next((each for each, status in statuses.items() if status is not None and status.wants_redis), None)

    async def _lend(self, holder: Process, status: ReplicaStatus | None, *, is_new: bool) -> str:
        if status is None:
            return self._waiting
        if status.has_redis:
            return ""
        if problem := await self._open():
            return problem
        holder.lend(self._sockets)
        return "" if is_new else self._waiting

    async def _forward(self, delay_s: float) -> None:
        """Open the address only with a daemon to forward to, because scripts take an open port for a working one.

        While the node has a voter, leave it `delay_s` to become ready after another daemon has been found.
        """
        closing = self._loop.call_later(GRACE_S, self._close)
        begins_s = self._loop.time() + delay_s
        try:
            while True:
                reason = await self.proxy.aim()
                has_voter = any(each.assignment.state is AssignmentState.ACTIVE for each in self._own())
                if reason != "":
                    begins_s = self._loop.time() + delay_s
                    self.problem = self._waiting if has_voter or reason is None else self._without_daemon(reason)
                    if self.is_decommissioned:  # it will find no other daemon, and clients would retry LOADING here
                        self._close()
                        return
                elif not self._servers and has_voter and self._loop.time() < begins_s:
                    self.problem = self._waiting
                else:
                    closing.cancel()
                    self.problem = await self._open(accepts=True)
                await asyncio.sleep(INTERVAL_S)
        finally:
            closing.cancel()
            self._stop_accepting()
            self.proxy.disconnect()

    def _without_daemon(self, reason: str) -> str:
        return f"it has no daemon for the Redis clients at {self._address}, and no other node's is ready: {reason}"

    async def _open(self, *, accepts: bool = False) -> str:
        try:
            if not self._sockets:
                self._sockets = await open_sockets(*parse_address(self._address), backlog())
            if accepts:
                for each in self._sockets[len(self._servers) :]:
                    self._servers.append(await serve(self.proxy.accept, each.dup(), backlog()))
        except OSError as error:
            return f"it can't listen on {self._address} for Redis clients: {listen_reason(error)}"
        return ""

    def _stop_accepting(self) -> None:
        while self._servers:
            self._servers.pop().close()

    def _close(self) -> None:
        while self._sockets:
            self._sockets.pop().close()
