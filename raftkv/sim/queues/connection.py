"""A simulated Redis connection that observes both of its ends.

The gateway's guarantees end when it hands a reply to the kernel. So the history records each reply at that moment,
even if the client never reads it. A reply that is written after the gateway has read the client's EOF doesn't count.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Any

import hiredis

from raftkv.sim.network import SimTransport
from raftkv.sim.workloads.redis_user import encode_command

Arguments = Sequence[bytes]


class Connection(asyncio.Protocol):
    """Sends one pipeline at a time."""

    def __init__(self) -> None:
        self.quits = False
        """Whether QUIT follows the next pipeline. Its reply is ignored."""
        self._transport: SimTransport | None = None
        self._reader = hiredis.Reader()
        self._replies: list[Any] = []
        self._expected = 0
        self._on_written: Callable[[list[Any]], None] = lambda replies: None
        self._unread_bytes = 0
        self._was_served = False
        self._received: asyncio.Future[bool] | None = None

    @property
    def is_open(self) -> bool:
        """Whether the client takes the connection for open."""
        return self._transport is not None and not self._transport.is_closing()

    @property
    def is_intact(self) -> bool:
        """Whether both ends are open, and data still gets through."""
        near = self._transport
        return near is not None and not (near.gone or near.into.sender.gone or near.out.lost or near.into.lost)

    @property
    def is_cut_off(self) -> bool:
        """Whether the server's end has closed or died, even if the client can't know that yet."""
        return self._transport is not None and self._transport.into.sender.gone

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, SimTransport)
        self._transport = transport
        transport.into.tap = self._written

    def connection_lost(self, error: Exception | None) -> None:
        self._end(False)

    def data_received(self, data: bytes) -> None:
        self._unread_bytes -= len(data)
        if not self._unread_bytes and len(self._replies) == self._expected:
            self._end(True)

    async def ask(
        self, commands: Sequence[Arguments], on_written: Callable[[list[Any]], None], timeout_s: float | None
    ) -> bool:
        """Send commands, and return whether all replies arrived in time. If not, the connection is closed.

        `on_written` gets the replies once the gateway has written them all, which may be after this has returned.
        """
        assert self._transport is not None and self.is_open
        self._replies, self._expected, self._on_written = [], len(commands), on_written
        self._received = asyncio.get_running_loop().create_future()
        self._transport.write(b"".join(map(encode_command, commands)) + (b"QUIT\r\n" if self.quits else b""))
        try:
            async with asyncio.timeout(timeout_s):
                return await self._received
        except TimeoutError:
            self.close()
            return False

    def close(self) -> None:
        if self._transport is not None:
            self._transport.abort()

    def reset(self) -> None:
        if self._transport is not None:
            self._transport.network.reset(self._transport)

    def _written(self, data: bytes) -> None:
        assert self._transport is not None
        if self._transport.into.sender.has_read_eof:
            return
        self._unread_bytes += len(data)
        self._reader.feed(data)
        while (reply := self._reader.gets()) is not False:
            if self.quits and len(self._replies) == self._expected and reply == b"OK":
                continue
            if not isinstance(reply, hiredis.ReplyError):
                self._was_served = True
            elif not self._was_served and str(reply).startswith("NOAUTH Authentication required within"):
                continue  # the login timeout, which answers no command; the gateway then closes the connection
            self._replies.append(reply)
            assert len(self._replies) <= self._expected, f"a reply without a command: {reply!r}"
            if len(self._replies) == self._expected:
                self._on_written(self._replies)

    def _end(self, is_answered: bool) -> None:
        if self._received is not None and not self._received.done():
            self._received.set_result(is_answered)
