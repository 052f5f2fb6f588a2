"""`Gateway`: the state shared by one daemon's sessions. It calls each command handler with the state that it needs."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING, Any

from raftkv.client.kv import RaftKV
from raftkv.daemons.monitoring.inspection.slow_log import RECORDS_DEFAULT
from raftkv.daemons.remote.control import known_controllers
from raftkv.daemons.remote.group_calls import named_client
from raftkv.daemons.server.access.node import node_key
from raftkv.protocol.errors import BadRequest
from raftkv.protocol.limits import CONNECTIONS_MAX
from raftkv.protocol.users import ADMIN
from raftkv.redis.blocking import BlockingCommands
from raftkv.redis.execution.census import Census
from raftkv.redis.execution.command import Command, Kind
from raftkv.redis.execution.cursors import Cursors
from raftkv.redis.execution.executor import Executor
from raftkv.redis.execution.jobs import WorkerJob
from raftkv.redis.execution.local import LocalStore
from raftkv.redis.execution.remote import RemoteStore
from raftkv.redis.execution.scanning import Scanner
from raftkv.redis.nodes import Nodes
from raftkv.redis.oversized import Oversized
from raftkv.redis.pubsub.bus import Bus
from raftkv.redis.pubsub.notifications import Notifications
from raftkv.redis.scripting.messages import Ask, Lacks
from raftkv.redis.scripting.pool import Launch, Pool
from raftkv.redis.scripting.runner import Runner
from raftkv.redis.scripting.sources import Sources
from raftkv.redis.session.pauses import Pause
from raftkv.redis.session.state import Session
from raftkv.redis.wire.parser import Request
from raftkv.redis.wire.replies import Refusal

if TYPE_CHECKING:
    from raftkv.daemons.gateway import GatewayContext

BROADCAST_TIMEOUT_S = 1.0
ID_BITS = 48
"""Session IDs begin at a random number of this size, so that they differ from those of other daemons."""


class Gateway:
    """The Redis state of one daemon.

    The last two arguments need the command table, which depends on this class. `answer_broadcast(gateway, args)` is a
    daemon's part of a `broadcast`. `answer_worker(gateway, job, question)` replies to a worker.
    """

    def __init__(
        self,
        context: GatewayContext,
        launch_worker: Launch,
        answer_broadcast: Callable[[Gateway, Request], Any],
        answer_worker: Callable[[Gateway, WorkerJob, Ask | Lacks], Awaitable[Any]],
    ) -> None:
        self.options = options = context.options
        self.machine = machine = context.machine
        self.logins = logins = context.logins
        self.slow_log = context.slow_log
        self.tasks = tasks = context.tasks
        self.pid = context.pid
        store, rng = context.store, context.rng
        self._answer_broadcast = answer_broadcast
        self.now_s = asyncio.get_running_loop().time
        self.started_s = self.now_s()
        # The output of a generator reveals its state. So what clients see doesn't come from the one for secret IDs.
        public_rng = random.Random(logins.entropy(16))
        self.boot = self._last_id = public_rng.getrandbits(ID_BITS)
        self.local = local = LocalStore(machine, store, rng, tasks)
        self.is_cluster = options.redis_mode == "cluster"
        self.nodes = Nodes(options, local, rng, node_key(options, store)) if self.is_cluster else None
        """None outside of cluster mode, where commands are forwarded instead of redirected."""
        kv = RaftKV(
            known_controllers(options, store),
            timeout_s=options.redis_timeout_s,
            ssl=options.client_ssl,
            rng=rng,
            cluster_key=logins.forwarding_key,
        )
        kv._cluster.caller.waits_for_space = False  # a waiting push would hold up the pops of its key
        kv._cluster.pool.address = options.address
        kv._cluster.router.more_controllers = lambda: machine.shards.addresses.controllers
        self.bus = Bus(
            options,
            self.boot,
            named_client(options, store, logins.forwarding_key),
            lambda: machine.groups,
            self._answer_node,
            tasks,
        )
        cursors = Cursors(self.boot, public_rng, self.bus.ask)
        here = local.shards if self.is_cluster else None
        self.scanner = Scanner(kv, public_rng, here, cursors, options.redis_timeout_s)
        self.pool = Pool(launch_worker, tasks)
        serves = (lambda key: local.shard_here(key) >= 0) if self.is_cluster else None
        self.runner = Runner(self.pool, serves, partial(answer_worker, self))
        redirect = None if self.nodes is None else self.nodes.redirection
        self.executor = Executor(local, RemoteStore(kv, self.runner.run, self.scanner, tasks), redirect, rng)
        self.blocking = BlockingCommands(self.executor, tasks, self.boot, options.redis_timeout_s)
        self.notifications = Notifications(options, kv, self.bus.subscriptions, logins, tasks)
        self.pause = Pause()
        self.oversized = Oversized()
        self.sessions: dict[Session, None] = {}
        self.reset()

    def reset(self) -> None:
        """Initialize all state that commands can change on this daemon. A test cluster repeats this between tests."""
        self.runner.kill()
        self.notifications.configure(self.notifications.initial_flags)
        self.census = Census(self.scanner, self.tasks)
        self.sources = Sources()
        self.pause.end()
        self.slow_log.records.clear()
        self.slow_log.resize(RECORDS_DEFAULT)
        self.slow_log.threshold_s = self.options.slow_threshold_s
        self.connections_max = CONNECTIONS_MAX
        self.connections_received = self.connections_rejected = self.commands_processed = 0

    def next_id(self) -> int:
        self._last_id += 1
        return self._last_id

    def call(self, session: Session, command: Command) -> Any:
        """Execute a command that has no view. Return its reply, which may be a Refusal or an awaitable."""
        name, permission = command.spec.permission_of(command.args)
        if permission == ADMIN or (command.kind is Kind.SCAN and command.spec.may_write):
            details = {"database": command.database} if name == "flushdb" else {}
            self.logins.changed(session.login, f"redis:{name}", "requested", details)
        try:
            if command.kind is Kind.SESSION:
                return command.spec.run(session, command.args)
            return command.spec.run(self, command.database if command.kind is Kind.SCAN else session, command.args)
        except Refusal as refusal:
            return refusal.with_traceback(None)

    def unsubscribe_all(self, session: Session) -> None:
        subscriber, session.subscriber = session.subscriber, None
        if subscriber is not None:
            self.bus.subscriptions.remove_all(subscriber)

    @property
    def acts_as_master(self) -> bool:
        """Whether clients are told that this daemon is a master. Outside cluster mode every daemon accepts writes."""
        return not self.is_cluster or self.local.leads

    # ---- commands for all daemons

    def broadcast(
        self, args: Request, timeout_s: float = BROADCAST_TIMEOUT_S
    ) -> Awaitable[tuple[list[Any], list[str]]]:
        """Have each daemon do its part of a command. Return their answers, and the addresses of those that gave none.

        This daemon does its part immediately, or raises Refusal. In cluster mode clients visit the others.
        """
        return self._ask_others(self._answer_broadcast(self, args), args, timeout_s)

    async def _ask_others(self, own: Any, args: Request, timeout_s: float) -> tuple[list[Any], list[str]]:
        answers, silent = ([], []) if self.is_cluster else await self.bus.ask(args, timeout_s)
        return [own, *answers], silent

    def _answer_node(self, args: Request) -> Any:
        try:
            return self._answer_broadcast(self, args)
        except Refusal as refusal:
            raise BadRequest(ascii(str(refusal))) from None
