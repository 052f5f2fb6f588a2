"""Opens a connection for a channel or a peer link: TCP, TLS, the hello, and the proof of the cluster key."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

from raftkv.protocol.addresses import parse_address
from raftkv.protocol.credentials import KIND_CHALLENGE, ClusterKey, answer_challenge
from raftkv.protocol.errors import Busy, ConnectFailed, ConnectionLost, NotAuthenticated, TlsRefused
from raftkv.protocol.frames import KIND, encode_frame
from raftkv.protocol.limits import HELLO_TIMEOUT_S
from raftkv.protocol.messages import KIND_REFUSED, Hello, decode_refused, hello_array
from raftkv.protocol.transport.connection import Connection, OnFrame
from raftkv.protocol.transport.happy_eyeballs import connect_to_any
from raftkv.protocol.transport.lookup import look_up

if TYPE_CHECKING:
    import ssl

    from raftkv.protocol.transport.tls_layer import TlsLayer

P = TypeVar("P", bound=asyncio.Protocol)


async def dial(
    address: str,
    factory: Callable[[], Connection],
    hello: Callable[[], Hello],
    hello_reply: asyncio.Future[Hello],
    *,
    ssl: ssl.SSLContext | None,
    timeout_s: float,
    via: str = "",
    on_stall: Callable[[ConnectFailed], None] | None = None,
) -> Connection:
    """Connect, send the result of `hello()`, authenticate, and wait for the other end's hello.

    When that arrives, the connection's owner must set it as the result of `hello_reply`. Raise ConnectFailed,
    HandshakeRefused, or the error with which the other end has refused. After an error the connection is closed.

    `timeout_s` limits the TCP connection, and then the time without progress. The handshake takes up to three round
    trips, and a limit on their sum would fail every attempt on a slow link or a busy machine.

    With `on_stall`, the handshake may last HELLO_TIMEOUT_S while the server's host responds, because a new one would
    only queue again. `on_stall` gets the error that would otherwise be raised, after each period without progress.

    `via` is an IP address to use instead of resolving the host. The certificate must still be the host's.
    """
    host, port = parse_address(address)
    loop = asyncio.get_running_loop()
    connection: Connection | None = None
    handshake, is_open = _Handshake(address, factory, hello), False
    try:
        async with asyncio.timeout(timeout_s):
            if ssl is None:
                connection = await _connect(handshake.connection, via or host, port, timeout_s)
            else:
                connection = await handshake.connect_with_tls(host, via or host, port, ssl, timeout_s)
        handshake.send_hello(connection)
        deadline_s, has_stalled = loop.time() + HELLO_TIMEOUT_S, False
        while not hello_reply.done():
            steps = handshake.steps
            await asyncio.wait([hello_reply], timeout=timeout_s)
            if not hello_reply.done() and handshake.steps == steps:
                if on_stall is None or loop.time() >= deadline_s:
                    raise TimeoutError
                if not has_stalled:
                    has_stalled = True
                    connection.probe_host(is_urgent=True)
                on_stall(_timed_out(address, connection, timeout_s))
        hello_reply.result()
        if has_stalled:
            connection.probe_host(is_urgent=False)
        is_open = True
    except TimeoutError:
        raise _timed_out(address, connection, timeout_s) from None
    except OSError as error:
        is_refused = isinstance(error, ConnectionRefusedError)
        raise ConnectFailed(address, os_reason(error), is_refused=is_refused) from None
    except UnicodeError:
        raise ConnectFailed(address, "invalid host name") from None
    except ConnectionLost as error:
        raise ConnectFailed(address, error.reason) from None
    finally:
        if not hello_reply.cancel() and not hello_reply.cancelled():  # a late hello has no receiver
            hello_reply.exception()  # otherwise asyncio logs an error that nobody has awaited
        if connection is not None and not is_open:
            connection.abort()
    return connection


def _timed_out(address: str, connection: Connection | None, timeout_s: float) -> ConnectFailed:
    step = "no connection" if connection is None else "no handshake reply"
    return ConnectFailed(address, f"{step} within {timeout_s:g} s")


class _Handshake:
    """The dialler's side of TLS and of the proof of the cluster key. The owner gets no frame before that proof."""

    def __init__(self, address: str, factory: Callable[[], Connection], hello: Callable[[], Hello]) -> None:
        self._address = address
        self._factory = factory
        self._hello = hello
        self._sent: list[object] = []
        self._tls: TlsLayer | None = None
        self._has_proved = False

    @property
    def steps(self) -> int:
        """How many of the two steps before the other end's hello are complete."""
        return (self._tls is not None and not self._tls.is_handshaking) + self._has_proved

    def connection(self) -> Connection:
        connection = self._factory()
        connection.on_frame = partial(self._on_first_frame, connection.on_frame)
        return connection

    async def connect_with_tls(
        self, host: str, via: str, port: int, context: ssl.SSLContext, timeout_s: float
    ) -> Connection:
        """Connect by TCP, and start the TLS handshake without waiting for it. Data is buffered until it completes."""
        from raftkv.protocol.transport.tls_layer import TlsLayer

        connection = self.connection()
        self._tls = await _connect(lambda: TlsLayer(connection, context, host), via, port, timeout_s)
        return connection

    def send_hello(self, connection: Connection) -> None:
        self._sent = hello_array(self._hello())
        connection.send(encode_frame(self._sent))

    def _on_first_frame(self, on_frame: OnFrame, connection: Connection, frame: list[Any]) -> None:
        key = self._hello().credentials
        connection.on_frame = on_frame
        if isinstance(key, ClusterKey) and self._sent and frame[KIND] == KIND_CHALLENGE:
            connection.send(answer_challenge(key, self._sent, frame))
            key.proved(connection)
            self._has_proved = True
        elif isinstance(key, ClusterKey) and key.demands_proof and not _is_retryable_refusal(frame):
            raise NotAuthenticated(f"{self._address} did not prove the cluster key; start it with --cluster-key")
        else:
            on_frame(connection, frame)


def _is_retryable_refusal(frame: list[Any]) -> bool:
    """Whether this is a refusal that a server sends before the proof, and that only makes the dialler try again."""
    return frame[KIND] == KIND_REFUSED and isinstance(decode_refused(frame), (Busy, TlsRefused))


async def _connect(factory: Callable[[], P], host: str, port: int, timeout_s: float) -> P:
    """Connect to whichever of the host's addresses answers first."""
    loop = asyncio.get_running_loop()
    addresses = await look_up(host)
    if len(addresses) == 1:
        _, protocol = await loop.create_connection(factory, addresses[0], port)
        return protocol
    sock = await connect_to_any(addresses, port, timeout_s)
    try:
        _, protocol = await loop.create_connection(factory, sock=sock)
    except BaseException:
        sock.close()
        raise
    return protocol


def os_reason(error: Exception) -> str:
    """Return the system's text for an error, without the numbers and addresses that asyncio puts around it."""
    if isinstance(error, ConnectionRefusedError):
        return "connection refused"
    text = getattr(error, "strerror", None) or str(error) or type(error).__name__
    return text.splitlines()[0].lower()
