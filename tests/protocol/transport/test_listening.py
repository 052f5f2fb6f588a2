"""A server either listens, or its creation fails."""

from __future__ import annotations

import asyncio
import errno
import os
import socket
import time
from contextlib import ExitStack, asynccontextmanager

import pytest

from raftkv.protocol.transport import descriptors, listening
from raftkv.protocol.transport.listening import ACCEPT_INTERVAL_S, ACCEPTS_MAX, listen
from tests.ports import free_port
from tests.protocol.loops import both_loops, run


@both_loops
def test_port_that_is_taken_between_bind_and_listen_is_an_error(loop: str, monkeypatch: pytest.MonkeyPatch) -> None:
    port = free_port()

    def bind_and_lose(self: socket.socket, address: tuple[str, int]) -> None:
        bind(self, address)
        rival.listen()

    async def main() -> None:
        monkeypatch.setattr(socket.socket, "bind", bind_and_lose)
        with pytest.raises(OSError, match="in use") as failure:
            await listen(asyncio.Protocol, "127.0.0.1", port, 1)
        assert failure.value.errno == errno.EADDRINUSE

    bind = socket.socket.bind
    with socket.socket() as rival:
        rival.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        rival.bind(("127.0.0.1", port))
        run(loop, main)


class Echo(asyncio.Protocol):
    def __init__(self, transports):
        self.transports = transports

    def connection_made(self, transport):
        self.transport = transport
        self.transports.append(transport)

    def data_received(self, data):
        self.transport.write(data)


@asynccontextmanager
async def backlog_of(count):
    """Yield a server, its transports, and `count` clients that have connected while the loop didn't run."""
    transports = []
    server = await listen(lambda: Echo(transports), "127.0.0.1", 0, 128)
    with ExitStack() as stack:
        clients = [stack.enter_context(socket.create_connection(server.sockets[0].getsockname())) for _ in range(count)]
        for client in clients:
            client.setblocking(False)
        yield server, transports, clients
        server.close()
        for _ in range(5):  # the last batch is still being attached
            await asyncio.sleep(0)
        for transport in transports:
            transport.abort()


@both_loops
def test_a_burst_of_connections_is_accepted_in_a_few_long_iterations(loop):
    async def main():
        async with backlog_of(100) as (_, transports, clients):
            for _ in range(10):
                time.sleep(ACCEPTS_MAX * ACCEPT_INTERVAL_S)
                await asyncio.sleep(0)
            assert len(transports) == 100
            for transport in transports:
                assert transport.get_extra_info("socket").getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
                assert not os.get_inheritable(transport.get_extra_info("socket").fileno())
            for client in clients:
                client.send(b"ping")
                assert await asyncio.get_running_loop().sock_recv(client, 4) == b"ping"

    run(loop, main)


@pytest.mark.parametrize("cause", ["few descriptors", "short iterations"])
def test_batches_stay_small_with(cause, monkeypatch):
    async def main():
        async with backlog_of(100) as (_, transports, _):
            if cause == "few descriptors":
                monkeypatch.setattr(descriptors, "limit", lambda: 4)
            else:
                monkeypatch.setattr(listening, "ACCEPT_INTERVAL_S", 1e6)
            for _ in range(10):
                time.sleep(ACCEPTS_MAX * ACCEPT_INTERVAL_S)
                await asyncio.sleep(0)
            assert 0 < len(transports) <= (20 if cause == "few descriptors" else ACCEPTS_MAX + 10)

    run("uvloop", main)


def test_a_batch_is_dropped_if_its_server_closes_first():
    async def main():
        async with backlog_of(3) as (server, transports, clients):
            while len(asyncio.all_tasks()) == 1:
                await asyncio.sleep(0)
            server.close()
            for client in clients[1:]:
                assert await asyncio.get_running_loop().sock_recv(client, 1) == b""
            assert len(transports) == 1

    run("uvloop", main)
