"""A Redis client that shows everything: one socket, bytes out, replies in as they are."""

from __future__ import annotations

import re
import socket
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import TracebackType
from typing import Any

import hiredis

from tests.ports import free_port
from tests.waiting import HANG_S, attempts, wait_until

TOO_LATE = re.compile(
    "LOADING nothing was applied.*"
    "(timed out in the queue|past its client's deadline|processes .* in use|process is still starting)"
)
"""The reply to a script that missed the gateway's deadline, as any may on a busy machine."""
OVERRAN = re.compile("ERR Script killed, and nothing was written: it ran for .* and missed its deadline")
"""The reply if the script itself used up that time, as one over large collections may on a busy machine."""


def missed_deadline(error: str) -> bool:
    return bool(TOO_LATE.match(error) or OVERRAN.match(error))


class Resp:
    """A connection to a Redis listener on loopback."""

    def __init__(self, port: int, timeout_s: float = HANG_S) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port), timeout=timeout_s)
        self._reader = hiredis.Reader()

    def send(self, data: bytes) -> None:
        self.socket.sendall(data)

    def reply(self) -> Any:
        """The next one; an error is a hiredis.ReplyError. Raise EOFError when the connection has ended."""
        while (value := self._reader.gets()) is False:
            data = self.socket.recv(1 << 16)
            if not data:
                raise EOFError
            self._reader.feed(data)
        return value

    def ask(self, *words: bytes | str | int) -> Any:
        """Return the reply to one command. Retry a script that timed out without effect, as client libraries do."""
        for _ in attempts(words[0]):
            reply = self.ask_once(*words)
            is_late = isinstance(reply, hiredis.ReplyError) and missed_deadline(str(reply))
            if not (is_late and "eval" in str(words[0]).lower()):
                return reply

    def ask_once(self, *words: bytes | str | int) -> Any:
        self.send(packed(*words))
        return self.reply()

    def wait_for_worker(self) -> None:
        """Have the node start a script worker. On a busy machine that can make a first script miss its deadline."""

        def runs_scripts() -> bool:
            reply = self.ask_once("eval", "return 1", 0)
            assert reply == 1 or TOO_LATE.match(str(reply)), reply
            return reply == 1

        wait_until(runs_scripts)

    def rest(self) -> bytes:
        """All that comes until the other end closes."""
        received = b""
        while data := self.socket.recv(1 << 16):
            received += data
        return received

    def close(self) -> None:
        self.socket.close()

    def __enter__(self) -> Resp:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, where: TracebackType | None
    ) -> None:
        self.close()


def packed(*words: bytes | str | int) -> bytes:
    """A command as Redis' clients send it."""
    encoded = [word if isinstance(word, bytes) else str(word).encode() for word in words]
    return b"*%d\r\n" % len(encoded) + b"".join(b"$%d\r\n%b\r\n" % (len(word), word) for word in encoded)


@contextmanager
def redis_server(folder: Path, *options: object) -> Iterator[int]:
    """A real Redis, without files; its port."""
    port = free_port()
    server = subprocess.Popen(
        list(
            map(str, ["redis-server", "--port", port, "--bind", "127.0.0.1", "--save", "", "--dir", folder, *options])
        ),
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    )
    try:
        deadline_s = time.monotonic() + HANG_S
        while True:
            try:
                with Resp(port) as resp:
                    assert resp.ask("PING") == b"PONG"
                    break
            except OSError:
                assert server.poll() is None, "redis-server has ended"
                assert time.monotonic() < deadline_s, "redis-server doesn't answer"
                time.sleep(0.02)
        yield port
    finally:
        server.kill()
        server.wait()
