"""A server either listens, or its creation fails."""

from __future__ import annotations

import asyncio
import errno
import socket

import pytest

from raftkv.protocol.transport.connection import listen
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
