"""The fast path of `SyncRaftKV` and `raftkv-kv`: the first attempt of a single-key request, on a blocking socket.

Nearly every request succeeds on its first attempt, where asyncio would cost more than the request itself. This module
never retries or interprets an error. Unless the reply is a plain success, the general client takes the `FirstAttempt`,
evaluates it like its own attempts (`calls.Caller.ask`), and retries with the same client ID and sequence number.

One-shot commands import no other part of the SDK, and this module avoids slow imports (typing, socket, asyncio). It
therefore duplicates a few wire protocol constants, which never change; a test compares them.
"""

from __future__ import annotations

import _socket
import _thread
from time import monotonic

from msgpack import Packer, unpackb

from raftkv import __version__
from raftkv.protocol.addresses import is_ip_address, is_loopback, split_address
from raftkv.protocol.limits import DIAL_TIMEOUT_S, FRAME_BYTES_MAX, LOCK_WAIT_S_MAX, PROTOCOL_VERSION
from raftkv.protocol.runtime.native_thread import NativeThread
from raftkv.protocol.runtime.signal_errors import is_from_signal_handler

TYPE_CHECKING = False
if TYPE_CHECKING:
    import ssl
    from collections.abc import Callable
    from typing import Any

    from raftkv.client.rpc.replicas import Replicas

KIND_HELLO, KIND_HELLO_REPLY, KIND_REFUSED, KIND_REQUEST, KIND_REPLY = 1, 2, 3, 10, 11
BY_PASSWORD = 1
WRITE, READ, CONFIG = 1, 2, 3
GET = 1
FOLLOWER_OK = 1
NOT_LEADER, UNAVAILABLE = 1, 10
CODE = 0  # its position in a command's result
HIGHEST_VERSION = 6
HELLO_HIGHEST = 12  # its position in a hello
FLOOR_VERSION = 5

READ_ATTEMPT_S = 1.0
WRITE_ATTEMPT_S = 2.0
"""How long one server may stay silent on a read, and on a write, before another one is asked. Both are doubled after
the first silence, so that a slow cluster isn't flooded. They aren't raised further, so that the end of a partition is
noticed soon."""
LOCKED_ATTEMPT_S = LOCK_WAIT_S_MAX + 0.1
"""How long an attempt must be able to last if the key is locked: the group waits for the lock, and then answers who
holds it."""

RECEIVE_BYTES = 64 * 1024
SEND_BYTES = 4096
"""A frame of up to this size fits into the empty buffer of any socket, so sending it doesn't block."""

pack: Callable[[Any], bytes] = Packer().pack


def attempt_timeout_s(timeout_s: float, is_write: bool) -> float:
    """Return how long one attempt may wait, if the request has `timeout_s`. One silent server must not use it all."""
    return min(WRITE_ATTEMPT_S if is_write else READ_ATTEMPT_S, max(timeout_s / 4, LOCKED_ATTEMPT_S))


class Link:
    """A blocking connection to one server, with one request in flight. After any exception it must be closed."""

    __slots__ = ("_timeout_s", "address", "cluster_id", "is_refused", "reply", "sock")

    def __init__(
        self,
        address: str,
        role: str,
        gid: int,
        cluster_id: bytes,
        ssl: ssl.SSLContext | None,
        timeout_s: float = 1e9,
        login: tuple[str, bytes] | None = None,
        read: bytes = b"",
        insecure: bool = False,
    ) -> None:
        """Connect, and check that a replica of that role and group answers. Raise OSError or ValueError otherwise.

        The four steps (lookup, TCP, TLS, hello) take at most half of `timeout_s`, the request's timeout. `login` is a
        user's name and secret. Where it needs TLS, this fails, and leaves the refusal to `Channel.check_secrecy`.

        `read` is a request to send inside the hello, which saves a round trip; `reply` is then its reply. It
        must change nothing, because the server receives it before its role, group and release have been checked.
        """
        host, port = split_address(address)
        self.address = address
        self.is_refused = False
        self.reply = b""
        self._timeout_s = min(DIAL_TIMEOUT_S, timeout_s / 8)
        self.sock: Any = _connect(host, port, self._timeout_s)
        try:
            self.sock.setsockopt(_socket.IPPROTO_TCP, _socket.TCP_NODELAY, 1)
            if ssl is not None:
                self.sock = getattr(ssl, "reloader", ssl).wrap_socket(self.sock, server_hostname=host)
            elif login and not insecure and not is_loopback(self.sock.getpeername()[0]):
                raise ValueError("a secret needs TLS")
            expected = KIND_HELLO_REPLY, PROTOCOL_VERSION, role, gid
            hello = pack(client_hello(cluster_id, login, read))
            self.sock.sendall(len(hello).to_bytes(4) + hello)
            match answer := unpackb(self._receive(self._timeout_s)):
                case [kind, version, bytes(its_id), its_role, its_gid, *_] if (
                    (kind, version, its_role, its_gid) == expected
                ):  # fmt: skip
                    self.cluster_id = its_id
                case _:
                    raise ValueError("unexpected server, or handshake refused")
            if len(answer) <= HELLO_HIGHEST or answer[HELLO_HIGHEST] < FLOOR_VERSION:
                raise ValueError("the server's release is too old")
            if read:
                self.reply = self._receive(attempt_timeout_s(timeout_s, False))
        except BaseException:
            self.sock.close()
            raise

    def exchange(self, body: bytes, timeout_s: float) -> bytes:
        """Send one frame, and return the body of the next. Raise TimeoutError or another OSError."""
        sock = self.sock
        if timeout_s != self._timeout_s:  # a system call
            self._timeout_s = timeout_s
            sock.settimeout(timeout_s)
        deadline = monotonic() + timeout_s
        frame = len(body).to_bytes(4) + body
        if len(frame) <= SEND_BYTES:
            sock.sendall(frame)
        else:
            unsent = memoryview(frame)
            while unsent:
                unsent = unsent[sock.send(unsent) :]
                self._time_out_at(deadline)
        data: bytes = sock.recv(RECEIVE_BYTES)
        if len(data) == 4 + int.from_bytes(data[:4]):
            return data[4:]
        received = bytearray(data)
        while data:
            size = 4 + int.from_bytes(received[:4])
            if received[size + 5 : size + 6] == bytes([KIND_REFUSED]):  # a second frame: the server is closing
                self.is_refused = True
                del received[size:]
            if len(received) >= 4 and (size > 4 + FRAME_BYTES_MAX or len(received) > size):
                raise ConnectionError("the server sent something other than one reply")
            if len(received) == size:
                return bytes(received[4:])
            self._time_out_at(deadline)
            data = sock.recv(4 * RECEIVE_BYTES)
            received += data
        raise ConnectionError("the connection was closed")

    def _receive(self, timeout_s: float) -> bytes:
        """Return the body of the next frame. Unlike `exchange`, leave later frames in the socket."""
        deadline = monotonic() + timeout_s
        size = int.from_bytes(self._receive_exactly(4, deadline))
        if size > FRAME_BYTES_MAX:
            raise ConnectionError("the server sent something other than a reply")
        return self._receive_exactly(size, deadline)

    def _receive_exactly(self, size: int, deadline: float) -> bytes:
        received = bytearray()
        while len(received) < size:
            self._time_out_at(deadline)
            data = self.sock.recv(min(size - len(received), 4 * RECEIVE_BYTES))
            if not data:
                raise ConnectionError("the connection was closed")
            received += data
        return bytes(received)

    def _time_out_at(self, deadline: float) -> None:
        self._timeout_s = deadline - monotonic()
        if self._timeout_s <= 0:
            raise TimeoutError
        self.sock.settimeout(self._timeout_s)


class FirstAttempt:
    """A get or a write of one key, and how it ended: `reply` is the frame that came back, or `failure` why none did.

    `address` is empty as long as nothing has been sent. `command` is None for a get. `spent_s` counts against the
    request's timeout. `group` learns from the outcome which replica leads. `is_taken` becomes true when the general
    client has taken the request over. `may_have_applied` is true from the send until that client has seen a refusal.
    """

    address = ""
    gid = 0
    shard = 0
    command: list[Any] | None = None
    reply: bytes | None = None
    failure: OSError | None = None
    spent_s = 0.0
    group: Replicas | None = None
    is_taken = False
    is_abandoned = False
    may_have_applied = False

    def __init__(self, name: str, key: bytes) -> None:
        self.name = name
        self.key = key

    def send(self, link: Link, config_num: int, timeout_s: float, flags: int = 0) -> list[Any] | None:
        """Make the attempt. Return the reply's body, or None unless it is a plain success.

        The body of a write is its result, [0, value, …]. If `reply` is None afterwards, `link` must be closed.
        """
        request = self.request(config_num, flags)
        self.reply = None
        self.address, self.may_have_applied = link.address, True
        try:
            self.reply = link.exchange(request, timeout_s)
        except OSError as error:
            if is_from_signal_handler(error):
                raise
            self.failure = error.with_traceback(None)
            return None
        return self.success()

    def request(self, config_num: int, flags: int = 0) -> bytes:
        if self.command is None:
            return pack((KIND_REQUEST, 0, READ, config_num, flags, GET, self.shard, self.key))
        return pack((KIND_REQUEST, 0, WRITE, config_num, pack(self.command)))

    def success(self) -> list[Any] | None:
        """Return the body of `reply`, or None unless it is a plain success."""
        code, body = answer_in(self.reply or b"")
        return body if code == 0 and len(body) >= 2 and (self.command is None or body[CODE] == 0) else None


def answer_in(reply: bytes) -> tuple[int, list[Any]]:
    """Return the error code, 0 for success, and the body of a reply. The code is -1 if this is no such reply."""
    try:
        kind, request_id, code, body = unpackb(reply)
    except (ValueError, TypeError) as error:
        if is_from_signal_handler(error):
            raise
        return -1, []
    return (code, body) if kind == KIND_REPLY and request_id == 0 and type(body) is list else (-1, [])


def leader_in(reply: bytes) -> str | None:
    """Return the address to which a reply redirects, if it does."""
    code, fields = answer_in(reply)
    address = next(iter(fields), None)
    return address if code == NOT_LEADER and type(address) is str else None


def client_hello(cluster_id: bytes, login: tuple[str, bytes] | None = None, request: bytes = b"") -> list[Any]:
    """Return `messages.Hello.of_client` as its array, optionally with an encoded request inside."""
    stranger = ["client", 0, -1, b"", "client", False, [], []]
    hello = [
        KIND_HELLO,
        PROTOCOL_VERSION,
        cluster_id,
        *stranger,
        0,
        HIGHEST_VERSION,
        __version__,
        -1,
        "",
        b"",
        b"",
        b"",
    ]
    credentials = login and [BY_PASSWORD, *login]
    if request:
        return [*hello, False, credentials, request]
    return hello if login is None else [*hello, False, credentials]


def _connect(host: str, port: int, timeout_s: float) -> Any:
    failure: OSError = ConnectionError("the host name was not resolved in time")
    for family, kind, protocol, _, address in _look_up(host, port, timeout_s):
        sock = _socket.socket(family, kind, protocol)
        try:
            sock.settimeout(timeout_s)
            sock.connect(address)
        except BaseException as error:
            sock.close()
            if not isinstance(error, OSError) or isinstance(error, TimeoutError) or is_from_signal_handler(error):
                raise
            failure = error
        else:
            return sock
    raise failure


def _look_up(host: str, port: int, timeout_s: float) -> list[Any]:
    """Return what getaddrinfo returns; nothing if it fails or is slow. It can't be interrupted, so it gets a thread."""
    name = host.encode("ascii")  # a str would import the IDNA codec
    found: list[Any] = []
    ended = _thread.allocate_lock()

    def look_up() -> None:
        try:
            found.extend(_socket.getaddrinfo(name, port, 0, _socket.SOCK_STREAM))
        except (OSError, ValueError) as error:
            if is_from_signal_handler(error):
                raise
        finally:
            ended.release()

    ended.acquire()
    if is_ip_address(host):
        look_up()
    else:
        try:
            thread = NativeThread(look_up)
        except RuntimeError as error:  # no more threads, or the interpreter is shutting down
            if is_from_signal_handler(error):
                raise
            return []
        if ended.acquire(timeout=timeout_s):
            thread.join()
    return found[:]
