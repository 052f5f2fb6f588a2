"""Framed connections over the event loop's transports, for both clients and servers.

`Connection` is an asyncio Protocol (no streams). It splits incoming bytes into frames, coalesces the frames sent in one
event-loop iteration into one write, and honours the transport's high- and low-water marks. `Server` accepts
connections. This module never starts a task or interprets a message.

Backpressure: if a client does not read its replies, the server stops reading its requests until the replies have been
sent. A slow reader therefore affects only itself, and its buffered replies are bounded by the requests already read.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, cast

from raftkv.protocol.addresses import format_address, is_loopback, split_address
from raftkv.protocol.errors import Busy, Malformed, NotAuthenticated, RaftKVError
from raftkv.protocol.frames import FrameParser
from raftkv.protocol.limits import (
    CLIENT_HIGH_WATER_BYTES,
    CLIENT_LOW_WATER_BYTES,
    CLOSE_TIMEOUT_S,
    CONNECTIONS_MAX,
    FRAME_BYTES_MAX,
    HELLO_BYTES_MAX,
    PEER_UNACKED_TIMEOUT_MS,
    STRANGER_FRAMES_MAX,
    WRITE_HIGH_WATER_BYTES,
    WRITE_LOW_WATER_BYTES,
)
from raftkv.protocol.messages import encode_refused
from raftkv.protocol.transport.descriptors import backlog, shortage
from raftkv.protocol.transport.distrust import Dependents
from raftkv.protocol.transport.holdings import NOTED_BYTES_MIN, Holdings
from raftkv.protocol.transport.listening import listen

if TYPE_CHECKING:
    import ssl

    from raftkv.protocol.security.reloading import Reloader
    from raftkv.protocol.transport.strangers import Strangers

OnFrame = Callable[["Connection", list[Any]], None]
OnLost = Callable[["Connection", Exception | None], None]
OnMade = Callable[["Connection"], None]

KEEPALIVE_IDLE_S = 240
KEEPALIVE_PROBES = 3
KEEPALIVE_PROBE_S = 20
"""After KEEPALIVE_IDLE_S without traffic, TCP sends KEEPALIVE_PROBES probes, KEEPALIVE_PROBE_S apart. So a peer that
has silently vanished is detected after five minutes."""
URGENT_PROBE_S = 1


def keep_alive(sock: Any, idle_s: int = KEEPALIVE_IDLE_S, probe_s: int = KEEPALIVE_PROBE_S) -> None:
    """Turn on TCP's keep-alive. Do nothing if the socket is None, as in the simulator."""
    if sock is None:
        return
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in (
        ("TCP_KEEPIDLE", idle_s),
        ("TCP_KEEPALIVE", idle_s),  # the same on macOS
        ("TCP_KEEPINTVL", probe_s),
        ("TCP_KEEPCNT", KEEPALIVE_PROBES),
    ):
        option = getattr(socket, name, None)
        if option is not None:
            sock.setsockopt(socket.IPPROTO_TCP, option, value)


def accepting(
    protocol: asyncio.Protocol,
    is_stranger: Callable[[], bool],
    context: ssl.SSLContext | None,
    *,
    accepts_plain: bool,
    strangers: Strangers | None,
) -> asyncio.BaseProtocol:
    """Wrap the protocol of an accepted connection in TLS and in admission control, where these are given."""
    if context is None:
        return protocol if strangers is None else strangers.gate(protocol, is_stranger)
    from raftkv.protocol.transport.tls_layer import TlsLayer

    layer = TlsLayer(protocol, context, accepts_plain=accepts_plain)
    if strangers is None:
        return layer
    return strangers.gate(layer, lambda: layer.is_handshaking or is_stranger(), layer.held_bytes)


class Connection(asyncio.Protocol):
    """One end of a connection.

    `on_made` is called when the connection is open, and `on_frame` for each frame, in order. `on_lost` is called
    exactly once when an open connection ends: with None after a clean close, or with the error, such as Malformed if
    the other end has sent bytes that aren't our protocol.

    If `on_frame` raises a RaftKVError, that is sent to the other end (Refused), and the connection is closed. The same
    happens with a malformed frame.

    A connection is congested while its write buffer is above the high-water mark. Reading is then paused, except with
    `reads_when_congested`. An end that waits for replies needs that, because the other end may resume reading only
    after it has sent them.
    """

    def __init__(
        self,
        on_frame: OnFrame,
        on_lost: OnLost,
        *,
        on_made: OnMade | None = None,
        label: str = "",
        reads_when_congested: bool = False,
    ) -> None:
        self.on_frame = on_frame
        self.on_lost = on_lost
        self.on_made = on_made
        self.label = label
        self.frames_received = 0
        self.peername = ""
        """HOST:PORT of the other end, for logs; kept when the connection is lost."""
        self.closing = False
        self._loop = asyncio.get_running_loop()
        self._parser = FrameParser(FRAME_BYTES_MAX, HELLO_BYTES_MAX)
        self._transport: asyncio.Transport | None = None
        self._out: list[bytes] = []
        self._queued_bytes = 0
        self._paused_by_transport = False
        self._holds = 0
        self._reads_when_congested = reads_when_congested
        self._drained: list[asyncio.Future[None]] = []
        self.on_drained: Callable[[], None] | None = None
        """Called when the owner may send more: when congestion has ended, and after each write that causes none."""
        self.is_stranger: Callable[[], bool] | None = None
        """While this returns true, the other end hasn't logged in, and an incomplete frame must stay small."""
        self.holdings: Holdings | None = None
        """Accounts for this connection's buffers, together with those of other clients; None if they aren't counted."""
        self._is_counted = False
        self._high_bytes, self._low_bytes = WRITE_HIGH_WATER_BYTES, WRITE_LOW_WATER_BYTES
        self._failure: RaftKVError | None = None
        self._abort_timer: asyncio.TimerHandle | None = None

    def __repr__(self) -> str:
        return f"<Connection {self.label} {self.peername}>"

    # ---- called by the owner

    @property
    def usable(self) -> bool:
        return self._transport is not None and not self.closing

    def depend_on(self, reloader: Reloader[Any] | None) -> None:
        """Close the transport once a key is removed from this key file, even after a `hand_over`."""
        if reloader is not None and self._transport is not None:
            Dependents.of(reloader).add(self._transport)

    @property
    def out_bytes(self) -> int:
        """The number of bytes that were passed to `send`, but not yet to the kernel."""
        written = self._transport.get_write_buffer_size() if self._transport is not None else 0
        return self._queued_bytes + written

    @property
    def in_bytes(self) -> int:
        """The number of bytes that have arrived of an incomplete frame."""
        return self._parser.held_bytes

    @property
    def congested(self) -> bool:
        return self._paused_by_transport or self._queued_bytes > WRITE_HIGH_WATER_BYTES

    def needs_login(self) -> bool:
        return self.is_stranger is not None and self.is_stranger()

    def send(self, frame: bytes) -> None:
        """Queue a frame. All frames of one event-loop iteration are sent in one write.

        If the connection is closing, drop the frame.
        """
        if self.closing or self._transport is None:
            return
        if not self._out:
            self._loop.call_soon(self._flush)
        self._out.append(frame)
        self._queued_bytes += len(frame)

    def send_now(self, frame: bytes) -> None:
        """Send the queued frames and this one immediately, without waiting for the end of the iteration."""
        if not self.closing and self._transport is not None:
            self._out.append(frame)
            self._flush()

    def hold(self) -> None:
        """Stop reading until the matching `release`, because earlier requests of this connection are waiting."""
        self._holds += 1
        self._update_reading()

    def release(self) -> None:
        self._holds -= 1
        self._update_reading()

    async def drained(self) -> None:
        """Wait until the connection has room for more frames. It also returns if the connection is lost."""
        while self.congested and self.usable:
            waiter: asyncio.Future[None] = self._loop.create_future()
            self._drained.append(waiter)
            try:
                await waiter
            finally:
                if waiter in self._drained:
                    self._drained.remove(waiter)

    def refuse(self, error: RaftKVError) -> None:
        """Send the error to the other end, and close the connection. `on_lost` gets the error, too."""
        if not self.closing:
            self._failure = error.with_traceback(None)  # it would keep this connection in memory
            self.send(encode_refused(error))
            self.close()

    def close(self) -> None:
        """Send the queued frames, then close. If the other end doesn't read them within CLOSE_TIMEOUT_S, abort."""
        if self.closing:
            return
        self._flush()
        self.closing = True
        if self._transport is not None:
            self._transport.close()
            self._abort_timer = self._loop.call_later(CLOSE_TIMEOUT_S, self._transport.abort)

    def abort(self) -> None:
        """Close the connection immediately. Queued frames are lost."""
        self.closing = True
        self._out.clear()
        self._queued_bytes = 0
        if self._transport is not None:
            self._transport.abort()

    def hand_over(self, protocol: asyncio.Protocol) -> None:
        """Send the queued frames, and give the transport to another protocol. To its owner, this connection is lost."""
        self._flush()
        transport = self._transport
        assert transport is not None
        self.connection_lost(None)
        transport.set_protocol(protocol)
        protocol.connection_made(transport)

    def cut_off(self, error: Busy) -> None:
        """Close the connection of a client that buffers too many bytes, and free them immediately."""
        self._is_counted, self.holdings = False, None
        self._parser = FrameParser()
        if self._paused_by_transport:
            self._failure = error
            self.abort()
        else:
            self.refuse(error)

    def trust(self) -> None:
        """Stop counting this connection's buffers towards the clients' limit.

        It has ended, or it belongs to a Raft peer, which has its own limits.
        """
        if self.holdings is not None:
            self.holdings.note(self, 0)
            self.holdings = None

    def fileno(self) -> int:
        """Return the file descriptor of the connection's socket, or -1 if there is no socket, or none any more."""
        sock = self._transport.get_extra_info("socket") if self._transport is not None else None
        return -1 if sock is None else int(sock.fileno())

    def is_local(self) -> bool:
        """Whether the bytes stay on this machine: the peer is on loopback, or the network is the simulator's."""
        in_memory = self._transport is not None and self._transport.get_extra_info("in_memory")
        return in_memory or is_loopback(split_address(self.peername)[0])

    def certificate_name(self) -> str | None:
        """Return the common name of the other end's verified certificate; None if it has presented none."""
        name: str | None = None if self._transport is None else self._transport.get_extra_info("common_name")
        return name

    def set_user_timeout(self, timeout_ms: int) -> None:
        """Set TCP_USER_TIMEOUT, which ends the connection if sent data stays unacknowledged for that long.

        Do nothing on a system without this option.
        """
        sock = self._transport.get_extra_info("socket") if self._transport is not None else None
        option = getattr(socket, "TCP_USER_TIMEOUT", None)
        if sock is not None and option is not None:
            sock.setsockopt(socket.IPPROTO_TCP, option, timeout_ms)

    def probe_host(self, *, is_urgent: bool) -> None:
        """Make TCP end the connection within seconds if the other host stops responding, or restore the defaults.

        The kernel of a busy or paused process still responds.
        """
        sock = self._transport.get_extra_info("socket") if self._transport is not None else None
        if is_urgent:
            keep_alive(sock, URGENT_PROBE_S, URGENT_PROBE_S)
        else:
            keep_alive(sock)
        self.set_user_timeout(PEER_UNACKED_TIMEOUT_MS if is_urgent else 0)

    def shortage(self, *, is_client: bool) -> str | None:
        """Return why there are too few file descriptors to keep this new connection, or None if there are enough."""
        return shortage(self._transport, is_client=is_client)

    # ---- called by the event loop

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        name = transport.get_extra_info("peername")
        if isinstance(name, tuple) and len(name) >= 2:
            host, port = name[:2]
            self.peername = format_address(host, port)
        self._transport.set_write_buffer_limits(high=self._high_bytes, low=self._low_bytes)
        keep_alive(transport.get_extra_info("socket"))
        if self.closing:
            self._transport.abort()
        elif self.on_made is not None:
            self.on_made(self)

    def data_received(self, data: bytes) -> None:
        if not self.usable:
            return
        frames = self._parser.feed(data)
        self.frames_received += len(frames)
        if self._is_counted or self._parser.held_bytes > NOTED_BYTES_MIN:
            self._count_buffers()
            if self.closing:
                return
        try:
            for number, frame in enumerate(frames):
                if number == STRANGER_FRAMES_MAX and self.needs_login():
                    raise Busy(f"more than {STRANGER_FRAMES_MAX} pipelined messages before login")
                self.on_frame(self, frame)
                if self.closing:
                    return
            if self._parser.held_bytes > HELLO_BYTES_MAX and self.needs_login():
                self._parser = FrameParser()
                raise NotAuthenticated(f"a message before login is limited to {HELLO_BYTES_MAX} bytes")
            if self._parser.error is not None:
                raise self._parser.error
        except RaftKVError as error:
            self.refuse(error)
        except RecursionError:  # of a handler: decoding allows 1,023 levels
            self.refuse(Malformed("nested too deeply"))

    def eof_received(self) -> bool:
        return False  # the transport closes: half-open connections are of no use here

    def pause_writing(self) -> None:
        self._paused_by_transport = True
        self._count_buffers()
        self._update_reading()

    def resume_writing(self) -> None:
        self._paused_by_transport = False
        self._count_buffers()
        self._update_reading()
        self._wake()

    def connection_lost(self, error: Exception | None) -> None:
        self.closing = True
        self._out.clear()
        self._queued_bytes = 0
        if self._abort_timer is not None:
            self._abort_timer.cancel()
        self._transport = None
        if self._parser.held_bytes:  # free the frame that won't be completed: the owner may keep this object for long
            self._parser = FrameParser()
        self._wake()
        self.on_lost(self, self._failure if self._failure is not None else error)

    # ---- internals

    def _flush(self) -> None:
        if not self._out or self._transport is None or self.closing:
            return
        joined = self._out[0] if len(self._out) == 1 else b"".join(self._out)
        self._out.clear()
        self._queued_bytes = 0
        self._transport.write(joined)
        if not self.congested:
            self._wake()
        elif self._is_counted:
            self._count_buffers()

    def _count_buffers(self) -> None:
        if self.holdings is not None:
            held_bytes = self._parser.held_bytes + (self.out_bytes if self._paused_by_transport else 0)
            self._is_counted = held_bytes > NOTED_BYTES_MIN
            self.holdings.note(self, held_bytes if self._is_counted else 0)

    def _wake(self) -> None:
        for waiter in self._drained:
            if not waiter.done():
                waiter.set_result(None)
        if self.on_drained is not None and self.usable:
            self.on_drained()

    def _update_reading(self) -> None:
        if self._transport is None or self.closing:
            return
        if self._holds or (self._paused_by_transport and not self._reads_when_congested):
            self._transport.pause_reading()
        else:
            self._transport.resume_reading()


class Server:
    """A listening socket and the connections that it has accepted.

    `on_connection(connection)` is called for each new one. It must set the connection's `on_frame` and `on_lost`, and
    answer the hello that comes first.
    """

    def __init__(
        self, on_connection: OnMade, *, connections_max: int = CONNECTIONS_MAX, holdings: Holdings | None
    ) -> None:
        self._on_connection = on_connection
        self.holdings = holdings
        self._connections_max = connections_max
        self._server: asyncio.Server | None = None
        self._is_closed = False
        self.connections: dict[Connection, None] = {}

    @classmethod
    async def listen(
        cls,
        host: str,
        port: int,
        on_connection: OnMade,
        *,
        ssl: ssl.SSLContext | None = None,
        label: str = "server",
        connections_max: int = CONNECTIONS_MAX,
        holdings: Holdings | None = None,
        accepts_plain: bool = False,
        strangers: Strangers | None = None,
    ) -> Server:
        """Listen at an address. With port 0 the system chooses a free one, which `port` then names.

        Raise OSError if the address can't be used. With `ssl`, the `on_lost` of a connection whose TLS handshake fails
        gets a TlsRefused. With `accepts_plain`, connections without TLS are served too.
        """
        server = cls(on_connection, connections_max=connections_max, holdings=holdings)

        def factory() -> asyncio.BaseProtocol:
            connection = _Accepted(server, label)
            return accepting(connection, connection.needs_login, ssl, accepts_plain=accepts_plain, strangers=strangers)

        server._server = await listen(factory, host, port, backlog())
        return server

    @property
    def port(self) -> int:
        assert self._server is not None
        _, port = self._server.sockets[0].getsockname()[:2]
        return int(port)

    def stop_listening(self) -> None:
        if self._server is not None:
            self._server.close()

    def close(self) -> None:
        """Stop listening, flush and close every connection."""
        self._is_closed = True
        self.stop_listening()
        for connection in list(self.connections):
            connection.close()

    def abort(self) -> None:
        self._is_closed = True
        self.stop_listening()
        for connection in list(self.connections):
            connection.abort()

    def _made(self, connection: Connection) -> None:
        if self._is_closed:  # the event loop reports a connection some iterations after it has accepted it
            connection.abort()
            return
        if len(self.connections) >= self._connections_max:
            connection.refuse(Busy(f"connection limit of {self._connections_max} reached"))
            return
        if (reason := connection.shortage(is_client=False)) is not None:
            connection.refuse(Busy(reason))
            return
        self.connections[connection] = None
        self._on_connection(connection)


class _Accepted(Connection):
    """A connection that a `Server` has accepted, and keeps in its `connections` until it is lost."""

    def __init__(self, server: Server, label: str) -> None:
        super().__init__(_unexpected_frame, _ignore_loss, on_made=server._made, label=label)
        self._server = server
        self._parser.reads_requests = True
        self.holdings = server.holdings
        self._high_bytes, self._low_bytes = CLIENT_HIGH_WATER_BYTES, CLIENT_LOW_WATER_BYTES

    def connection_lost(self, error: Exception | None) -> None:
        self._server.connections.pop(self, None)
        self.trust()
        super().connection_lost(error)
        # The callbacks refer to this connection. Collecting thousands of such cycles at once would stall the loop.
        self.on_frame, self.on_lost, self.on_drained, self.is_stranger = _unexpected_frame, _ignore_loss, None, None


def _unexpected_frame(connection: Connection, frame: list[Any]) -> None:
    raise Malformed("unexpected message on this connection")


def _ignore_loss(connection: Connection, error: Exception | None) -> None:
    """The `on_lost` of a connection that was refused before it had an owner: there is no callback to notify."""
