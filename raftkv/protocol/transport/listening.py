"""Listening sockets that keep up with a burst of connections, also while the event loop is busy."""

from __future__ import annotations

import asyncio
import errno
import os
import socket
from collections.abc import Awaitable, Callable
from contextlib import ExitStack, closing, suppress
from typing import Any, cast

from raftkv.protocol.addresses import listening_hosts
from raftkv.protocol.transport.descriptors import is_reserved

Factory = Callable[[], asyncio.BaseProtocol]

ACCEPTS_MAX = 32
ACCEPT_INTERVAL_S = 0.001
"""A batch has one connection for each such interval since the previous batch, up to ACCEPTS_MAX. Accepting one takes
about 0.15 ms, so a flood leaves most of the loop's time to other work."""


async def listen(factory: Factory, host: str, port: int, backlog: int) -> asyncio.Server:
    """Return a server that is listening. Raise OSError.

    If another process begins to listen between our bind and our listen, uvloop closes the socket without an error.
    """
    loop = asyncio.get_running_loop()
    hosts = listening_hosts(host) if port else host  # each would take a free port of its own
    return await _start(factory, lambda each: loop.create_server(each, hosts, port, backlog=backlog))


async def open_sockets(host: str, port: int, backlog: int) -> list[socket.socket]:
    """Return listening sockets that several processes can `serve` in turn; meanwhile clients wait. Raise OSError."""
    loop = asyncio.get_running_loop()
    server = await loop.create_server(asyncio.Protocol, listening_hosts(host), port, start_serving=False)
    with closing(server), ExitStack() as on_error:
        sockets = [on_error.enter_context(closing(each.dup())) for each in server.sockets]
        if not sockets:
            raise OSError(errno.EAFNOSUPPORT, os.strerror(errno.EAFNOSUPPORT))
        for each in sockets:
            each.listen(backlog)
        on_error.pop_all()
    return sockets


async def serve(factory: Factory, listening: socket.socket, backlog: int) -> asyncio.Server:
    """Accept connections from a socket of `open_sockets`. The server takes over this descriptor."""
    loop = asyncio.get_running_loop()
    return await _start(factory, lambda each: loop.create_server(each, sock=listening, backlog=backlog))


async def _start(factory: Factory, create_server: Callable[[Factory], Awaitable[asyncio.Server]]) -> asyncio.Server:
    batches = _Batches(factory)
    is_uvloop = type(asyncio.get_running_loop()).__module__ == "uvloop"
    server = await create_server(batches.on_accepted if is_uvloop else factory)
    batches.server = server
    sockets = batches.sockets()
    if not sockets or None in sockets:
        server.close()
        number = errno.EADDRINUSE if sockets else errno.EAFNOSUPPORT
        raise OSError(number, os.strerror(number))
    return server


class _Batches:
    """Accepts the connections that wait behind one that uvloop has accepted.

    uvloop accepts only one per iteration. With long iterations, diallers time out in the backlog and queue up again,
    until the server accepts only connections that were already abandoned.
    """

    def __init__(self, factory: Factory) -> None:
        self.server: asyncio.Server | None = None
        self._factory = factory
        self._previous_s = float("-inf")
        self._loop = asyncio.get_running_loop()
        self._tasks: set[asyncio.Task[None]] = set()

    def sockets(self) -> list[Any]:
        """Return the listening sockets. There are none once the server is closed."""
        return [] if self.server is None else list(cast(Any, self.server).sockets or ())

    def on_accepted(self) -> asyncio.BaseProtocol:
        now_s = self._loop.time()
        size, self._previous_s = int(min((now_s - self._previous_s) / ACCEPT_INTERVAL_S, ACCEPTS_MAX)), now_s
        for each in self.sockets():
            listener = socket.socket(each.family, each.type, each.proto, each.fileno())
            try:
                with suppress(OSError):  # the backlog is empty, or uvloop meets the same error next
                    self._accept(listener, size)
            finally:
                listener.detach()
        return self._factory()

    def _accept(self, listener: socket.socket, count: int) -> None:
        for _ in range(count):
            accepted, _ = listener.accept()
            task = self._loop.create_task(self._attach(accepted))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
            if is_reserved(accepted.fileno()):  # it can be refused only some iterations later
                return

    async def _attach(self, accepted: socket.socket) -> None:
        if self.sockets():
            with suppress(OSError):
                await self._loop.connect_accepted_socket(self._factory, accepted)
                return
        accepted.close()
