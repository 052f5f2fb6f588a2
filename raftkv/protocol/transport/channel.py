"""The client side of a connection, which multiplexes any number of requests.

Replies are matched to requests by ID. A request ends in exactly one of three ways: with its reply, with a typed error,
or with ConnectionLost if the connection broke after the request was sent (the outcome is then unknown). A channel never
resends a request. Retries are left to the SDK, which knows when they are safe.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

from raftkv.protocol.addresses import is_ip_address, split_address
from raftkv.protocol.cluster_versions import FLOOR
from raftkv.protocol.credentials import Password
from raftkv.protocol.errors import (
    ConnectFailed,
    ConnectionLost,
    HandshakeRefused,
    Malformed,
    NoAnswer,
    NotAuthenticated,
    NotLeader,
    RaftKVError,
    TlsRefused,
    TlsRequired,
    Unavailable,
    WrongPeer,
)
from raftkv.protocol.frames import KIND, exact_fields
from raftkv.protocol.limits import CONNECT_TIMEOUT_S
from raftkv.protocol.messages import (
    KIND_HELLO_REPLY,
    KIND_INTERIM_REPLY,
    KIND_REFUSED,
    Hello,
    decode_hello,
    decode_refused,
    decode_reply,
    encode_request,
)
from raftkv.protocol.transport.connection import Connection
from raftkv.protocol.transport.dialing import dial, os_reason
from raftkv.protocol.transport.progress import Progress

if TYPE_CHECKING:
    import ssl


class OutdatedServer(HandshakeRefused):
    """The daemon at `address` doesn't support the cluster version `FLOOR`. No request has been sent to it."""

    def __init__(self, address: str, release: str) -> None:
        super().__init__(address, release)
        self.address = address
        self.release = release

    def __str__(self) -> str:
        return (
            f"{self.address} runs release {self.release}, which is too old; upgrade that cluster to {FLOOR.release} "
            "and run its `raftkv-ctl upgrade` first, or stop all daemons and install this release; see "
            "`raftkv manual upgrades`"
        )


class Channel:
    """One connection to one server. Create it with `open`. Once it is `closed`, a new one is needed.

    `server_hello` is the server's hello, received at `opened_s`, in loop time. `replies_received` also counts
    the replies that came too late. `on_closed(channel)` is called when the connection has ended.
    """

    def __init__(self, address: str) -> None:
        self.address = address
        self.server_hello = Hello()
        self.opened_s = 0.0
        self.replies_received = 0
        self._loop = asyncio.get_running_loop()
        self._hello_reply: asyncio.Future[Hello] | None = self._loop.create_future()
        self._connection: Connection | None = None
        self._may_send_secrets = False
        self._pending: dict[int, tuple[Callable[[Any], None], float, float, float]] = {}
        """The requests in flight, by ID: the reply callback, the deadline, the timeout, and the latest deadline."""
        self._sent_bytes = 0
        self._progress = Progress()
        self._on_interim: dict[int, Callable[[Any], None]] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._timer_s = math.inf
        """When the timer that all requests share fires. Rescheduling it after each reply would cost more."""
        self._next_id = 0
        self._was_alone = False
        """Whether no other request was in flight when `request` sent the last one."""
        self._lost: RaftKVError | None = None
        self._ended: asyncio.Future[None] = self._loop.create_future()
        self.on_closed: Callable[[Channel], None] | None = None

    @classmethod
    async def open(
        cls,
        address: str,
        hello: Hello,
        *,
        ssl: ssl.SSLContext | None = None,
        timeout_s: float = CONNECT_TIMEOUT_S,
        on_stall: Callable[[ConnectFailed], None] | None = None,
        insecure: bool = False,
        via: str = "",
    ) -> Channel:
        """Connect and exchange hellos. `dial` describes `timeout_s`, `on_stall` and `via`.

        Raise ConnectFailed if no connection can be made, or the server's hello doesn't come in time. If the server
        refuses, raise its error, and if its release is too old, OutdatedServer. A hello with a secret is subject to
        `check_secrecy`, unless `insecure` is true.
        """
        channel = cls(address)
        channel._may_send_secrets = insecure or ssl is not None

        def checked_hello() -> Hello:
            if isinstance(hello.credentials, Password) and hello.credentials.secret:
                channel.check_secrecy("the user's secret")
            return hello

        hello_reply = channel._hello_reply
        assert hello_reply is not None
        await dial(
            address,
            channel._make_connection,
            checked_hello,
            hello_reply,
            ssl=ssl,
            timeout_s=timeout_s,
            on_stall=on_stall,
            via=via,
        )
        channel.server_hello = hello_reply.result()
        if channel.server_hello.highest < FLOOR.number:
            channel.abort()
            raise OutdatedServer(address, channel.server_hello.release)
        channel.opened_s = channel._loop.time()
        return channel

    @property
    def closed(self) -> bool:
        return self._connection is None or self._connection.closing

    @property
    def revocation(self) -> NotAuthenticated | None:
        """The reason, if the server has closed the connection because of its credentials."""
        return self._lost if isinstance(self._lost, NotAuthenticated) else None

    @property
    def in_flight(self) -> int:
        return len(self._pending)

    @property
    def is_writable(self) -> bool:
        """Whether `send` may be called: the connection is open and not congested."""
        connection = self._connection
        return connection is not None and not connection.closing and not connection.congested

    def check_server(self, role: str, gid: int) -> None:
        """Raise WrongPeer unless a replica of that role and group is at the other end."""
        hello = self.server_hello
        if hello.role != role or hello.gid != gid:
            expected = f"a replica of group {gid}" if role == "shardkv" else f"a {role}"
            self.misdirected()
            raise WrongPeer(f"{self.address} is {hello}, not {expected}; check the addresses")

    def check_secrecy(self, what: str = "the hashes of secrets") -> None:
        """Raise TlsRequired if `what`, a secret or its hash, would leave this machine unencrypted on this connection.

        The socket's peer address decides, because a host name may resolve to anything.
        """
        if self._may_send_secrets:
            return
        if self._connection is None or not self._connection.peername:  # it was reset at once
            raise ConnectFailed(self.address, "closed")
        if not self._connection.is_local():
            raise TlsRequired(f"refusing to transfer {what} without TLS, because {self.address} is not on loopback")

    def misdirected(self) -> None:
        """Close an idle channel whose host name may have led to the wrong daemon, so that it is resolved again."""
        if not self._pending and not is_ip_address(split_address(self.address)[0]):
            self.close()

    def hand_over(self, protocol: asyncio.Protocol) -> None:
        """Close this channel, and give its transport to another protocol. Raise ConnectFailed if it has closed."""
        if self._connection is None or self._connection.closing:
            raise ConnectFailed(self.address, "closed")
        self._connection.hand_over(protocol)

    def fileno(self) -> int:
        """Return the file descriptor of the connection's socket, or -1 if there is no socket, or none any more."""
        return self._connection.fileno() if self._connection is not None else -1

    async def request(
        self,
        verb: int,
        body: list[object],
        *,
        timeout_s: float,
        on_interim: Callable[[Any], None] | None = None,
        until_s: float = 0.0,
    ) -> Any:
        """Send a request, and return the body of the reply. `on_interim` gets that of each interim reply before it.

        Raise the server's error; ConnectFailed if nothing was sent, because the channel is closed
        or the server doesn't read; NoAnswer after `timeout_s`, when the request may still arrive; or ConnectionLost if
        the connection broke meanwhile. While a large transfer advances, the timeout extends up to loop time `until_s`.
        """
        connection = self._connection
        if connection is not None and connection.congested:
            timeout_s = await self._wait_for_room(connection, timeout_s)
        if connection is None or connection.closing:
            raise ConnectFailed(self.address, str(self._lost) if self._lost is not None else "closed")
        reply: asyncio.Future[Any] = self._loop.create_future()
        # A channel with one request at a time has nothing to batch, and the server can work while other tasks run.
        was_alone, self._was_alone = self._was_alone, not self._pending
        request_id = self.send(verb, body, timeout_s, partial(settle, reply), was_alone and self._was_alone, until_s)
        if on_interim is not None:
            self._on_interim[request_id] = on_interim
        try:
            return await reply
        finally:
            self._pending.pop(request_id, None)
            if on_interim is not None:
                del self._on_interim[request_id]

    def send(
        self,
        verb: int,
        body: list[object],
        timeout_s: float,
        deliver: Callable[[Any], None],
        unbatched: bool = False,
        until_s: float = 0.0,
    ) -> int:
        """Send a request, and return its id. `deliver` is called later with what `request` would return or raise."""
        assert self._connection is not None
        request_id = self._next_id
        frame = encode_request(request_id, verb, body)
        self._next_id += 1
        self._sent_bytes += len(frame)
        deadline_s = self._loop.time() + timeout_s
        self._pending[request_id] = (deliver, deadline_s, timeout_s, until_s)
        if deadline_s < self._timer_s:
            self._set_timer(deadline_s)
        if unbatched:
            self._connection.send_now(frame)
        else:
            self._connection.send(frame)
        return request_id

    def transferring_until_s(self, now_s: float) -> float:
        """Return until when a large transfer explains the server's silence; that is in the past if none advances."""
        assert self._connection is not None
        return self._progress.wait_until_s(self._connection, self._sent_bytes, now_s)

    def close(self) -> None:
        if self._connection is not None:
            self._connection.close()

    async def wait_closed(self) -> None:
        """Wait until the connection has ended after `close` or `abort`. This takes CLOSE_TIMEOUT_S at most."""
        if not self._ended.done():
            await asyncio.shield(self._ended)

    def abort(self, reason: str = "closed") -> None:
        """Abort the connection. Requests in flight end with ConnectionLost."""
        if self._lost is None:
            self._lost = ConnectionLost(reason)
        if self._connection is not None:
            self._connection.abort()

    # ---- internals

    async def _wait_for_room(self, connection: Connection, timeout_s: float) -> float:
        """Wait until the connection isn't congested. Return what is left of `timeout_s`."""
        deadline_s = self._loop.time() + timeout_s
        try:
            async with asyncio.timeout_at(deadline_s):
                await connection.drained()
        except TimeoutError:
            raise ConnectFailed(self.address, "the server is not reading requests") from None
        return max(deadline_s - self._loop.time(), 0.0)

    def _set_timer(self, when_s: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer_s = when_s
        self._timer = None if when_s == math.inf else self._loop.call_at(when_s, self._time_out)

    def _time_out(self) -> None:
        now_s = max(self._timer_s, self._loop.time())  # the loop's clock may be a step behind its timers
        late = []
        for request_id, (deliver, deadline_s, timeout_s, until_s) in self._pending.items():
            if deadline_s <= now_s < until_s:
                deadline_s = min(until_s, self.transferring_until_s(now_s))
                self._pending[request_id] = (deliver, deadline_s, timeout_s, until_s)
            if deadline_s <= now_s:
                late.append(request_id)
        requests = [self._pending.pop(request_id) for request_id in late]
        self._set_timer(min([deadline_s for _, deadline_s, _, _ in self._pending.values()], default=math.inf))
        for deliver, _, timeout_s, _ in requests:
            deliver(NoAnswer(f"{self.address}: no answer within {timeout_s:.3g} s"))

    def _make_connection(self) -> Connection:
        self._connection = Connection(self._on_frame, self._on_lost, label=self.address, reads_when_congested=True)
        return self._connection

    def _on_frame(self, connection: Connection, frame: list[Any]) -> None:
        if frame[KIND] == KIND_REFUSED:
            self._lost = decode_refused(frame)
            connection.close()
            return
        if self._hello_reply is not None:
            if frame[KIND] != KIND_HELLO_REPLY:
                raise Malformed("expected a handshake reply")
            hello = decode_hello(frame)
            if not self._hello_reply.done():
                self._hello_reply.set_result(hello)
            self._hello_reply = None
            return
        if frame[KIND] == KIND_INTERIM_REPLY:
            self._take_interim(frame)
            return
        request_id, error, body = decode_reply(frame)
        self.replies_received += 1
        request = self._pending.pop(request_id, None)
        if request is not None:  # otherwise it has timed out or was cancelled
            deliver, _, _, _ = request
            if error is not None and self._suggests_wrong_daemon(error):
                self.misdirected()
            deliver(body if error is None else error)

    def _suggests_wrong_daemon(self, error: RaftKVError) -> bool:
        """Whether a daemon that has another address than the dialled one neither serves nor redirects elsewhere.

        The address alone proves nothing, because it may be an alias. A follower that names its leader can also relay.
        """
        if self.server_hello.address in ("", self.address):
            return False
        if isinstance(error, NotLeader):
            return error.leader_address in (None, self.address)
        return isinstance(error, Unavailable)

    def _take_interim(self, frame: list[Any]) -> None:
        """An error closes the connection, so that a request never gets the rest of a response that lacks a part."""
        _, request_id, body = exact_fields(frame, 3)
        if type(request_id) is not int:
            raise Malformed("invalid interim reply")
        if request_id in self._on_interim:
            self._on_interim[request_id](body)
        elif request_id in self._pending:
            raise Malformed("unexpected interim reply")

    def _on_lost(self, connection: Connection, error: Exception | None) -> None:
        if self._lost is None and isinstance(error, RaftKVError):
            self._lost = error
        elif self._lost is None:
            self._lost = ConnectionLost(os_reason(error) if error is not None else "the connection was closed")
        if self._hello_reply is not None and not self._hello_reply.done():
            self._hello_reply.set_exception(_as_refusal(self.address, self._lost))
        self._hello_reply = None
        self._set_timer(math.inf)
        pending, self._pending = self._pending, {}
        for deliver, _, _, _ in pending.values():
            deliver(ConnectionLost(f"{self.address}: {self._lost}"))
        if not self._ended.done():
            self._ended.set_result(None)
        if self.on_closed is not None:
            self.on_closed(self)


def settle(reply: asyncio.Future[Any], answer: Any) -> None:
    """Give a future its result, or its exception if that is a RaftKVError, unless it is cancelled."""
    if reply.done():
        return
    if isinstance(answer, RaftKVError):
        reply.set_exception(answer)
    else:
        reply.set_result(answer)


def _as_refusal(address: str, error: RaftKVError) -> RaftKVError:
    """Return the error for `dial` to raise if `error` ended the connection before the server's hello.

    Bytes that aren't our protocol mean that another program listens at the address. That is a refusal, and not a lost
    connection.
    """
    if isinstance(error, TlsRefused):
        return TlsRefused(error.reason, address)
    if isinstance(error, Malformed):
        return HandshakeRefused(f"{address} does not use the RaftKV protocol ({error}); check the address")
    return error
