"""The TLS layer between an event-loop transport and a `Connection`.

The layer acts as the transport's protocol and as the connection's transport.

The TLS support in asyncio and uvloop tells neither side why a handshake failed: it closes before OpenSSL's alert is
sent, and ignores non-TLS data. This layer always sends the alert, answers plaintext with a plaintext error, and passes
a `TlsRefused` with the reason to the connection's `on_lost`. Closing does not wait for the peer's close_notify. That is
safe because frames are length-prefixed, so a truncated message can't be mistaken for a complete one.
"""

from __future__ import annotations

import asyncio
import contextlib
import ssl
from collections.abc import Iterable
from functools import cached_property
from typing import Any, cast

from raftkv.protocol.errors import TlsRefused
from raftkv.protocol.messages import encode_refused
from raftkv.protocol.security.tls_reloading import TlsReloader
from raftkv.protocol.tls import CAME_WITHOUT_TLS, SPEAKS_NO_TLS, SPEAKS_TLS, client_options, refusal
from raftkv.protocol.transport.distrust import Dependents

HANDSHAKE_RECORDS = (0x15, 0x16)
"""The first byte of an alert and of a hello of TLS (RFC 8446, 5.1). It distinguishes TLS from plaintext: a RaftKV frame
begins with 0 or 1."""
REDIS_REFUSAL = b"-ERR this port requires TLS\r\n"
READ_BYTES = 16 * 1024
"""The most plaintext that a TLS record holds (RFC 8446, 5.1), so that each read consumes a whole record."""
STATE_BYTES = 64 * 1024
"""The memory of one connection's OpenSSL state, rounded up: 54 KiB with OpenSSL 3.0."""
ANNOUNCED_BYTES_MAX = 160 * 1024
"""OpenSSL allocates the announced size of a handshake message in advance. A ClientHello may announce 128 KiB."""


class TlsLayer(asyncio.Transport, asyncio.Protocol):
    """The TLS of one connection.

    `host` is the host that this end has dialled, and the other end's certificate must be for that host. It is None at
    the end that was dialled. `connection` may write as soon as TCP is connected. Its data is buffered until the
    handshake completes. With `accepts_plain`, a connection whose first byte is not TLS is passed through unencrypted.
    """

    def __init__(
        self,
        connection: asyncio.Protocol,
        context: ssl.SSLContext,
        host: str | None = None,
        *,
        accepts_plain: bool = False,
    ) -> None:
        assert host is None or not accepts_plain, "the end that dials must never fall back to plaintext"
        super().__init__()
        self._connection = connection
        self._host = host
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._context = context
        self._accepts_plain = accepts_plain
        self._is_plain = False
        self._raw: asyncio.Transport | None = None
        self._has_received = False
        self._has_only_hello = False
        self._is_established = False
        self._closing = False
        self._buffered: list[bytes] = []
        self._refusal: TlsRefused | None = None
        self._dependents: Dependents | None = None

    @property
    def is_handshaking(self) -> bool:
        return not self._is_established and not self._is_plain

    def held_bytes(self) -> int:
        """Return an upper bound of OpenSSL's memory for an accepted connection, apart from copies of its input."""
        if not self._has_received or self._is_plain:
            return 0
        return STATE_BYTES if self._is_established or self._has_only_hello else STATE_BYTES + ANNOUNCED_BYTES_MAX

    # ---- called by the event loop

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._raw = cast(asyncio.Transport, transport)
        self._connection.connection_made(self)
        if self._host is not None and not self._closing:
            self._continue_handshake()

    def data_received(self, data: bytes) -> None:
        if self._closing:
            return
        self._has_only_hello = not self._has_received and _is_one_handshake_message(data)
        if not self._has_received:
            self._has_received = True
            if data[0] not in HANDSHAKE_RECORDS:
                if not self._accepts_plain:
                    self._refuse_plain_text(is_frame=data[0] <= 1)
                    return
                self._is_plain = True
                self._transport.write(b"".join(self._buffered))
                self._buffered.clear()
        if self._is_plain:
            self._connection.data_received(data)
            return
        self._incoming.write(data)
        if not self._is_established and not self._continue_handshake():
            return
        pieces, ended = self._decrypt()
        self._send()
        if pieces:
            self._connection.data_received(pieces[0] if len(pieces) == 1 else b"".join(pieces))
        if ended:
            self.close()

    def eof_received(self) -> bool:
        return self._is_plain and bool(self._connection.eof_received())

    def pause_writing(self) -> None:
        self._connection.pause_writing()

    def resume_writing(self) -> None:
        self._connection.resume_writing()

    def connection_lost(self, error: Exception | None) -> None:
        if self.is_handshaking and not self._closing and error is None:
            error = ConnectionResetError("the connection was closed during the TLS handshake")
        self._closing = True
        if self._dependents is not None:
            self._dependents.discard(self)
        self._connection.connection_lost(self._refusal or error)

    # ---- called by the connection

    def write(self, data: bytes | bytearray | memoryview[Any]) -> None:
        if self._closing:
            return
        if self._is_plain:
            self._transport.write(data)
            return
        if not self._is_established:
            self._buffered.append(bytes(data))
            return
        try:
            self._encrypt(data)
        except ssl.SSLError as error:
            self._abort_with_alert(error)
        else:
            self._send()

    def writelines(self, list_of_data: Iterable[bytes | bytearray | memoryview[Any]]) -> None:
        self.write(b"".join(list_of_data))

    def close(self) -> None:
        if self._closing:
            return
        self._closing = True
        if self._is_established:
            with contextlib.suppress(ssl.SSLError):
                self._tls.unwrap()  # sends close_notify, without waiting for the peer's
        self._send()
        self._transport.close()

    def abort(self) -> None:
        self._closing = True
        self._transport.abort()

    def is_closing(self) -> bool:
        return self._closing or self._transport.is_closing()

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._connection = cast(asyncio.Protocol, protocol)

    def pause_reading(self) -> None:
        self._transport.pause_reading()

    def resume_reading(self) -> None:
        self._transport.resume_reading()

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._transport.set_write_buffer_limits(high, low)

    def get_write_buffer_size(self) -> int:
        return self._transport.get_write_buffer_size() + sum(map(len, self._buffered))

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        """Also answer "common_name": that of the other end's verified certificate, or "" unless it has exactly one."""
        if name != "common_name":
            return self._transport.get_extra_info(name, default)
        certificate: Any = self._tls.getpeercert() if self._is_established else None
        if not certificate:
            return default
        names = [value for part in certificate.get("subject", ()) for key, value in part if key == "commonName"]
        return names[0] if len(names) == 1 else ""

    # ---- internals

    @property
    def _transport(self) -> asyncio.Transport:
        assert self._raw is not None, "a connection has no transport before it is made"
        return self._raw

    @cached_property
    def _tls(self) -> ssl.SSLObject:
        """Created on first use, so that silent and plaintext connections hold no OpenSSL state."""
        host, context = self._host, self._context
        reloader: TlsReloader | None = getattr(context, "reloader", None)
        if reloader is not None:
            reloader.refresh()
            if asyncio._get_running_loop() is not None:  # the layer also works without one
                self._dependents = Dependents.of(reloader)
                self._dependents.add(self)
            context = (reloader.current.server if host is None else reloader.current.client) or context
        return context.wrap_bio(self._incoming, self._outgoing, server_side=host is None, server_hostname=host)

    def _continue_handshake(self) -> bool:
        """Continue the handshake. Return whether it is complete."""
        try:
            self._tls.do_handshake()
        except ssl.SSLWantReadError:
            self._send()
            return False
        except ssl.SSLError as error:
            self._refusal = refusal(error, self._host)
            self._closing = True
            self._send()  # the alert, which tells the peer why
            self._transport.close()
            return False
        self._is_established = True
        for data in self._buffered:
            self._encrypt(data)
        self._buffered.clear()
        self._send()
        return True

    def _refuse_plain_text(self, *, is_frame: bool) -> None:
        self._closing = True
        if self._host is None:
            options = client_options(self._context)
            self._refusal = TlsRefused(CAME_WITHOUT_TLS.format(options=options))
            answer = TlsRefused(SPEAKS_TLS.format(options=options))
            self._transport.write(encode_refused(answer) if is_frame else REDIS_REFUSAL)
        else:
            self._refusal = TlsRefused(SPEAKS_NO_TLS)
        self._transport.close()

    def _decrypt(self) -> tuple[list[bytes], bool]:
        """Decrypt the bytes that have arrived. Return them, and whether the stream ends after them.

        It ends with the peer's close_notify. It also ends, and the connection is aborted, if the bytes aren't valid
        records of this session.
        """
        pieces: list[bytes] = []
        try:
            while piece := self._tls.read(READ_BYTES):
                pieces.append(piece)
                if not self._incoming.pending:  # OpenSSL doesn't read ahead, and its exception costs more than a record
                    return pieces, False
        except ssl.SSLWantReadError:
            return pieces, False
        except ssl.SSLZeroReturnError:
            pass
        except ssl.SSLError as error:
            self._abort_with_alert(error)
        return pieces, True

    def _abort_with_alert(self, error: ssl.SSLError) -> None:
        self._refusal = refusal(error, self._host)
        self._closing = True
        self._send()  # the alert, if it can be sent immediately
        self._transport.abort()

    def _encrypt(self, data: bytes | bytearray | memoryview[Any]) -> None:
        rest = memoryview(data)
        while rest:
            rest = rest[self._tls.write(rest) :]

    def _send(self) -> None:
        if self._outgoing.pending:
            self._transport.write(self._outgoing.read())


def _is_one_handshake_message(data: bytes) -> bool:
    """Whether `data` is exactly one record with exactly one complete handshake message (RFC 8446, 5.1 and 4)."""
    record_bytes, message_bytes = int.from_bytes(data[3:5]), int.from_bytes(data[6:9])
    return data[0] == 0x16 and len(data) == 5 + record_bytes == 9 + message_bytes
