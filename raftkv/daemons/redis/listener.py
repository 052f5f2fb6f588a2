"""`--redis-listen`: accepts Redis clients, and owns what their connections share.

It runs in the daemon's event loop, beside the native protocol. Everything is bounded: the number of connections, the
bytes that they hold together with native ones, and the commands that are forwarded.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any

from raftkv.daemons.control import known_controllers
from raftkv.daemons.group_calls import named_client
from raftkv.daemons.redis import clients, control, pubsub
from raftkv.daemons.redis.bus import Bus
from raftkv.daemons.redis.census import Census
from raftkv.daemons.redis.connection import RedisConnection
from raftkv.daemons.redis.databases import PREFIXES
from raftkv.daemons.redis.direct import Direct
from raftkv.daemons.redis.forward import Forward
from raftkv.daemons.redis.lanes import Lanes
from raftkv.daemons.redis.nodes import Nodes
from raftkv.daemons.redis.parser import Request
from raftkv.daemons.redis.pauses import Pause
from raftkv.daemons.redis.replies import SYNTAX, Refusal, shown
from raftkv.daemons.redis.scanning import EVERYTHING, Scanner, Scope
from raftkv.daemons.redis.scripts import commands as scripts
from raftkv.daemons.redis.scripts.pool import Launch, Pool, ProcessWorker
from raftkv.daemons.redis.scripts.runner import Runner
from raftkv.daemons.redis.scripts.sources import Sources
from raftkv.daemons.redis.table import Kind, spec_of
from raftkv.protocol.addresses import listening_hosts, parse_address
from raftkv.protocol.descriptors import backlog, shortage
from raftkv.protocol.errors import BadRequest
from raftkv.protocol.levels import DATABASES_PREFIX, GATEWAY_LEVEL
from raftkv.protocol.limits import CONNECTIONS_MAX

if TYPE_CHECKING:
    from raftkv.daemons.options import DaemonOptions
    from raftkv.daemons.shardkv.role import ShardKvRole
    from raftkv.daemons.tasks import Tasks
    from raftkv.protocol.holdings import Holdings
    from raftkv.storage.store import Store

QUESTION_TIMEOUT_S = 1.0
"""How long a command that is meant for all nodes waits for them."""
ID_BITS = 48
"""The ids of a node's connections begin at a random number of so many bits, so that no other node has the same."""

_TOO_EARLY = f"before the cluster is at level {GATEWAY_LEVEL}: see `raftkv-ctl Upgrade`"


class RedisListener:
    """Accepts the Redis clients of one daemon, and owns what their connections share."""

    def __init__(
        self,
        options: DaemonOptions,
        role: ShardKvRole,
        store: Store,
        tasks: Tasks,
        rng: random.Random,
        pid: int,
        holdings: Holdings,
        launch_worker: Launch | None = None,
    ) -> None:
        self._options = options
        self._role = role
        self._tasks = tasks
        self._loop = asyncio.get_running_loop()
        self._started_s = self._loop.time()
        self._server: asyncio.Server | None = None
        self._store = store
        self.boot = self._ids = rng.getrandbits(ID_BITS)
        self.holdings = holdings
        self.pid = pid
        self.direct = Direct(role, store, rng, tasks)
        self.forward = Forward(known_controllers(options, store), tasks, rng, options.client_ssl)
        self.lanes = Lanes(self.direct.transact)
        self.nodes = Nodes(options, role, rng) if options.redis_mode == "cluster" else None
        """The nodes that MOVED can name to clients; None outside of cluster mode, where commands are forwarded."""
        self.scanner = Scanner(self.forward.kv, rng, None if self.nodes is None else self.direct.shards)
        self.census = Census(self.scanner, tasks)
        self.pause = Pause()
        self.bus = Bus(options, self.boot, named_client(options, store), self._groups, self._answer_node, tasks)
        self.sources = Sources()
        self._pool = Pool(launch_worker or ProcessWorker.launch, tasks)
        serves = None if self.nodes is None else lambda key: self.direct.shard_here(key) >= 0
        self.runner = Runner(self.forward.kv, self._pool, tasks, rng, lambda: self.databases_obstacle, serves)
        self.connections: dict[RedisConnection, None] = {}
        self.connections_max = CONNECTIONS_MAX
        self.connections_received = 0
        self.connections_rejected = 0
        self.commands_processed = 0

    async def listen(self) -> None:
        """Begin to accept clients. Raise OSError if the address can't be used."""
        assert self._options.redis_listen is not None
        host, port = parse_address(self._options.redis_listen)
        tls = self._options.tls

        def factory() -> asyncio.Protocol:
            connection = RedisConnection(self)
            if tls is None:
                return connection
            from raftkv.protocol.tls_layer import TlsLayer

            return TlsLayer(connection, tls.server)

        self._server = await self._loop.create_server(factory, listening_hosts(host), port, backlog=backlog())
        self._tasks.start(self.direct.watch_log(), "redis-log")
        self._tasks.start(self.bus.watch(), "redis-bus")
        self._tasks.start(self._pool.watch(), "redis-pool")
        if self.nodes is not None:
            self._tasks.start(self.nodes.watch(), "redis-nodes")

    def stop_listening(self) -> None:
        if self._server is not None:
            self._server.close()

    async def close(self) -> None:
        """Send the replies that are there, and close every connection."""
        self.stop_listening()
        for connection in list(self.connections):
            connection.close()
        await self.forward.close()
        await self.bus.end()

    # ---- what connections use

    @property
    def is_cluster(self) -> bool:
        return self.nodes is not None

    @property
    def knows_map(self) -> bool:
        """Whether this replica has applied a shard map. After a start it may have to wait for its leader first."""
        return self._role.machine.config is not None

    @property
    def port(self) -> int:
        assert self._options.redis_listen is not None
        return parse_address(self._options.redis_listen)[1]

    @property
    def uptime_s(self) -> float:
        return self._loop.time() - self._started_s

    @property
    def acts_as_master(self) -> bool:
        """Whether clients are told that this node is a master.

        Outside of cluster mode each node takes writes, and forwards them to the leader, so all are masters. In cluster
        mode only the leader is one.
        """
        return self.nodes is None or self.direct.leads

    @property
    def state(self) -> str:
        """The replica's role in its Raft group, such as "leader"; "unformed" before there is a group. INFO shows it."""
        replica = self._role.replica
        return "unformed" if replica is None else str(replica.raft.role)

    def next_id(self) -> int:
        self._ids += 1
        return self._ids

    def made(self, connection: RedisConnection, transport: asyncio.BaseTransport) -> str | None:
        """Count a new connection in. Return the error to refuse it with if there are too many, else None."""
        self.connections_received += 1
        if len(self.connections) >= self.connections_max or shortage(transport, is_client=True) is not None:
            self.connections_rejected += 1
            return "ERR max number of clients reached"
        self.connections[connection] = None
        return None

    def lost(self, connection: RedisConnection) -> None:
        self.connections.pop(connection, None)

    def settle(self, replies: list[Any], deliver: Callable[[Any, bool], None]) -> None:
        """Call `deliver(reply, is_last)` with each of these replies, of which any may have to be awaited."""

        async def wait() -> None:
            for count, reply in enumerate(replies, 1):
                deliver(await control.settled(reply), count == len(replies))

        self._tasks.start(wait(), "redis-replies")

    # ---- what depends on the cluster's level

    @property
    def _is_upgraded(self) -> bool:
        return self._store.level.number >= GATEWAY_LEVEL

    @property
    def databases_obstacle(self) -> str | None:
        """When or where only database 0 can be used, as the end of a sentence; None if all can."""
        return "in cluster mode" if self.is_cluster else None if self._is_upgraded else _TOO_EARLY

    def check_level(self, args: Request) -> None:
        """Raise Refusal while there may be daemons of a release that doesn't know this command."""
        if not self._is_upgraded:
            raise Refusal(f"ERR {shown(args[0]).upper()} is not allowed {_TOO_EARLY}")

    def _groups(self) -> dict[int, tuple[str, ...]]:
        return self._role.machine.groups if self._is_upgraded else {}

    # ---- commands that go beyond one connection

    async def walk(self, database: int, args: Request) -> Any:
        """Carry out one of the commands of `scanning.py`, and return its reply."""
        scope = Scope(PREFIXES[database], DATABASES_PREFIX if self._is_upgraded and not database else b"")
        match name := spec_of(args).name:
            case "scan":
                return await self.scanner.scan(args, scope)
            case "keys":
                return await self.scanner.keys(args[1], scope)
            case "dbsize":
                return await self.scanner.count(scope)
            case "randomkey":
                return await self.scanner.random_key(scope)
        self.check_level(args)
        return await self.scanner.flush(args, scope if name == "flushdb" else EVERYTHING)

    async def reply_for_worker(self, connection: RedisConnection, database: int, args: Request) -> Any:
        """Return the reply to a command of a script or a MULTI that its worker can't carry out. It has no effect."""
        spec = spec_of(args)
        if spec.kind is Kind.WALK:
            return await self.walk(database, args)
        if spec.name in pubsub.PUBLISHING:
            return await pubsub.foresee_publish(self, args)
        return await control.settled(control.now(connection, spec.name, args))

    def ask_all(self, args: Request, timeout_s: float = QUESTION_TIMEOUT_S) -> Awaitable[tuple[list[Any], list[str]]]:
        """Have each node do its part of a command. Return their answers, and the addresses of those that gave none.

        This node does its part at once, or raises Refusal. In cluster mode no other does: there, clients go to each.
        """
        return self._ask_others(self._answer_here(args), args, timeout_s)

    async def _ask_others(self, own: Any, args: Request, timeout_s: float) -> tuple[list[Any], list[str]]:
        answers, silent = ([], []) if self.is_cluster else await self.bus.ask(args, timeout_s)
        return [own, *answers], silent

    def _answer_here(self, args: Request) -> Any:
        match args[0].lower() if len(args) > 1 else b"":
            case b"client":
                return clients.answer_here(self, args)
            case b"pubsub":
                return pubsub.answer_here(self.bus.subscriptions, args)
            case b"script":
                return scripts.answer_here(self, args)
        raise Refusal(SYNTAX)

    def _answer_node(self, args: Request) -> Any:
        try:
            return self._answer_here(args)
        except Refusal as refusal:
            raise BadRequest(ascii(str(refusal))) from None
