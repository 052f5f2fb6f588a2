"""Keeps a node's Redis address served, and says why if it isn't.

Normally a shardkv daemon of the node listens there, which costs no extra hop. While none can, the node listens, and
forwards each client to a daemon of another node. It ends TLS itself, because clients expect its certificate, and tells
the daemon who the client is. All clients go to one daemon, because a SCAN cursor is valid in only one.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Final, cast

from raftkv.daemons.node.children import Child
from raftkv.daemons.node.front import listen_reason
from raftkv.daemons.node.options import NodeOptions
from raftkv.daemons.tasks import Tasks
from raftkv.protocol.addresses import format_address, listening_hosts, parse_address
from raftkv.protocol.errors import RaftKVError
from raftkv.protocol.limits import CLOSE_TIMEOUT_S, HELLO_TIMEOUT_S
from raftkv.protocol.messages import Hello
from raftkv.protocol.node_messages import Origin
from raftkv.protocol.node_records import SHARDKV, AssignmentState
from raftkv.protocol.request_codec import encode
from raftkv.protocol.requests.cluster import GetStatus
from raftkv.protocol.requests.nodes import ForwardRedis
from raftkv.protocol.transport.channel import Channel
from raftkv.protocol.transport.connection import accepting, keep_alive
from raftkv.protocol.transport.descriptors import backlog, shortage
from raftkv.protocol.transport.strangers import Strangers

INTERVAL_S: Final = 1.0
GRACE_S: Final = 10.0
"""How long the address is left to a daemon that starts. Forwarded clients must reconnect when one takes it."""
TIMEOUT_S: Final = 3.0
ASKED_MAX: Final = 3
"""How many other daemons are tried in one round."""


class RedisPort:
    """`find_daemons()` returns the addresses of the joined groups' replicas, or raises a RaftKVError.

    `problem` says why clients aren't served, and is empty while they are. It `is_lasting` unless the node is just
    waiting for its own daemons.
    """

    def __init__(
        self,
        options: NodeOptions,
        hello: Callable[[], Hello],
        find_daemons: Callable[[], Awaitable[list[str]]],
        tasks: Tasks,
        rng: random.Random,
        strangers: Strangers | None,
    ) -> None:
        assert options.shared.redis_listen is not None
        self._address = options.shared.redis_listen
        self._shared = options.shared
        self._hello = hello
        self._find_daemons = find_daemons
        self._tasks = tasks
        self._rng = rng
        self._strangers = strangers
        self._loop = asyncio.get_running_loop()
        self._server: asyncio.Server | None = None
        self._target: Channel | None = None
        """A connection to the daemon that gets the clients."""
        self._clients: dict[_Client, None] = {}
        self._waiting = f"nothing serves Redis clients at {self._address} yet"
        self.problem = self._waiting

    @property
    def is_lasting(self) -> bool:
        return self.problem not in ("", self._waiting)

    async def run(self, children: Callable[[], Sequence[Child]]) -> None:
        left_until_s = self._loop.time() + GRACE_S
        try:
            while True:
                own = [each for each in children() if each.assignment.group.role == SHARDKV and each.process]
                statuses = [status for each in own if (status := each.report().status) is not None]
                is_coming = any(status.wants_redis for status in statuses) or any(map(_is_coming, children()))
                if any(status.has_redis for status in statuses):
                    self.problem, left_until_s = "", self._loop.time() + GRACE_S
                elif self._server is not None and any(status.wants_redis for status in statuses):
                    self._close()
                    left_until_s = self._loop.time() + GRACE_S
                elif self._server is None and is_coming and self._loop.time() < left_until_s:
                    self.problem = self._waiting
                else:
                    problem = await self._listen(is_own_silent=len(statuses) < len(own))
                    self.problem = problem or await self._aim(is_coming=is_coming)
                await asyncio.sleep(INTERVAL_S)
        finally:
            self._close()

    async def _listen(self, *, is_own_silent: bool) -> str:
        if self._server is None:
            host, port = parse_address(self._address)
            try:
                self._server = await self._loop.create_server(
                    self._accept, listening_hosts(host), port, backlog=backlog()
                )
            except OSError as error:
                if is_own_silent and not self.is_lasting:  # a daemon that hangs keeps the address until it is killed
                    return self._waiting
                return f"it can't listen on {self._address} for Redis clients: {listen_reason(error)}"
        return ""

    async def _aim(self, *, is_coming: bool) -> str:
        """Keep the target while it serves. Otherwise replace it, if another one does."""
        if self._target is not None and await self._serves(self._target):
            return ""
        try:
            addresses = await self._find_daemons()
        except RaftKVError:
            addresses = []
        for address in self._rng.sample(addresses, min(len(addresses), ASKED_MAX)):
            with suppress(RaftKVError):
                channel = await self._open(address)
                if await self._serves(channel):
                    self._set_target(channel)
                    return ""
                channel.close()
        if is_coming or not addresses:
            return self._waiting
        return (
            f"it has no daemon for the Redis clients at {self._address}, and finds none to forward them to; "
            "that needs a ready node with --redis-listen, and release 0.5.0 or later"
        )

    async def _open(self, address: str) -> Channel:
        return await Channel.open(address, self._hello(), ssl=self._shared.client_ssl, timeout_s=TIMEOUT_S)

    async def _serves(self, channel: Channel) -> bool:
        try:
            status = await channel.request(*encode(GetStatus()), timeout_s=TIMEOUT_S)
        except RaftKVError:
            return False
        return bool(status.get("takes_redis"))

    def _set_target(self, channel: Channel | None) -> None:
        before, self._target = self._target, channel
        if before is not None:
            before.close()
        if channel is None or (before is not None and before.address != channel.address):
            for client in list(self._clients):
                client.close()

    def _close(self) -> None:
        if self._server is not None:
            self._server.close()
            self._server = None
        self._set_target(None)

    def _accept(self) -> asyncio.BaseProtocol:
        shared, client = self._shared, _Client(self._clients, self._forward)
        return accepting(
            client, client.is_silent, shared.server_ssl, accepts_plain=shared.accepts_plain, strangers=self._strangers
        )

    def _forward(self, client: _Client) -> None:
        self._tasks.start(self._connect(client), "forward a Redis client")

    async def _connect(self, client: _Client) -> None:
        if self._target is None:
            client.refuse("TRYAGAIN this node has not found a daemon that serves Redis clients yet")
            return
        try:
            channel = await self._open(self._target.address)
            try:
                await channel.request(*encode(ForwardRedis(client.origin())), timeout_s=TIMEOUT_S)
                upstream = _End()
                channel.hand_over(upstream)
            finally:
                channel.close()
        except RaftKVError:
            client.refuse("TRYAGAIN the daemon that serves this node's Redis clients is not responding")
        else:
            client.join(upstream)


def _is_coming(child: Child) -> bool:
    """Whether this is a shardkv voter that is not ready yet."""
    assignment, status = child.assignment, child.report().status
    is_voter = assignment.group.role == SHARDKV and assignment.state is AssignmentState.ACTIVE
    return is_voter and (status is None or status.problem is not None)


class _End(asyncio.Protocol):
    """One of two connections. It passes its input, its backpressure and its end on to the `other`."""

    def __init__(self) -> None:
        self.transport: asyncio.Transport
        self.other: _End | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        if self.other is not None and not self.other.transport.is_closing():
            self.other.transport.write(data)

    def pause_writing(self) -> None:
        if self.other is not None:
            self.other.transport.pause_reading()

    def resume_writing(self) -> None:
        if self.other is not None:
            self.other.transport.resume_reading()

    def connection_lost(self, error: Exception | None) -> None:
        other, self.other = self.other, None
        if other is not None:
            other.other = None
            other.close()

    def close(self) -> None:
        self.transport.close()
        asyncio.get_running_loop().call_later(CLOSE_TIMEOUT_S, self.transport.abort)


class _Client(_End):
    """It is forwarded when it first sends, because its certificate is known only then."""

    def __init__(self, clients: dict[_Client, None], forward: Callable[[_Client], None]) -> None:
        super().__init__()
        self._clients = clients
        self._forward = forward
        self._first: list[bytes] = []
        self._timer: asyncio.TimerHandle | None = None
        self._is_silent = True

    def is_silent(self) -> bool:
        return self._is_silent

    def origin(self) -> Origin:
        peer, own = (self.transport.get_extra_info(name) or ("", 0) for name in ("peername", "sockname"))
        certificate = self.transport.get_extra_info("common_name")
        return Origin(format_address(*peer[:2]), format_address(*own[:2]), certificate)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        keep_alive(transport.get_extra_info("socket"))
        self._clients[self] = None
        # The daemon decides how long a silent client may stay.
        self._timer = asyncio.get_running_loop().call_later(HELLO_TIMEOUT_S, self._begin)
        if shortage(self.transport, is_client=True) is not None:
            self.refuse("ERR max number of clients reached")

    def data_received(self, data: bytes) -> None:
        if self.other is not None:
            super().data_received(data)
        else:
            self._first.append(data)
            self._begin()

    def _begin(self) -> None:
        if self._is_silent and not self.transport.is_closing():
            self._is_silent = False
            self.transport.pause_reading()
            self._forward(self)

    def join(self, upstream: _End) -> None:
        if self.transport.is_closing():
            upstream.close()
            return
        self.other, upstream.other = upstream, self
        self.transport.resume_reading()
        super().data_received(b"".join(self._first))
        self._first.clear()

    def refuse(self, text: str) -> None:
        if not self.transport.is_closing():
            self.transport.write(f"-{text}\r\n".encode())
            self.close()

    def eof_received(self) -> bool:
        """A client that has closed its sending side still gets its replies, unless there is TLS."""
        if self.other is not None:
            with suppress(NotImplementedError, OSError):
                self.other.transport.write_eof()
                return True
        return False

    def connection_lost(self, error: Exception | None) -> None:
        self._clients.pop(self, None)
        if self._timer is not None:
            self._timer.cancel()
        super().connection_lost(error)
