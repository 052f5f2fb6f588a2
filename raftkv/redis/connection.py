"""One Redis client's socket: feeds its pipeline, writes the replies, and applies backpressure in both directions.

Reading pauses while too many requests are queued, or while the client doesn't read its replies. A client that must
log in has LOGIN_TIMEOUT_S and HELLO_BYTES_MAX to do so.
"""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING, Any, Final, cast

from raftkv.protocol.addresses import format_address
from raftkv.protocol.errors import Busy, RaftKVError
from raftkv.protocol.limits import (
    CLIENT_HIGH_WATER_BYTES,
    CLIENT_LOW_WATER_BYTES,
    CLOSE_TIMEOUT_S,
    HELLO_BYTES_MAX,
    LOGIN_TIMEOUT_S,
    WRITE_HIGH_WATER_BYTES,
)
from raftkv.protocol.transport.connection import keep_alive
from raftkv.protocol.transport.descriptors import shortage
from raftkv.protocol.transport.holdings import NOTED_BYTES_MIN, Holdings
from raftkv.redis.pipeline import Pipeline
from raftkv.redis.session.login import is_stranger
from raftkv.redis.session.state import Buffers, Session
from raftkv.redis.tunnel import Tunnel
from raftkv.redis.wire.errors import DISCONNECT
from raftkv.redis.wire.parser import Parser, ProtocolError
from raftkv.redis.wire.replies import error_line

if TYPE_CHECKING:
    from raftkv.protocol.transport.strangers import Strangers
    from raftkv.redis.gateway import Gateway

log = logging.getLogger("raftkv.daemons.redis.connection")

READ_BYTES: Final = 64 * 1024
"""The size of one read. With asyncio's default of 256 KiB, one client could take a tenth of a second."""
QUEUE_MAX: Final = 1_024
QUEUE_BYTES_MAX: Final = 4 * 1024 * 1024
"""The high-water marks of waiting requests, at which reading pauses."""
UNREAD_BYTES_MAX: Final = 32 * 1024 * 1024
"""A subscriber that leaves this many bytes unread is closed."""
RECOUNT_BYTES: Final = 1024 * 1024
"""The queue's size is recounted each time this much has been received. Counting each request would cost too much."""
LOGIN_STEP_BYTES: Final = 1_024
"""Before login, this much is parsed at a time. Each request also counts for this much, to cover its reply."""
LOGIN_EXTENSION_S_MAX: Final = 50.0
"""The login deadline is extended by the time for which the daemon delays strangers, up to this. The delay of any
stranger counts, because a client may wait for one of its handshakes before it continues the others."""


class RedisConnection(asyncio.Protocol):
    """The socket of one client. It is the `Client` of its session, and a `Holder` of `holdings`.

    With a `tunnel`, the socket is a node's, whose address and certificate must not be taken for the client's.
    """

    def __init__(
        self, gateway: Gateway, holdings: Holdings, strangers: Strangers | None = None, tunnel: Tunnel | None = None
    ) -> None:
        self.tunnel = tunnel
        self.session = Session(gateway.next_id(), gateway.is_cluster, self)
        self.pipeline = Pipeline(gateway, self.session, self._pump)
        self.transport: asyncio.Transport | None = None
        """None before the connection is made, and once it is closing."""
        self.has_sent_all = False
        self._gateway = gateway
        self._holdings = holdings
        self._strangers = strangers
        self._loop = asyncio.get_running_loop()
        self._parser = Parser()
        self._queue_bytes = 0
        """The size of the waiting requests when they were last counted; 0 if it was at most RECOUNT_BYTES."""
        self._uncounted_bytes = 0
        self._is_accounted = False
        """Whether `holdings` counts this connection. It does so only while the connection holds much."""
        self._is_pumping = False
        self._is_writing_paused = False
        self._is_reading = True
        self._has_data = False
        self._login_timer: asyncio.TimerHandle | None = None
        """Set while the client has to log in."""
        self._login_bytes = 0
        self._unparsed = b""
        """What has been received before login, and hasn't been given to the parser yet."""

    # ---- asyncio.Protocol

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        gateway, session = self._gateway, self.session
        self.transport = cast(asyncio.Transport, transport)
        session.peername = _address(transport.get_extra_info("peername"))
        session.sockname = _address(transport.get_extra_info("sockname"))
        if self.tunnel is not None:
            session.peername, session.sockname, _ = self.tunnel.origin
        session.opened_s = session.active_s = self._loop.time()
        self.transport.set_write_buffer_limits(high=CLIENT_HIGH_WATER_BYTES, low=CLIENT_LOW_WATER_BYTES)
        keep_alive(transport.get_extra_info("socket"))
        if hasattr(transport, "max_size"):
            transport.max_size = READ_BYTES
        gateway.connections_received += 1
        if len(gateway.sessions) >= gateway.connections_max or shortage(transport, is_client=True) is not None:
            gateway.connections_rejected += 1
            self._close_with("ERR max number of clients reached")
        else:
            gateway.sessions[session] = None
            gateway.pool.start()
            session.login = gateway.logins.connect(session.peername, None, self._revoke)
            session.login.is_within = self.pipeline.is_within_permissions
            self.login_changed()

    def connection_lost(self, error: Exception | None) -> None:
        self.session.confirm()
        self._detach()
        self._gateway.unsubscribe_all(self.session)
        self._gateway.pause.waiting.pop(self.session.id, None)
        self._gateway.sessions.pop(self.session, None)
        self._holdings.note(self, 0)
        self.pipeline.discard()

    def eof_received(self) -> bool:
        self.has_sent_all = not self.unsent_bytes
        return self.pipeline.half_close()

    def data_received(self, data: bytes) -> None:
        parser = self._parser
        if self.transport is None:
            return
        if not self._has_data:
            self._has_data = True
            self._note_certificate()
        if self._login_timer is not None or self._unparsed:
            self._unparsed += data
        else:
            self.pipeline.queue += parser.feed(data)
        self._uncounted_bytes += len(data)
        if self._uncounted_bytes > RECOUNT_BYTES:
            self._count_queue()
        if self._is_accounted or parser.held_bytes > NOTED_BYTES_MIN:
            self.account_memory()
        if self.pipeline.is_busy:
            self._update_reading()
        else:
            self._pump()

    def pause_writing(self) -> None:
        self._is_writing_paused = True
        self.account_memory()

    def resume_writing(self) -> None:
        self._is_writing_paused = False
        self.account_memory()
        self._pump()

    # ---- for the session

    @property
    def unsent_bytes(self) -> int:
        return 0 if self.transport is None else self.transport.get_write_buffer_size()

    @property
    def is_broken(self) -> bool:
        """Whether the socket has failed, but `connection_lost` hasn't been called yet. Writes are dropped then."""
        return self.transport is not None and self.transport.is_closing()

    async def is_passed_on(self) -> bool:
        return self.tunnel is None or await self.tunnel.confirms()

    def buffers(self) -> Buffers:
        socket = None if self.transport is None else self.transport.get_extra_info("socket")
        queue = self.pipeline.queue
        return Buffers(
            -1 if socket is None else socket.fileno(),
            self._is_reading,
            self._parser.held_bytes + len(self._unparsed),
            self._queue_bytes or (sum(map(len, queue[0])) if queue else 0),
            self.pipeline.output_bytes,
            self.unsent_bytes,
        )

    def push(self, message: bytes) -> None:
        if not self.pipeline.output:
            self._loop.call_soon(self._flush_pushed)
        self.pipeline.send(message)

    def account_memory(self) -> None:
        """Report this connection's memory to `holdings`, which may cut it off."""
        if self.transport is None:
            return
        held = self._parser.held_bytes + self._queue_bytes + self.session.held_bytes
        if self._is_writing_paused:
            held += self.unsent_bytes
        was_accounted, self._is_accounted = self._is_accounted, held > NOTED_BYTES_MIN
        if was_accounted or self._is_accounted:
            self._holdings.note(self, held if self._is_accounted else 0)

    def login_changed(self) -> None:
        login = self.session.login
        self.session.identity = (login.name or login.certificate or "").encode() + b"\0" + login.credential
        if not is_stranger(self._gateway.logins, login):
            self._cancel_login_timer()
        elif self._login_timer is None:
            self._login_timer = self._loop.call_later(LOGIN_TIMEOUT_S, self._login_is_due, self._backlog_s(), 0.0)
            self._login_bytes = 0

    def close(self) -> None:
        """Send the replies that are complete, and close. Commands in flight continue, but their replies are dropped."""
        transport = self.transport
        if transport is not None:
            self._flush()
            self.has_sent_all = not self.unsent_bytes and not self.is_broken
            self._detach()
            if self.tunnel is not None and self.session.close_after_reply:
                self._loop.call_soon(self.tunnel.close_when_confirmed)  # by then, a pop just before QUIT is waiting
            else:
                transport.close()
            self._loop.call_later(CLOSE_TIMEOUT_S, transport.abort)

    def cut_off(self, error: Busy) -> None:
        """Close the connection because it holds too much memory."""
        log.warning("closed the Redis connection from %s: %s", self.session.peername, error.what)
        transport = self.transport
        if self._is_writing_paused and transport is not None:
            self._detach()
            transport.abort()
        else:
            self._close_with(f"ERR {error.what}")

    # ---- logging in

    def needs_login(self) -> bool:
        """Whether the client still has to log in. Call this after the TLS handshake, whose certificate may do that."""
        if not self._has_data and self.transport is not None:
            self._note_certificate()
        return is_stranger(self._gateway.logins, self.session.login)

    def _note_certificate(self) -> None:
        """The TLS handshake ends after `connection_made`, and before the first data."""
        assert self.transport is not None
        login, tunnel = self.session.login, self.tunnel
        name = self.transport.get_extra_info("common_name") if tunnel is None else tunnel.origin.certificate
        if name != login.certificate:
            login.certificate = name
            self._gateway.logins.log_out(login)
            self.login_changed()

    def _parse_before_login(self) -> bool:
        """Parse `_unparsed` until there is a request, and return whether there is one."""
        pipeline = self.pipeline
        self.login_changed()  # authentication may have been turned off
        while self._unparsed and not pipeline.queue:
            size = len(self._unparsed) if self._login_timer is None else min(len(self._unparsed), LOGIN_STEP_BYTES)
            if self._login_timer is not None and self._login_bytes + size > HELLO_BYTES_MAX:
                self._parser.error, self._unparsed = ProtocolError("too much data before AUTH"), b""
            else:
                pipeline.queue += self._parser.feed(self._unparsed[:size])
                self._unparsed = self._unparsed[size:]
                self._login_bytes += size + LOGIN_STEP_BYTES * len(pipeline.queue)
        return bool(pipeline.queue)

    def _backlog_s(self) -> float:
        return 0.0 if self._strangers is None else self._strangers.backlog_s

    def _login_is_due(self, backlog_before_s: float, extended_s: float) -> None:
        self._note_certificate()
        self._cancel_login_timer()
        if not is_stranger(self._gateway.logins, self.session.login):
            return
        due_s = min(self._backlog_s() - backlog_before_s, LOGIN_EXTENSION_S_MAX)
        if due_s > extended_s:
            self._login_timer = self._loop.call_later(due_s - extended_s, self._login_is_due, backlog_before_s, due_s)
        else:
            self._close_with(f"NOAUTH Authentication required within {LOGIN_TIMEOUT_S:g} s of connecting.")

    def _cancel_login_timer(self) -> None:
        if self._login_timer is not None:
            self._login_timer.cancel()
            self._login_timer = None

    def _revoke(self, reason: RaftKVError) -> None:
        """Close without an error: the client would take it for the reply to a command that may have been applied."""
        self.session.is_revoked = True
        self._gateway.unsubscribe_all(self.session)
        self.close()

    # ---- internals

    def _pump(self) -> None:
        """Execute requests until one has to wait, then write all replies at once."""
        if self._is_pumping or self.transport is None:
            return
        self._is_pumping = True
        pipeline, session = self.pipeline, self.session
        while not pipeline.is_busy and not session.close_after_reply:
            if not pipeline.queue and not (self._unparsed and self._parse_before_login()):
                break
            if pipeline.output_bytes > WRITE_HIGH_WATER_BYTES:
                self._flush()
            if self._is_writing_paused or self.transport is None:
                break
            pipeline.step()
        self._is_pumping = False
        self._flush()
        if pipeline.is_busy or self._is_writing_paused:
            self._update_reading()
        elif session.close_after_reply or (pipeline.is_half_closed and not pipeline.queue):
            self.close()
        elif self._parser.error is not None:
            self._close_with(f"ERR Protocol error: {self._parser.error}")
        else:
            self._update_reading()

    def _flush(self) -> None:
        output = self.pipeline.output
        if output:
            if self.transport is not None:
                joined = output[0] if len(output) == 1 else b"".join(output)
                self.transport.write(joined)
                if self.tunnel is not None:
                    self.tunnel.written_bytes += len(joined)
            output.clear()
            self.pipeline.output_bytes = 0

    def _flush_pushed(self) -> None:
        """Write pushed messages. Backpressure can't stop those, so a slow subscriber is closed."""
        self._flush()
        if self._is_writing_paused:
            if self.session.subscriber is not None and self.unsent_bytes > UNREAD_BYTES_MAX:
                self.cut_off(Busy("the subscriber reads its Pub/Sub messages too slowly"))
            else:
                self.account_memory()

    def _update_reading(self) -> None:
        if self._queue_bytes:
            self._count_queue()
        is_full = len(self.pipeline.queue) >= QUEUE_MAX or self._queue_bytes >= QUEUE_BYTES_MAX or bool(self._unparsed)
        wanted = not is_full and not self._is_writing_paused
        if wanted is not self._is_reading and self.transport is not None:
            self._is_reading = wanted
            if wanted:
                self.transport.resume_reading()
            else:
                self.transport.pause_reading()

    def _count_queue(self) -> None:
        self._uncounted_bytes = 0
        waiting = sum(sum(map(len, request)) for request in self.pipeline.queue)
        self._queue_bytes = waiting if waiting > RECOUNT_BYTES else 0
        self.account_memory()

    def _close_with(self, error: str) -> None:
        if not self.session.silent_for:
            self.pipeline.send(error_line(error))
        self.close()

    def _detach(self) -> None:
        """Stop sending and retrying the client's commands, and free their memory."""
        self.transport = self.session.client = None
        self._gateway.logins.disconnect(self.session.login)
        self._cancel_login_timer()
        self.session.timeout.cancel()
        self.session.unblock(DISCONNECT)
        self.session.confirm(False)
        self.session.end_transaction()
        self.pipeline.queue.clear()
        self.pipeline.output.clear()
        self._parser, self._unparsed = Parser(), b""


def _address(name: Any) -> str:
    """Return one end of a socket as HOST:PORT; empty if the system doesn't report it."""
    return format_address(name[0], name[1]) if isinstance(name, tuple) and len(name) >= 2 else ""
