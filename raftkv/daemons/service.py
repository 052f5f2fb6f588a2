"""Serves a daemon's incoming connections: the handshake, then peer messages or client requests.

The role (controller, shardkv, coordinator) supplies a handler for each verb. Each request gets one response through its
`ClientConnection`, immediately or later, in any order. Responses to a closed connection are dropped. A malformed frame
closes its connection and never terminates the daemon.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Mapping
from typing import Any

from raftkv.daemons.replica.peers.peers import Peers
from raftkv.protocol.connection import Connection
from raftkv.protocol.errors import BadRequest, BadVersion, Busy, Malformed, RaftKVError, WrongCluster, WrongPeer
from raftkv.protocol.levels import too_old
from raftkv.protocol.limits import HELLO_TIMEOUT_S
from raftkv.protocol.messages import (
    PROTOCOL_VERSION,
    Hello,
    decode_hello,
    decode_request,
    encode_error_reply,
    encode_hello_reply,
    encode_reply,
)

log = logging.getLogger(__name__)

SAY_AGAIN_S = 600.0
"""If the same host is refused for the same reason again and again, the log says so only once in this time."""
FOREIGN_S = 10.0
"""How long the status shows that a daemon of another cluster has asked here. It asks again and again."""
SAID_MAX = 1_000
"""How many refusals (pairs of host and reason) are remembered, so that the log doesn't repeat them."""

Verb = Callable[["ClientConnection", int, list[Any]], None]
"""The handler of a verb, which is a kind of request. It is called as verb(client, request_id, body). A RaftKVError that
it raises is the answer."""


class ClientConnection:
    """The connection of a client that has been admitted.

    Handlers make large answers in `when_writable`, so only once the client has read earlier ones. If a client asks for
    much and reads little, the daemon thus keeps its requests, which are small, and not the answers.
    """

    __slots__ = ("_backlog", "connection", "level")

    def __init__(self, connection: Connection) -> None:
        self.connection = connection
        self.level = 0
        """The level of the group whose leader asks, which says what its replicas understand; 0 for clients."""
        self._backlog: deque[tuple[Callable[[Any], None], Any]] = deque()
        connection.on_drained = self._work_off

    @property
    def closed(self) -> bool:
        return self.connection.closing

    def begin(self, request_id: int, verb: int) -> None:
        """Take note of a request that has come in. Only a connection that measures its requests does anything."""

    def when_writable(self, answer: Callable[[Any], None], token: Any) -> None:
        """Call `answer(token)` as soon as the client has read enough of its earlier answers, which may be at once."""
        if self._backlog or self.connection.congested:
            self._backlog.append((answer, token))
            self.connection.hold()
        else:
            answer(token)

    def reply(self, request_id: int, body: Any) -> None:
        self.connection.send(encode_reply(request_id, body))

    def refuse(self, request_id: int, error: RaftKVError) -> None:
        code, fields = error.to_wire()
        self.connection.send(encode_error_reply(request_id, code, fields))

    def deliver(self, request_id: int, result: Any) -> None:
        """Answer with the result array of the request's command ([0, …] or [error code, …]), or with the error that
        kept it out of the log."""
        if isinstance(result, RaftKVError):
            self.refuse(request_id, result)
        elif result[0] == 0:
            self.connection.send(encode_reply(request_id, result))
        else:
            self.connection.send(encode_error_reply(request_id, result[0], result[1:]))

    def _work_off(self) -> None:
        backlog = self._backlog
        if not backlog:
            return
        while backlog and not self.connection.congested:
            answer, token = backlog.popleft()
            answer(token)
        if not backlog:
            self.connection.release()


class Service:
    """Admits each new connection by its hello, and has its messages handled by `peers` or by the handlers in
    `verbs`."""

    def __init__(
        self,
        peers: Peers,
        verbs: Mapping[int, Verb],
        name: str,
        make_client: Callable[[Connection], ClientConnection] = ClientConnection,
    ) -> None:
        self._make_client = make_client
        self._peers = peers
        self._verbs = verbs
        self._name = name
        self._loop = asyncio.get_running_loop()
        self._handshakes: dict[Connection, asyncio.TimerHandle] = {}
        self._said_s: dict[tuple[str, str], float] = {}
        self.on_controller: Callable[[str], None] = lambda address: None
        """Called with the address of a controller that makes itself known."""
        self._foreign: tuple[Hello, float] | None = None
        """The last daemon of another cluster that looked for its own here, and when (loop time)."""

    def accept(self, connection: Connection) -> None:
        """Take a new connection. Its first message, the hello that says who it is, must come within HELLO_TIMEOUT_S."""
        connection.on_frame = self._handshake
        connection.on_lost = self._stranger_lost
        self._handshakes[connection] = self._loop.call_later(HELLO_TIMEOUT_S, self._too_late, connection)

    def foreign(self) -> str | None:
        """Return, in words for people, that daemons of another cluster ask here; None if none does at present.

        These may be the groups of a cluster whose controllers have begun anew, because their directories are missing.
        """
        if self._foreign is None or self._loop.time() - self._foreign[1] > FOREIGN_S:
            return None
        hello = self._foreign[0]
        return (
            f"{hello} looks here for its cluster, {hello.cluster_id.hex()}, which is another one: if its controllers' "
            "data directories are missing here, stop these controllers, mount the directories, and start again"
        )

    def close(self) -> None:
        for timer in self._handshakes.values():
            timer.cancel()
        self._handshakes.clear()

    def _too_late(self, connection: Connection) -> None:
        connection.refuse(WrongPeer(f"no handshake within {HELLO_TIMEOUT_S:g} s"))

    def _end_handshake(self, connection: Connection) -> None:
        timer = self._handshakes.pop(connection, None)
        if timer is not None:
            timer.cancel()

    def _stranger_lost(self, connection: Connection, error: Exception | None) -> None:
        self._end_handshake(connection)
        if isinstance(error, RaftKVError) and not self._said_lately(connection.peername.rpartition(":")[0], str(error)):
            self._log_loss(connection, error)

    def _said_lately(self, host: str, text: str) -> bool:
        """Return whether the log has said this of `host` within SAY_AGAIN_S, and if not, note that it says it now.

        Whoever is refused tries again every second.
        """
        now = self._loop.time()
        if now - self._said_s.get((host, text), float("-inf")) < SAY_AGAIN_S:
            return True
        if len(self._said_s) >= SAID_MAX:
            self._said_s.clear()
        self._said_s[host, text] = now
        return False

    def _log_loss(self, connection: Connection, error: Exception | None) -> None:
        if isinstance(error, RaftKVError):
            log.warning("%s: connection from %s refused: %s", self._name, connection.peername, error)

    def _handshake(self, connection: Connection, frame: list[Any]) -> None:
        hello = decode_hello(frame)
        self._end_handshake(connection)
        if hello.purpose == "peer":
            self._admit_peer(connection, hello)
        else:
            self._admit_client(connection, hello)

    def _admit_peer(self, connection: Connection, hello: Hello) -> None:
        transport = self._peers.transport

        def admitted(peer: int) -> None:
            connection.trust()

            def on_frame(_: Connection, frame: list[Any]) -> None:
                transport.on_frame(peer, frame)

            def on_lost(_: Connection, error: Exception | None) -> None:
                transport.inbound_lost(peer, connection)
                self._log_loss(connection, error)

            connection.on_frame = on_frame
            connection.on_lost = on_lost

        self._peers.inbound.admit(connection, hello, admitted)

    def _admit_client(self, connection: Connection, hello: Hello) -> None:
        mine = self._peers.hello.for_client()
        if hello.version != PROTOCOL_VERSION:
            raise BadVersion(PROTOCOL_VERSION, hello.version)
        if mine.cluster_id and hello.cluster_id and mine.cluster_id != hello.cluster_id:
            if hello.role != "client":
                self._foreign = hello, self._loop.time()
            raise WrongCluster(mine.cluster_id, hello.cluster_id)
        if hello.role != "client" and hello.highest < mine.level:
            raise WrongPeer(too_old(str(hello), hello.release, self._peers.versions.current))
        if hello.role == "controller" and hello.address:
            self.on_controller(hello.address)
        if hello.role == "client" and (reason := connection.shortage(is_client=True)) is not None:
            raise Busy(reason)
        client = self._make_client(connection)
        client.level = hello.level
        verbs = self._verbs

        def on_frame(_: Connection, frame: list[Any]) -> None:
            request_id, verb, body = decode_request(frame)
            client.begin(request_id, verb)
            try:
                handler = verbs.get(verb)
                if handler is None:
                    raise BadRequest(f"{self._name} does not support request type {verb}")
                handler(client, request_id, body)
            except Malformed as error:
                client.refuse(request_id, BadRequest(error.reason))
            except RaftKVError as problem:
                client.refuse(request_id, problem)

        connection.on_frame = on_frame
        connection.on_lost = self._log_loss
        connection.send(encode_hello_reply(mine))
