"""Copies bytes between a Redis client and its tunnel to a daemon, whose format `redis/tunnel.py` describes.

Each side's backpressure pauses the other. A reply must never be confirmed before it has reached the client's socket.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final, cast

from raftkv.protocol.addresses import format_address
from raftkv.protocol.limits import CLOSE_TIMEOUT_S, LOGIN_TIMEOUT_S
from raftkv.protocol.node_messages import END_OF_INPUT, TUNNEL_HEADER, Origin
from raftkv.protocol.transport.connection import keep_alive
from raftkv.protocol.transport.descriptors import shortage

CONFIRM_S: Final = 0.01
"""Replies are confirmed with the client's next request, or after this long."""
HANDSHAKE_S_MAX: Final = 60.0


class ForwardedClient(asyncio.Protocol):
    """`forward` is called at the client's first bytes, because its certificate is known only then."""

    def __init__(self, clients: dict[ForwardedClient, None], forward: Callable[[ForwardedClient], None]) -> None:
        self.origin: Origin
        self.transport: asyncio.Transport
        self._clients = clients
        self._forward = forward
        self._loop = asyncio.get_running_loop()
        self._upstream: asyncio.Transport | None = None
        self._first: list[bytes] = []
        self._timer: asyncio.TimerHandle | None = None
        self._is_silent = True
        self._written_bytes = self._sent_bytes = 0

    def is_silent(self) -> bool:
        return self._is_silent

    def refuse(self, text: str) -> None:
        if not self.transport.is_closing():
            self.transport.write(f"-{text}\r\n".encode())
            self.close()

    def close(self) -> None:
        _close(self.transport)

    # ---- from the client

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        keep_alive(transport.get_extra_info("socket"))
        self._clients[self] = None
        self._timer = self._loop.call_later(LOGIN_TIMEOUT_S, self._on_silence, self._loop.time() + HANDSHAKE_S_MAX)
        if shortage(self.transport, is_client=True) is not None:
            self.refuse("ERR max number of clients reached")

    def _on_silence(self, deadline_s: float) -> None:
        """The daemon decides how long a silent client may stay."""
        if not getattr(self.transport, "is_handshaking", False):
            self._begin()
        elif self._loop.time() < deadline_s:
            self._timer = self._loop.call_later(LOGIN_TIMEOUT_S, self._on_silence, deadline_s)
        else:
            self.transport.abort()

    def data_received(self, data: bytes) -> None:
        if self._upstream is not None:
            self._send(len(data), data)
        else:
            self._first.append(data)
            self._begin()

    def _begin(self) -> None:
        if self._is_silent and not self.transport.is_closing():
            self._is_silent = False
            self._cancel_timer()
            peer, own = (self.transport.get_extra_info(name) or ("", 0) for name in ("peername", "sockname"))
            certificate = self.transport.get_extra_info("common_name")
            self.origin = Origin(format_address(*peer[:2]), format_address(*own[:2]), certificate)
            self.transport.pause_reading()
            self._forward(self)

    def eof_received(self) -> bool:
        self._send(END_OF_INPUT)
        return self._upstream is not None

    def pause_writing(self) -> None:
        if self._upstream is not None:
            self._upstream.pause_reading()

    def resume_writing(self) -> None:
        if self._upstream is not None:
            self._upstream.resume_reading()

    def connection_lost(self, error: Exception | None) -> None:
        self._clients.pop(self, None)
        self._cancel_timer()
        if self._upstream is not None:
            self._send(0)
            _close(self._upstream)
            self._upstream = None

    # ---- from the daemon

    def on_tunnel(self, upstream: asyncio.Transport) -> None:
        self._upstream, first, self._first = upstream, b"".join(self._first), []
        self._send(len(first), first)
        if self.transport.is_closing():
            self.connection_lost(None)
        else:
            self.transport.resume_reading()

    def on_reply(self, data: bytes) -> None:
        if not self.transport.is_closing():
            self.transport.write(data)
            self._written_bytes += len(data)
            self._note_sent()
            self._timer = self._timer or self._loop.call_later(CONFIRM_S, self._confirm)

    def on_tunnel_lost(self) -> None:
        self._upstream = None
        self.close()

    def _note_sent(self) -> None:
        if not self.transport.is_closing() and not self.transport.get_write_buffer_size():
            self._sent_bytes = self._written_bytes

    def _confirm(self) -> None:
        self._timer = None
        self._note_sent()
        self._send(0)
        if self._sent_bytes < self._written_bytes:
            self._timer = self._loop.call_later(10 * CONFIRM_S, self._confirm)

    def _send(self, length: int, data: bytes = b"") -> None:
        if self._upstream is not None and not self._upstream.is_closing():
            self._upstream.write(TUNNEL_HEADER.pack(self._sent_bytes, length) + data)

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None


class Upstream(asyncio.Protocol):
    """The node's end of a client's tunnel."""

    def __init__(self, client: ForwardedClient) -> None:
        self._client = client

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._client.on_tunnel(cast(asyncio.Transport, transport))

    def data_received(self, data: bytes) -> None:
        self._client.on_reply(data)

    def pause_writing(self) -> None:
        if not self._client.transport.is_closing():
            self._client.transport.pause_reading()

    def resume_writing(self) -> None:
        if not self._client.transport.is_closing():
            self._client.transport.resume_reading()

    def connection_lost(self, error: Exception | None) -> None:
        self._client.on_tunnel_lost()


def _close(transport: asyncio.Transport) -> None:
    if not transport.is_closing():
        transport.close()
        asyncio.get_running_loop().call_later(CLOSE_TIMEOUT_S, transport.abort)
