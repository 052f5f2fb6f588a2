"""An echo server on loopback, and TLS connections in memory."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from raftkv.protocol.messages import Hello, decode_request, encode_hello_reply, encode_reply
from raftkv.protocol.tls import Tls
from raftkv.protocol.transport.connection import Connection, Server
from tests.protocol.certificates import Files
from tests.protocol.loops import until


class Listening:
    """A server that says hello and echoes; `lost` is why connections ended."""

    def __init__(self) -> None:
        self.lost: list[Exception | None] = []
        self.names: list[str | None] = []
        self.address = ""

    async def start(self, files: Files | None, *, clients_optional: bool = False, **options: Any) -> Server:
        context = Tls.load(*files, clients_optional=clients_optional).server if files is not None else None
        self.server = await Server.listen("127.0.0.1", 0, self._on_connection, ssl=context, **options)
        self.address = f"127.0.0.1:{self.server.port}"
        return self.server

    async def stop(self) -> None:
        self.server.abort()
        await until(lambda: not self.server.connections)

    def _on_connection(self, connection: Connection) -> None:
        connection.on_frame = self._on_frame
        connection.on_lost = lambda connection, error: self.lost.append(error)

    def _on_frame(self, connection: Connection, frame: list[Any]) -> None:
        if frame[0] == 1:
            self.names.append(connection.certificate_name())
            connection.send(encode_hello_reply(Hello(role="controller", replica=1)))
        else:
            request_id, _, body = decode_request(frame)
            connection.send(encode_reply(request_id, body))


class Wire(asyncio.Transport):
    """What one end writes, for the other to read."""

    def __init__(self) -> None:
        super().__init__()
        self.sent = bytearray()
        self.closed = False
        self.reading = True

    def write(self, data: Any) -> None:
        assert not self.closed
        self.sent += data

    def get_write_buffer_size(self) -> int:
        return len(self.sent)

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None: ...

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return default

    def pause_reading(self) -> None:
        self.reading = False

    def resume_reading(self) -> None:
        self.reading = True

    def is_closing(self) -> bool:
        return self.closed

    def close(self) -> None:
        self.closed = True

    def abort(self) -> None:
        self.closed = True


@contextmanager
def piped(*paths: str) -> Iterator[str]:
    read, write = os.pipe()
    with open(read):
        with open(write, "wb") as pipe:
            pipe.writelines(Path(path).read_bytes() for path in paths)
        yield f"/dev/fd/{read}"
