"""One client's connection: uvicorn's protocol, plus the limits on size and time that uvicorn lacks.

This class uses uvicorn's internals, so pyproject.toml pins its minor version.
"""

from __future__ import annotations

import asyncio
import socket
import sys
from collections.abc import Collection, Sized
from contextlib import suppress
from typing import Any

import httptools
from starlette.responses import Response
from uvicorn.protocols.http.flow_control import FlowControl
from uvicorn.protocols.http.httptools_impl import STATUS_LINE, HttpToolsProtocol, RequestResponseCycle

from raftkv.http import limits
from raftkv.http.problems import MEDIA_TYPE, Problem
from raftkv.protocol.transport.descriptors import shortage

UNSENT_BYTES_MAX = 64 * 1024
"""What the kernel queues for a client. With its default of megabytes, a slow reader would look stalled."""
TCP_NOTSENT_LOWAT = 0x201 if sys.platform == "darwin" else 25
"""A Python that was built with old kernel headers, such as conda-forge's 3.13, lacks this name."""


class _Flow(FlowControl):
    """Reads nothing while requests wait. uvicorn reads on after each reply, so it would queue megabytes of them."""

    def __init__(self, transport: asyncio.Transport, pipeline: Sized) -> None:
        super().__init__(transport)
        self._pipeline = pipeline

    def resume_reading(self) -> None:
        if not self._pipeline:
            super().resume_reading()


class Connection(HttpToolsProtocol):
    """A request finds its connection in `scope["state"]`."""

    is_streaming = False
    """Whether the current reply may never end."""
    _running: RequestResponseCycle | None = None
    _cancellable: asyncio.Task[Any] | None = None
    _is_parsing = True
    _is_receiving = False
    _unparsed_bytes = 0
    """What has arrived since the parser last completed a head or passed on a part of a body. It may buffer all that."""
    _waited_s = 0
    _stalled_s = 0
    _lagging_s = 0
    """For how many consecutive ticks the reply has waited for the client, even if it has advanced between them."""

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        self.flow = _Flow(transport, self.pipeline)
        self.app_state = {"connection": self}
        with suppress(OSError):  # the client has left already
            sock = transport.get_extra_info("socket")
            sock.setsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT, UNSENT_BYTES_MAX)
        transport.set_write_buffer_limits(UNSENT_BYTES_MAX)
        if len(self.connections) > limits.CONNECTIONS_MAX:
            self._refuse(Problem("busy", f"the gateway has reached its limit of {limits.CONNECTIONS_MAX} connections"))
        elif reason := shortage(transport, is_client=True):
            self._refuse(Problem("busy", f"the gateway is full: {reason}"))

    def connection_lost(self, exc: Exception | None) -> None:
        self._disconnect()
        self.app_state.clear()
        super().connection_lost(exc)

    def data_received(self, data: bytes | memoryview) -> None:
        self._unparsed_bytes += len(data)
        while self._is_parsing:
            try:
                self.parser.feed_data(data)
            except httptools.HttpParserUpgrade as upgrade:
                data = self._decline_upgrade() + data[upgrade.args[0] :]
                continue
            except httptools.HttpParserError as error:
                cause = error.__context__ or error
                self._refuse(cause if isinstance(cause, Problem) else _malformed(cause))
            is_too_large = self._unparsed_bytes > limits.HEAD_BYTES_MAX or len(self.headers or ()) > limits.HEADERS_MAX
            if is_too_large and self._is_parsing:
                self._refuse(_head_too_large())
            return

    @staticmethod
    def tick(connections: Collection[Connection], idle_s_max: float) -> None:
        """Enforce the time limits; call this once a second. Of too many lagging streams, keep those that advance."""
        for each in list(connections):
            each._tick(idle_s_max)
        lagging = [each for each in connections if each._lagging_s > 1 and each.is_streaming]
        lagging.sort(key=lambda each: (each._stalled_s, -each._lagging_s))
        for each in lagging[limits.LAGGING_STREAMS_MAX :]:
            each.abort()

    def _tick(self, idle_s_max: float) -> None:
        self._waited_s += 1
        self._lagging_s = self._lagging_s + 1 if self.flow.write_paused else 0
        self._stalled_s += self.flow.write_paused
        if self._stalled_s > limits.STALL_S_MAX or (self._running is None and self._waited_s > idle_s_max):
            self.abort()
        elif self._is_receiving and self._is_parsing and not self.pipeline and self._waited_s > limits.REQUEST_S_MAX:
            self._refuse(Problem("too_slow", f"the request did not arrive within {limits.REQUEST_S_MAX} s"))

    def reply_at_once(self, reply: Response) -> bool:
        """Send an ordinary reply with one system call, where uvicorn needs two. Return False for any other."""
        cycle = self._running
        if cycle is None or not cycle.keep_alive or cycle.scope["method"] == "HEAD":
            return False
        if self.access_log or self.flow.write_paused or len(reply.body) > limits.HELD_BYTES_FREE:
            return False
        fields = b"\r\n".join(map(b": ".join, cycle.default_headers + reply.raw_headers))
        self.transport.write(b"".join([STATUS_LINE[reply.status_code], fields, b"\r\n\r\n", reply.body]))
        cycle.response_started = cycle.response_complete = True
        self.on_response_complete()
        return True

    async def discard_body(self) -> None:
        """Wait for the rest of a refused request. Closing earlier could reset the connection, and lose the reply."""
        while (cycle := self._running) is not None and cycle.more_body:
            await cycle.receive()

    def cancel_on_close(self) -> None:
        """Cancel the calling task when the connection closes. The task must only read."""
        self._cancellable = asyncio.current_task()
        if self.transport.is_closing():
            self._disconnect()

    def shutdown(self) -> None:
        """Close the connection after the current reply, or at once if that is a stream."""
        if self._running is None or self.is_streaming:
            self.close()
        else:
            self._running.keep_alive = False

    def close(self) -> None:
        self._disconnect()
        self.transport.close()

    def abort(self) -> None:
        self._disconnect()
        self.transport.abort()

    # ---- uvicorn's callbacks

    def on_message_begin(self) -> None:
        self._is_receiving, self._waited_s = True, 0
        super().on_message_begin()

    def on_headers_complete(self) -> None:
        self._unparsed_bytes = 0
        size = len(self.url) + sum([len(name) + len(value) + 4 for name, value in self.headers])
        if size > limits.HEAD_BYTES_MAX or len(self.headers) > limits.HEADERS_MAX:
            raise _head_too_large()
        if len(self.pipeline) >= limits.PIPELINED_MAX:
            raise Problem("busy", "too many pipelined requests")
        if self.parser.get_method() == b"CONNECT" or (not self.url.startswith(b"/") and self.url.count(b"/") < 3):
            raise Problem("bad_request", "the URL has no path, and the gateway is not a proxy")
        super().on_headers_complete()
        if not self.parser.should_upgrade():
            self.headers = []  # for trailers, which must not count as headers

    def on_body(self, body: bytes) -> None:
        self._unparsed_bytes = 0
        super().on_body(body)

    def on_message_complete(self) -> None:
        self._is_receiving, self._unparsed_bytes = False, 0
        super().on_message_complete()

    def on_response_complete(self) -> None:
        self._running, self._cancellable, self.is_streaming, self._waited_s = None, None, False, 0
        if not self.transport.is_closing():
            if self.pipeline:
                self._start_asgi_task(*self.pipeline.pop())
            self.flow.resume_reading()

    def resume_writing(self) -> None:
        self._stalled_s = 0
        super().resume_writing()

    def _start_asgi_task(self, cycle: RequestResponseCycle, app: Any) -> None:
        self._running = cycle
        super()._start_asgi_task(cycle, app)

    def _should_upgrade(self) -> bool:
        """True makes uvicorn ignore a request with `Upgrade`. Otherwise it would serve it with an empty body."""
        return True

    # ---- inside

    def _decline_upgrade(self) -> bytes:
        """Return the request's head without `Upgrade`, to parse it again. Java's client offers HTTP/2 by default."""
        line = b"%s %s HTTP/%s" % (self.parser.get_method(), self.url, self.parser.get_http_version().encode())
        self.parser = httptools.HttpRequestParser(self)
        return b"\r\n".join([line, *(b"%s: %s" % each for each in self.headers if each[0] != b"upgrade"), b"\r\n"])

    def _refuse(self, problem: Problem) -> None:
        """Stop reading requests. An earlier one gets its own reply instead, because it may have written something."""
        self._is_parsing = False
        if self.headers:
            self.headers.clear()
        running = self._running
        if running is not None and not running.more_body:
            running.keep_alive = False
            return
        if running is not None and running.response_started:
            self.close()
            return
        body = problem.encode()
        fields = {**problem.headers, "content-type": MEDIA_TYPE, "content-length": len(body), "connection": "close"}
        head = "".join(f"{name}: {value}\r\n" for name, value in fields.items()).encode()
        self.transport.write(STATUS_LINE[problem.status] + head + b"\r\n" + body)
        self.close()

    def _disconnect(self) -> None:
        """uvicorn tells only the last of several pipelined requests, and only when the socket has closed."""
        self._is_parsing = False
        running, self._running = self._running, None
        task, self._cancellable = self._cancellable, None
        if running is not None:
            running.disconnected = True
            running.message_event.set()
        if task is not None:
            task.cancel()


def _malformed(cause: BaseException) -> Problem:
    return Problem("bad_request", f"malformed request: {cause}; use HTTP/1.1, and percent-encode the URL")


def _head_too_large() -> Problem:
    most = f"{limits.HEAD_BYTES_MAX} bytes, and {limits.HEADERS_MAX} headers"
    return Problem("head_too_large", f"the URL and headers are limited to {most}")
