"""`--redis-listen`: assembles the gateway and accepts Redis clients, in the daemon's event loop."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any

from raftkv.daemons.server.access.logins import name_of
from raftkv.protocol.addresses import parse_address
from raftkv.protocol.errors import Busy
from raftkv.protocol.transport.connection import accepting
from raftkv.protocol.transport.descriptors import backlog
from raftkv.protocol.transport.listening import listen, serve
from raftkv.redis.admission import admit
from raftkv.redis.commands import clients, pubsub, scans, scripts
from raftkv.redis.commands import server as server_commands
from raftkv.redis.connection import RedisConnection
from raftkv.redis.execution import cursors
from raftkv.redis.execution.jobs import WorkerJob
from raftkv.redis.gateway import Gateway
from raftkv.redis.permissions import Forbidden
from raftkv.redis.scripting.messages import Ask, Lacks
from raftkv.redis.scripting.pool import Launch, ProcessWorker
from raftkv.redis.session.login import Lack, refuse
from raftkv.redis.session.state import Session
from raftkv.redis.tunnel import Tunnel
from raftkv.redis.wire.errors import resolve
from raftkv.redis.wire.parser import Request
from raftkv.redis.wire.replies import SYNTAX, Refusal

if TYPE_CHECKING:
    from raftkv.daemons.gateway import GatewayContext
    from raftkv.daemons.server.access.logins import Logins
    from raftkv.daemons.shardkv.role import ShardKvRole
    from raftkv.protocol.replies.inspection import ConnectedClient
    from raftkv.protocol.replies.nodes import Origin
    from raftkv.protocol.requests.gateway import GatewayRequest

SHARE_INTERVAL_S = 0.25
FORWARDED_STRANGERS_MAX = 512
LACKS_MAX = 1_024
"""How many audited refusals of scripts a session remembers. A retry audits further ones again."""

_BROADCASTS = {
    b"client": clients.answer_here,
    b"config": server_commands.answer_here,
    b"pubsub": pubsub.answer_here,
    b"script": scripts.answer_here,
    cursors.QUESTION: scans.answer_here,
}


class RedisListener:
    """Accepts the Redis clients of one daemon. It is the daemon's `DaemonGateway`, and this class is the factory.

    The simulator passes its own `launch_worker` for the processes in which scripts run.
    """

    def __init__(self, context: GatewayContext, launch_worker: Launch | None = None) -> None:
        self.gateway = Gateway(context, launch_worker or ProcessWorker.launch, _answer_broadcast, _answer_worker)
        self._holdings = context.holdings
        self._strangers = context.strangers
        self._server: asyncio.Server | None = None
        self._lent: list[socket.socket] = []
        self._shared: list[asyncio.Server] = []
        """The sockets of the node's Redis address, before and after this daemon has begun to accept from them."""
        self._forwarded: list[RedisConnection] = []
        """The clients of other nodes that may not have logged in yet, oldest first."""

    async def listen(self) -> None:
        """Begin to accept clients. Raise OSError if the address can't be used."""
        gateway = self.gateway
        assert gateway.options.redis_listen is not None
        self._server = await listen(self._accept, *parse_address(gateway.options.redis_listen), backlog())
        gateway.tasks.start(gateway.local.watch_log(gateway.options.redis_timeout_s), "redis-log")
        gateway.tasks.start(gateway.bus.watch(), "redis-bus")
        gateway.tasks.start(gateway.pool.watch(), "redis-pool")
        if gateway.nodes is not None:
            gateway.tasks.start(gateway.nodes.watch(), "redis-nodes")
        if gateway.options.supervision is not None:
            gateway.tasks.start(self._share(), "redis-port")

    def use_role(self, role: ShardKvRole) -> None:
        self.gateway.local.role = role

    def handle(self, request: GatewayRequest) -> Any:
        return self.gateway.bus.handle(request)

    async def _share(self) -> None:
        """Accept clients from the sockets that the node lends (`node/redis_port.py`), while this daemon `is_able`."""
        while True:
            await asyncio.sleep(SHARE_INTERVAL_S)
            if not self.is_able:
                self.borrow([])
            while self._lent:
                server = await serve(self._accept, self._lent.pop(), backlog())
                self._shared.append(server)

    def borrow(self, sockets: Sequence[socket.socket]) -> None:
        """Close the sockets that the node has lent before, and take these instead."""
        for lent in self._lent:
            lent.close()
        for server in self._shared:
            server.close()
        self._lent, self._shared = list(sockets), []

    @property
    def is_able(self) -> bool:
        """Whether this is a voter of a joined group. Others may lack the shard map, and miss Pub/Sub messages."""
        machine, replica = self.gateway.machine, self.gateway.local.replica
        is_joined = machine.config is not None and machine.gid in machine.config.groups
        return is_joined and replica is not None and replica.raft.state.is_voter

    @property
    def has_shared(self) -> bool:
        return bool(self._lent or self._shared)

    def forwarded(self, origin: Origin) -> asyncio.Protocol:
        """Return the protocol for a client that another node forwards."""
        waiting = [each for each in self._forwarded if each.transport is not None and each.needs_login()]
        for oldest in waiting[:-FORWARDED_STRANGERS_MAX]:
            oldest.cut_off(Busy("too many forwarded clients have not logged in"))
        tunnel = Tunnel(origin)
        tunnel.inner = connection = RedisConnection(self.gateway, self._holdings, None, tunnel)
        self._forwarded = [*waiting[-FORWARDED_STRANGERS_MAX:], connection]
        return tunnel

    def _accept(self) -> asyncio.BaseProtocol:
        options, strangers = self.gateway.options, self._strangers
        connection = RedisConnection(self.gateway, self._holdings, strangers)
        return accepting(
            connection,
            connection.needs_login,
            options.server_ssl,
            accepts_plain=options.accepts_plain,
            strangers=strangers,
        )

    def clients(self) -> Iterator[ConnectedClient]:
        now_s = self.gateway.now_s()
        for session in self.gateway.sessions:
            library = [session.library[field] for field in (b"LIB-NAME", b"LIB-VER") if field in session.library]
            yield {
                "address": session.peername,
                "user": name_of(session.login),
                "protocol": "redis",
                "release": b" ".join(library).decode(),
                "name": session.name.decode(),
                "age_ms": int(1000 * (now_s - session.opened_s)),
                "idle_ms": int(1000 * (now_s - session.active_s)),
                "requests": session.requests,
            }

    @property
    def blocked_clients(self) -> int:
        return sum(session.is_blocked for session in self.gateway.sessions)

    @property
    def oversized_commands(self) -> int:
        return self.gateway.oversized.total

    def stop_listening(self) -> None:
        self.borrow([])
        if self._server is not None:
            self._server.close()

    async def close(self) -> None:
        """Send the replies that are complete, and close every connection."""
        self.stop_listening()
        for session in list(self.gateway.sessions):
            session.close()
        self.gateway.notifications.stop()
        await self.gateway.blocking.close()
        await self.gateway.executor.remote.close()
        await self.gateway.bus.end()


def _answer_broadcast(gateway: Gateway, args: Request) -> Any:
    answer = _BROADCASTS.get(args[0].lower()) if len(args) > 1 else None
    if answer is None:
        raise Refusal(SYNTAX)
    return answer(gateway, args)


async def _answer_worker(gateway: Gateway, job: WorkerJob, question: Ask | Lacks) -> Any:
    try:
        if isinstance(question, Lacks) and question.is_query:
            return Refusal(question.lack.reply) if gateway.logins.is_enforced(job.owner.login) else None
        if isinstance(question, Lacks):
            return _refuse_script(gateway.logins, job, question.lack)
        return await _execute_for_worker(gateway, job.owner, question.database, question.args)
    except Refusal as refusal:
        return Refusal(str(refusal))  # a subclass may not be picklable


def _refuse_script(logins: Logins, job: WorkerJob, lack: Lack) -> Refusal | None:
    """Audit a script's missing permission, once however often it is retried. Return or raise its Refusal, if any."""
    session: Session = job.owner
    if (job, lack) in session.script_lacks:
        return Refusal(lack.reply) if logins.is_enforced(session.login) else None
    if len(session.script_lacks) < LACKS_MAX:
        session.script_lacks.add((job, lack))
    if session.login.is_checked:
        refuse(logins, session, lack)
    return None


async def _execute_for_worker(gateway: Gateway, owner: Session, database: int, args: Request) -> Any:
    """Reply to a command of a script or MULTI that its worker can't execute. The run may be retried: no effects."""
    session = Session(0, gateway.is_cluster)
    session.database, session.login = database, owner.login
    try:
        command = admit(session, args)
    except Forbidden as forbidden:  # it has been audited before
        if gateway.logins.is_enforced(session.login):
            raise
        command = forbidden.command
    if command.spec.name in pubsub.PUBLISHING:
        return await pubsub.count_receivers(gateway, args)
    return await resolve(gateway.call(session, command))
