"""Answers at a node's address while no controller runs there.

It introduces itself as a controller and redirects every request to the controllers' leader. It serves only the first
steps of `init` itself. It has no user table, so it must never reveal more than the leader's address to a client without
the cluster key.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable
from typing import Any, Final

from raftkv.daemons.tasks import Tasks
from raftkv.node.options import NodeOptions
from raftkv.protocol.addresses import parse_address
from raftkv.protocol.credentials import NONCE_BYTES, Challenge, decode_claim
from raftkv.protocol.errors import (
    BadRequest,
    Malformed,
    NotAuthenticated,
    NotLeader,
    RaftKVError,
    Unavailable,
    WrongCluster,
    WrongPeer,
)
from raftkv.protocol.limits import HELLO_TIMEOUT_S
from raftkv.protocol.messages import (
    Hello,
    Verb,
    credentials_in,
    decode_hello,
    decode_request,
    encode_error_reply,
    encode_hello_reply,
    encode_reply,
    request_in,
)
from raftkv.protocol.node_records import CONTROLLER
from raftkv.protocol.replies.nodes import NEEDS_KEY, NOT_INITIALIZED
from raftkv.protocol.request_codec import RequestKinds, decode
from raftkv.protocol.requests.base import Request
from raftkv.protocol.requests.nodes import DescribeNode, StartController
from raftkv.protocol.transport.connection import Connection, Server
from raftkv.protocol.transport.holdings import Holdings
from raftkv.protocol.transport.strangers import Strangers

LEADER_S: Final = 3.0
"""A redirect names the leader only for this long after the node has heard from it."""
FOREIGN_S: Final = 10.0
IDLE_S: Final = 30.0

OnInit = Callable[[Request], Awaitable[Any]]
"""Handles DESCRIBE and START."""


class Front:
    """`cluster_id` is empty until the node has joined a cluster."""

    def __init__(
        self,
        options: NodeOptions,
        tasks: Tasks,
        entropy: Callable[[int], bytes],
        on_init: OnInit,
        strangers: Strangers | None,
    ) -> None:
        self.cluster_id = b""
        self._options = options
        self._tasks = tasks
        self._entropy = entropy
        self._on_init = on_init
        self._strangers = strangers
        self._loop = asyncio.get_running_loop()
        self._requests = RequestKinds()
        self._server: Server | None = None
        self._timers: dict[Connection, asyncio.TimerHandle] = {}
        self._leader = self._foreign = ""
        self._leader_until_s = self._foreign_until_s = 0.0

    @property
    def foreign(self) -> str:
        """The address of a node or daemon of another cluster that has recently connected; else empty."""
        return self._foreign if self._loop.time() < self._foreign_until_s else ""

    def heard_from(self, leader: str) -> None:
        self._leader, self._leader_until_s = leader, self._loop.time() + LEADER_S

    async def listen(self) -> None:
        """Do nothing if it is listening. Raise OSError."""
        if self._server is None:
            shared = self._options.shared
            self._server = await Server.listen(
                *parse_address(shared.listen),
                self._accept,
                ssl=shared.server_ssl,
                label=self._options.name,
                holdings=Holdings(),
                accepts_plain=shared.accepts_plain,
                strangers=self._strangers,
            )

    def close(self) -> None:
        if self._server is not None:
            self._server.close()
            self._server = None

    def _accept(self, connection: Connection) -> None:
        connection.on_frame, connection.is_stranger = self._on_hello, lambda: True
        connection.on_lost = lambda connection, error: self._close_after(connection, None)
        self._close_after(connection, HELLO_TIMEOUT_S)

    def _close_after(self, connection: Connection, delay_s: float | None) -> None:
        if connection in self._timers:
            self._timers.pop(connection).cancel()
        if delay_s is not None:
            self._timers[connection] = self._loop.call_later(delay_s, connection.close)

    def _on_hello(self, connection: Connection, frame: list[Any]) -> None:
        hello, claim = decode_hello(frame), decode_claim(credentials_in(frame))
        key = self._options.shared.cluster_key
        if key is None or not claim.has_key:
            self._admit(connection, hello, is_trusted=key is None)
            if (request := request_in(frame)) is not None:
                connection.on_frame(connection, request)
            return
        challenge = Challenge(key, frame, self._entropy(NONCE_BYTES))
        connection.depend_on(key.reloader)

        def on_proof(_: Connection, proof: list[Any]) -> None:
            challenge.verify(proof)
            connection.is_stranger = None
            self._admit(connection, hello, is_trusted=True)

        connection.on_frame = on_proof
        connection.send(challenge.frame)

    def _admit(self, connection: Connection, hello: Hello, *, is_trusted: bool) -> None:
        if hello.cluster_id not in (b"", self.cluster_id):
            if self.cluster_id and hello.purpose != "peer":  # a removed controller exits if all its peers say so
                raise WrongCluster(self.cluster_id, hello.cluster_id)
            if is_trusted and hello.address:
                self._foreign, self._foreign_until_s = hello.address, self._loop.time() + FOREIGN_S
        if hello.purpose == "peer":
            raise WrongPeer(f"{self._options.name} runs no controller")

        def on_frame(_: Connection, frame: list[Any]) -> None:
            request_id, verb, body = decode_request(frame)
            self._close_after(connection, IDLE_S)
            try:
                kind = self._requests.of(verb, body)
                if kind not in (DescribeNode, StartController):
                    raise self._redirect(verb)
                if not is_trusted:
                    raise NotAuthenticated(NEEDS_KEY)
                request = decode(kind, body)
            except RaftKVError as error:
                _refuse(connection, request_id, error)
            else:
                self._tasks.start(self._answer(connection, request_id, request), "init")

        connection.on_frame = on_frame
        self._close_after(connection, IDLE_S)
        mine = Hello(cluster_id=self.cluster_id, role=CONTROLLER, purpose="peer", address=self._options.address)
        connection.send(encode_hello_reply(mine))

    def _redirect(self, verb: int) -> RaftKVError:
        """A client that can't reach the leader asks for a relay. Naming the leader again would keep it here."""
        if not self.cluster_id:
            return Unavailable(NOT_INITIALIZED)
        is_known = verb != Verb.RELAY and self._loop.time() < self._leader_until_s
        return NotLeader(self._leader if is_known else None)

    async def _answer(self, connection: Connection, request_id: int, request: Request) -> None:
        try:
            connection.send(encode_reply(request_id, await self._on_init(request)))
        except RaftKVError as error:
            _refuse(connection, request_id, error)


def _refuse(connection: Connection, request_id: int, error: RaftKVError) -> None:
    error = BadRequest(error.reason) if isinstance(error, Malformed) else error
    connection.send(encode_error_reply(request_id, *error.to_wire()))


def listen_reason(error: OSError) -> str:
    """Return the system's text, without the address that asyncio adds."""
    return os.strerror(error.errno) if error.errno and error.errno > 0 else error.strerror or str(error)
