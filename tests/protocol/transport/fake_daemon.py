"""A server that completes the handshake and lets the test answer requests."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from raftkv.protocol.messages import Hello, decode_hello, decode_request, encode_hello_reply, encode_reply
from raftkv.protocol.transport.connection import Connection, Server
from tests.protocol.loops import until

SERVER_HELLO = Hello(role="controller", replica=1, cluster_id=b"c" * 16, store_id=b"s" * 16)

OnRequest = Callable[[Connection, int, int, list[Any]], None]


class Daemon:
    """Answers the handshake, then passes requests to `on_request`."""

    def __init__(self, on_request: OnRequest, on_hello: Callable[[Connection], None] | None = None) -> None:
        self.on_request = on_request
        self.on_hello = on_hello
        self.hellos: list[Hello] = []
        self.server: Server | None = None

    async def start(self) -> str:
        self.server = await Server.listen("127.0.0.1", 0, self._on_connection)
        return f"127.0.0.1:{self.server.port}"

    async def stop(self) -> None:
        assert self.server is not None
        self.server.abort()
        await until(lambda: not self.server or not self.server.connections)

    def _on_connection(self, connection: Connection) -> None:
        connection.on_frame = self._on_frame
        connection.on_lost = lambda connection, error: None

    def _on_frame(self, connection: Connection, frame: list[Any]) -> None:
        if frame[0] == 1:
            self.hellos.append(decode_hello(frame))
            if self.on_hello is not None:
                self.on_hello(connection)
            else:
                connection.send(encode_hello_reply(SERVER_HELLO))
            return
        self.on_request(connection, *decode_request(frame))


def echo(connection: Connection, request_id: int, verb: int, body: list[Any]) -> None:
    connection.send(encode_reply(request_id, [verb, *body]))
