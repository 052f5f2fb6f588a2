"""The connection over which a node forwards one Redis client (`node/redis_proxy.py`).

Replies travel unchanged. The client's bytes come in frames, whose header also says how many bytes of replies the node
confirms (`node/forwarding.py`). Otherwise a popped element would count as delivered when only the node had it.
"""

from __future__ import annotations

import asyncio
from typing import cast

from raftkv.protocol.replies.nodes import END_OF_INPUT, TUNNEL_HEADER, Origin


class Tunnel(asyncio.Protocol):
    """The daemon's end. The `inner` protocol writes directly to the transport, and adds to `written_bytes`."""

    def __init__(self, origin: Origin) -> None:
        self.origin = origin
        self.inner: asyncio.Protocol
        self.written_bytes = 0
        self._transport: asyncio.Transport
        self._confirmed_bytes = self._wanted_bytes = 0
        self._header = b""
        self._left_bytes = 0
        self._is_lost = self._is_closing = False
        self._changed = asyncio.Event()

    async def confirms(self) -> bool:
        """Wait until the node has confirmed all replies so far. Return False if the connection ends first."""
        wanted_bytes = self._wanted_bytes = self.written_bytes
        while self._confirmed_bytes < wanted_bytes and not self._is_lost:
            self._changed.clear()
            await self._changed.wait()
        return self._confirmed_bytes >= wanted_bytes

    def close_when_confirmed(self) -> None:
        """Close once no pop waits for its confirmation, which could not arrive afterwards."""
        self._is_closing = True
        if self._confirmed_bytes >= self._wanted_bytes:
            self._transport.close()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self.inner.connection_made(transport)

    def data_received(self, data: bytes) -> None:
        position = 0
        while position < len(data):
            piece = data[position : position + (self._left_bytes or TUNNEL_HEADER.size - len(self._header))]
            position += len(piece)
            if self._left_bytes:
                self._left_bytes -= len(piece)
                self.inner.data_received(piece)
            elif len(header := self._header + piece) < TUNNEL_HEADER.size:
                self._header = header
            else:
                self._on_header(*TUNNEL_HEADER.unpack(header))

    def _on_header(self, confirmed_bytes: int, length: int) -> None:
        self._header, self._confirmed_bytes = b"", confirmed_bytes
        self._changed.set()
        if self._is_closing:
            self.close_when_confirmed()
        if length != END_OF_INPUT:
            self._left_bytes = length
        elif not self.inner.eof_received():
            self._transport.close()

    def pause_writing(self) -> None:
        self.inner.pause_writing()

    def resume_writing(self) -> None:
        self.inner.resume_writing()

    def connection_lost(self, error: Exception | None) -> None:
        self._is_lost = True
        self._changed.set()
        self.inner.connection_lost(error)
        del self.inner
