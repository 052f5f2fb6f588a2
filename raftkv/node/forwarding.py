"""Copies bytes between a Redis client and its tunnel to a daemon, whose format `redis/tunnel.py` describes.

Each side's backpressure pauses the other. The node confirms a reply as a gateway does (`redis/blocking.py`): once it
has reached the client's socket, and the client has then sent more, has disconnected, or has been silent for CONFIRM_S.
So a popped element returns to its queue if the node fails or closes the connection before that.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final, cast

from raftkv.protocol.addresses import format_address
from raftkv.protocol.limits import CLOSE_TIMEOUT_S, CONFIRM_S, LOGIN_TIMEOUT_S
from raftkv.protocol.replies.nodes import END_OF_INPUT, TUNNEL_HEADER, Origin
from raftkv.protocol.transport.connection import keep_alive
from raftkv.protocol.transport.descriptors import shortage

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
        self._written_bytes = self._sent_bytes = self._confirmed_bytes = 0
        """The reply bytes that the transport has got, that the kernel has got, and that the daemon knows about."""
        self._sent_s = 0.0

    def is_silent(self) -> bool:
        return self._is_silent

    def refuse(self, text: str) -> None:
        if not self.transport.is_closing():
            self.transport.write(f"-{text}\r\n".encode())
            self.close()

    def close(self) -> None:
        """Close both connections, and confirm nothing more."""
        upstream, self._upstream = self._upstream, None
        if upstream is not None:
            _close(upstream)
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
            self._send(self._sent_bytes, len(data), data)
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
        self._send(self._sent_bytes, END_OF_INPUT)
        return self._upstream is not None

    def pause_writing(self) -> None:
        if self._upstream is not None:
            self._upstream.pause_reading()

    def resume_writing(self) -> None:
        if self._upstream is not None:
            self._note_sent()
            self._upstream.resume_reading()

    def connection_lost(self, error: Exception | None) -> None:
        self._clients.pop(self, None)
        self._cancel_timer()
        self._send(self._sent_bytes)
        self.close()

    # ---- from the daemon

    def on_tunnel(self, upstream: asyncio.Transport) -> None:
        self._upstream, first, self._first = upstream, b"".join(self._first), []
        self._send(0, len(first), first)
        if self.transport.is_closing():
            self.connection_lost(None)
        else:
            self.transport.set_write_buffer_limits(0)  # `resume_writing` then says that the kernel has all replies
            self.transport.resume_reading()

    def on_reply(self, data: bytes) -> None:
        if not self.transport.is_closing():
            self.transport.write(data)
            self._written_bytes += len(data)
            self._note_sent()

    def _note_sent(self) -> None:
        if not self.transport.is_closing() and not self.transport.get_write_buffer_size():
            self._sent_bytes, self._sent_s = self._written_bytes, self._loop.time()
            self._confirm_later()

    def _confirm_later(self) -> None:
        if self._timer is None and self._confirmed_bytes < self._sent_bytes:
            self._timer = self._loop.call_at(self._sent_s + CONFIRM_S, self._confirm, self._sent_bytes)

    def _confirm(self, due_bytes: int) -> None:
        self._timer = None
        if self._confirmed_bytes < due_bytes:
            self._send(due_bytes)
        self._confirm_later()

    def _send(self, confirmed_bytes: int, length: int = 0, data: bytes = b"") -> None:
        self._confirmed_bytes = confirmed_bytes
        if self._upstream is not None and not self._upstream.is_closing():
            self._upstream.write(TUNNEL_HEADER.pack(confirmed_bytes, length) + data)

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
        self._client.close()


def _close(transport: asyncio.Transport) -> None:
    if not transport.is_closing():
        transport.close()
        asyncio.get_running_loop().call_later(CLOSE_TIMEOUT_S, transport.abort)
