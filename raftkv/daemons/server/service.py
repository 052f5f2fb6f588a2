"""Serves a daemon's incoming connections: the handshake, then peer messages or client requests.

`dispatch.py` takes each request to its handler. A malformed frame closes its connection, but never ends the daemon.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Any

from raftkv.daemons.monitoring.inspection.slow_log import SlowLog
from raftkv.daemons.replica.peers.peers import Peers
from raftkv.daemons.server.access.handshake import Handshake
from raftkv.daemons.server.access.logins import Login, Logins
from raftkv.daemons.server.client_connection import ClientConnection, MakeClient
from raftkv.daemons.server.dispatch import Dispatcher
from raftkv.protocol.errors import (
    BadVersion,
    Busy,
    NotAuthenticated,
    RaftKVError,
    ReplicaMustBeReplaced,
    WrongCluster,
)
from raftkv.protocol.limits import HELLO_TIMEOUT_S, LOGIN_TIMEOUT_S, PROTOCOL_VERSION
from raftkv.protocol.messages import Hello, decode_request, encode_hello_reply
from raftkv.protocol.transport.connection import Connection

log = logging.getLogger("raftkv.daemons.service")

SAY_AGAIN_S = 600.0
"""If the same host is refused for the same reason again and again, the log says so only once in this time."""
FOREIGN_S = 10.0
"""How long the status shows that a daemon of another cluster has asked here. It asks again and again."""
SAID_MAX = 1_000
"""How many refusals (pairs of host and reason) are remembered, so that the log doesn't repeat them."""


class Service:
    """Admits each new connection by its hello, and passes its messages to `peers` or to `dispatcher`.

    `on_controller` is called with the address of a controller that makes itself known.
    """

    def __init__(
        self,
        peers: Peers,
        dispatcher: Dispatcher,
        name: str,
        logins: Logins,
        slow_log: SlowLog,
        make_client: MakeClient = ClientConnection,
        on_controller: Callable[[str], None] | None = None,
    ) -> None:
        self.clients: dict[ClientConnection, str] = {}
        """The connections that aren't those of other daemons, with the release of each client."""
        self._slow_log = slow_log
        self._logins = logins
        self._make_client = make_client
        self._peers = peers
        self._dispatcher = dispatcher
        self._name = name
        self._loop = asyncio.get_running_loop()
        self._timers: dict[Connection, asyncio.TimerHandle] = {}
        """The deadline of each connection that hasn't finished its handshake, or hasn't logged in."""
        self._said_s: dict[tuple[str, str], float] = {}
        self._on_controller = on_controller
        self._foreign: tuple[Hello, float] | None = None
        """The last daemon of another cluster that looked for its own here, and when (loop time)."""

    def accept(self, connection: Connection) -> None:
        """Take a new connection. Its first message, the hello that says who it is, must come within HELLO_TIMEOUT_S."""
        handshake = Handshake(self._logins, self._admit)

        def on_lost(_: Connection, error: Exception | None) -> None:
            if handshake.login is not None:
                self._logins.disconnect(handshake.login)
            self._stranger_lost(connection, error)

        connection.on_frame, connection.on_lost, connection.is_stranger = handshake.on_hello, on_lost, lambda: True
        self._timers[connection] = self._loop.call_later(HELLO_TIMEOUT_S, self._too_late, connection)

    def foreign(self) -> str | None:
        """Return, in words for people, that daemons of another cluster ask here; None if none does at present.

        These may be the groups of a cluster whose controllers have begun anew, because their directories are missing.
        """
        if self._foreign is None:
            return None
        hello, heard_s = self._foreign
        if self._loop.time() - heard_s > FOREIGN_S:
            return None
        return (
            f"{hello} looks here for its cluster, {hello.cluster_id.hex()}, which is another one: if its controllers' "
            "data directories are missing here, stop these controllers, mount the directories, and start again"
        )

    def close(self) -> None:
        for timer in self._timers.values():
            timer.cancel()
        self._timers.clear()

    def _too_late(self, connection: Connection) -> None:
        connection.refuse(Busy(f"no handshake within {HELLO_TIMEOUT_S:g} s"))

    def _close_if_stranger(self, connection: Connection) -> None:
        del self._timers[connection]
        if connection.is_stranger is not None and connection.is_stranger():
            connection.refuse(NotAuthenticated(f"no login within {LOGIN_TIMEOUT_S:g} s"))

    def _cancel_timer(self, connection: Connection) -> None:
        timer = self._timers.pop(connection, None)
        if timer is not None:
            timer.cancel()

    def _stranger_lost(self, connection: Connection, error: Exception | None) -> None:
        self._cancel_timer(connection)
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
            is_routine = isinstance(error, ReplicaMustBeReplaced) and self._peers.is_supervised  # part of every move
            level = logging.INFO if is_routine else logging.WARNING
            log.log(level, "%s: connection from %s refused: %s", self._name, connection.peername, error)

    def _admit(self, connection: Connection, hello: Hello, login: Login) -> None:
        self._cancel_timer(connection)
        if hello.purpose == "peer":
            self._admit_peer(connection, hello, login)
        else:
            self._admit_client(connection, hello, login)

    def _admit_peer(self, connection: Connection, hello: Hello, login: Login) -> None:
        transport = self._peers.transport

        def admitted(peer: int) -> None:
            connection.trust()
            connection.is_stranger = None

            def on_frame(_: Connection, frame: list[Any]) -> None:
                transport.on_frame(peer, frame)

            def on_lost(_: Connection, error: Exception | None) -> None:
                self._logins.disconnect(login)
                transport.inbound_lost(peer, connection)
                self._log_loss(connection, error)

            connection.on_frame = on_frame
            connection.on_lost = on_lost

        self._peers.inbound.admit(connection, hello, admitted)

    def _admit_client(self, connection: Connection, hello: Hello, login: Login) -> None:
        mine = self._peers.hello.for_client()
        if hello.version != PROTOCOL_VERSION:
            raise BadVersion(PROTOCOL_VERSION, hello.version)
        if mine.cluster_id and hello.cluster_id and mine.cluster_id != hello.cluster_id:
            if hello.role != "client":
                self._foreign = hello, self._loop.time()
            raise WrongCluster(mine.cluster_id, hello.cluster_id)
        if hello.role != "client":
            self._peers.versions.check_daemon(hello)
        if hello.role == "controller" and hello.address and self._on_controller is not None:
            self._on_controller(hello.address)
        if hello.role == "client" and (reason := connection.shortage(is_client=True)) is not None:
            raise Busy(reason)
        client = self._make_client(connection, login, self._slow_log)
        claims_to_be_daemon = hello.role != "client" or bool(hello.address)  # a gateway forwards as a client
        if not login.is_node and (not claims_to_be_daemon or self._logins.is_enforced(login)):
            self.clients[client] = hello.release
        elif hello.address:
            client.origin = {"address": "", "user": "", "via": hello.address}
        client.is_daemon = hello.role != "client"
        client.is_coordinator = hello.role == "coordinator"
        client.cluster_version = hello.cluster_version if client.is_daemon else 0
        dispatcher, logins = self._dispatcher, self._logins

        def on_frame(_: Connection, frame: list[Any]) -> None:
            request_id, verb, body = decode_request(frame)
            dispatcher.dispatch(client, request_id, verb, body)

        def on_unchecked_frame(_: Connection, frame: list[Any]) -> None:
            """The client may have the shard map of an earlier cluster at the same addresses."""
            if cluster_id := self._peers.hello.for_client().cluster_id:
                if cluster_id != hello.cluster_id:
                    raise WrongCluster(cluster_id, hello.cluster_id)
                connection.on_frame = on_frame
            on_frame(connection, frame)

        def on_lost(_: Connection, error: Exception | None) -> None:
            logins.disconnect(login)
            self.clients.pop(client, None)
            self._cancel_timer(connection)
            if isinstance(error, NotAuthenticated):  # the audit log has it
                return
            if is_stranger():
                self._stranger_lost(connection, error)
            else:
                self._log_loss(connection, error)

        def is_stranger() -> bool:
            return login.is_anonymous and logins.is_enforced(login)

        connection.on_frame, connection.on_lost, connection.is_stranger = on_frame, on_lost, is_stranger
        if hello.cluster_id and not mine.cluster_id:
            connection.on_frame = on_unchecked_frame
        if is_stranger():
            self._timers[connection] = self._loop.call_later(LOGIN_TIMEOUT_S, self._close_if_stranger, connection)
        connection.send(encode_hello_reply(mine))
