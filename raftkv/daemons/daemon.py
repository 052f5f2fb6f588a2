"""The daemon: what lasts for the whole process, such as the store, the listeners and the peers.

The daemon opens the store, listens, waits for its group to bootstrap, and then constructs its `Member`. (Only a new
group bootstraps, once all its replicas have connected.) On shutdown the daemon transfers leadership, finishes in-flight
requests and closes. Sockets and time come from the running loop and files from the `Disk`, so the simulator runs the
same code.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Callable

from raftkv.daemons.bootstrap import FirstStart
from raftkv.daemons.data_directory import end_after_failure, open_store
from raftkv.daemons.environment import PRODUCTION, Environment, Variant
from raftkv.daemons.failpoints import Failpoints
from raftkv.daemons.gateway import DaemonGateway, GatewayContext
from raftkv.daemons.member import Member, Role, RoleMachine
from raftkv.daemons.monitoring.inspection.events import EventLog
from raftkv.daemons.monitoring.inspection.requests import InspectRequests
from raftkv.daemons.monitoring.inspection.slow_log import SlowLog
from raftkv.daemons.monitoring.status import PUBLIC_STATUS, StatusReporter
from raftkv.daemons.options import DaemonOptions
from raftkv.daemons.process.certificate_watch import certificate_checks, follow_files, followed_files
from raftkv.daemons.process.fatal import ForGood
from raftkv.daemons.remote.controller_view import ControllerView
from raftkv.daemons.replica.peers.peers import Peers
from raftkv.daemons.replica.readiness import Check, readiness
from raftkv.daemons.replica.replica import Replica
from raftkv.daemons.server.access.exposure import Guard
from raftkv.daemons.server.access.logins import Logins, no_locked_keys
from raftkv.daemons.server.client_connection import ClientConnection, Handlers
from raftkv.daemons.server.dispatch import Dispatcher
from raftkv.daemons.server.service import Service
from raftkv.daemons.shardkv.role import ShardKvRole
from raftkv.daemons.tasks import Tasks
from raftkv.daemons.unformed import refusing_handlers, unformed_status
from raftkv.machines.controller.machine import ShardMapMachine
from raftkv.machines.coordinator import CoordinatorMachine
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.protocol.addresses import parse_address
from raftkv.protocol.cluster_versions import SECURE_VERSION
from raftkv.protocol.errors import BadRequest, RaftKVError, Unavailable
from raftkv.protocol.replies.status import StatusReply
from raftkv.protocol.requests.cluster import Forwards, GetHealth, GetStatus, UsersRequest
from raftkv.protocol.requests.gateway import GatewayRequest
from raftkv.protocol.requests.inspection import InspectClients, InspectEvents, InspectSlow
from raftkv.protocol.requests.nodes import DialBack, DialPeer, ForwardRedis
from raftkv.protocol.security.expiry_watch import warn_of_expiry
from raftkv.protocol.transport.connection import Server
from raftkv.protocol.transport.holdings import Holdings
from raftkv.protocol.users import MONITOR
from raftkv.storage.errors import StorageError
from raftkv.storage.store import Store

log = logging.getLogger(__name__)

HANDOVER_TIMEOUT_S = 2.0
"""How long a leader that stops waits for its successor."""
DRAIN_TIMEOUT_S = 3.0
"""How long a daemon that stops waits for requests in flight."""
MARK_TIMEOUT_S = 2.0
"""How long a daemon that stops waits for the disk to record where its log ends."""
INTRODUCTION_S_MAX = 0.5
"""How long a daemon that starts waits for the first answers of the other replicas."""
POLL_S = 0.005
"""How often a daemon that starts or stops checks the condition that it waits for."""
NOT_SERVING = "is starting, and needs a leader of its group to apply its log"
"""The state below the floor. After a crash, a replica of any cluster version may be there, so this names no version."""
OPENING = Check("started", "the data directory is being opened")
STOPPING = Check("started", "it is stopping")


class Daemon:
    """One replica of one role. Create it with `open`."""

    @classmethod
    async def open(
        cls,
        options: DaemonOptions,
        environment: Environment,
        variant: Variant = PRODUCTION,
        *,
        on_built: Callable[[Daemon], None] = lambda daemon: None,
    ) -> Daemon:
        """Open the store, listen, and take part in the group.

        Requests may arrive before this returns. So `on_built` gets the daemon before it listens, for a caller that
        answers probes or passes errors to `storage_failed` meanwhile.

        Raise StorageError if the data can't be used, and OSError if the daemon can't listen at an address. If that is
        the address for Redis clients, the error has it as `filename`.
        """
        rng = random.Random(environment.disk.entropy(16))
        started_s = asyncio.get_running_loop().time()
        store = await open_store(options, environment, variant.release)
        daemon = cls(options, environment, variant, store, rng, started_s)
        on_built(daemon)
        await daemon._listen()
        daemon._start()
        return daemon

    def __init__(
        self,
        options: DaemonOptions,
        environment: Environment,
        variant: Variant,
        store: Store,
        rng: random.Random,
        started_s: float,
    ) -> None:
        self.options = options
        self.store = store
        self.strangers = environment.strangers
        self._environment = environment
        self._variant = variant
        self._rng = rng
        self._fatal = fatal = environment.fatal
        self._loop = asyncio.get_running_loop()
        self._tasks = tasks = Tasks(self._task_crashed)
        self._stopping = False
        self._server: Server | None = None
        """None until the daemon listens."""
        self.gateway: DaemonGateway | None = None
        """None without `--redis-listen`, and until the daemon listens."""
        self.member: Member | None = None
        """None until the group has bootstrapped."""

        self.machine = machine = _machine_of(options, variant)
        self.slow_log = SlowLog(options.name, options.slow_threshold_s, environment.clock or self._loop.time)
        self.events = EventLog(options, self._loop.time)
        self._view = ControllerView(options.name)
        self._guard = Guard(options.name, options, fatal)
        self.logins = logins = _checked_logins(options, store, machine, self._guard)
        self._peers = peers = Peers(
            options,
            store,
            rng,
            tasks,
            formed=not store.is_fresh,
            on_formed=lambda membership, hello: self._first_start.group_formed(membership, hello),
            fatal=lambda text: fatal(text if isinstance(text, ForGood) else ForGood(text)),
        )
        self._first_start: FirstStart = FirstStart(options, store, peers, self._guard, tasks, rng, self._begin)
        handlers = self._own_handlers() | self._refusals()
        self._dispatcher = Dispatcher(options.name, handlers, machine.codec, logins, None)
        self._service: Service = Service(
            peers,
            self._dispatcher,
            options.name,
            logins,
            self.slow_log,
            environment.make_client,
            on_controller=self._view.controller_is_at,
        )
        self._reporter = StatusReporter(options, store, peers, self._service, logins, environment.pid, started_s)

    # ---- start

    def _start(self) -> None:
        """Dial the peers, and start the replica or its bootstrap."""
        options = self.options
        if not self.store.is_fresh:
            self.events.add("member", f"{self.events.own_name} has restarted with its data")
            self._begin()
        self._peers.start()
        if options.cluster_key is None:
            self._guard.warn(is_auth_on=False)
        if followed_files(options):
            self._tasks.start(follow_files(options.name, options), "follow-files")
        if options.tls is not None:
            self._tasks.start(warn_of_expiry(options.name, options.tls), "certificate-watch")
        self._first_start.start()

    def _own_handlers(self) -> Handlers:
        inspect = InspectRequests(
            self.options, self.slow_log, self.events, lambda: self._service.clients, lambda: self.gateway
        )
        return {
            GetStatus: self._status,
            GetHealth: self._health,
            Forwards: self._forwards,
            UsersRequest: self._refuse_users,
            GatewayRequest: self._ask_gateway,
            DialBack: self._refuse_dial,
            DialPeer: self._refuse_dial,
            ForwardRedis: self._forward_redis,
            InspectSlow: inspect.slow,
            InspectEvents: inspect.events,
            InspectClients: inspect.clients,
        }

    def _refusals(self) -> Handlers:
        return refusing_handlers(self.options, self.machine, self._tasks, self._why_idle)

    def _why_idle(self) -> str | None:
        """Return why the role doesn't serve, unless it only waits for the bootstrap."""
        obstacle = self._peers.versions.floor_obstacle()
        if obstacle is None and self.member is not None:
            return f"{self.options.name} {NOT_SERVING}"
        return obstacle

    async def _listen(self) -> None:
        options, holdings = self.options, Holdings()
        host, port = parse_address(options.listen)
        expected = options.peers[options.replica]
        if options.advertise is None and port != parse_address(expected)[1]:
            log.warning(
                "%s: listening on %s, but --peers lists it at %s; set --advertise if it is not reachable there",
                options.name,
                options.listen,
                expected,
            )
        try:
            self._server = await Server.listen(
                host,
                port,
                self._service.accept,
                ssl=options.server_ssl,
                label=options.name,
                holdings=holdings,
                accepts_plain=options.accepts_plain,
                strangers=self.strangers,
            )
            if options.redis_listen is not None:
                await self._listen_to_redis(holdings)
        except OSError:
            if self._server is not None:
                self._server.close()
            self.store.close()
            raise

    async def introduce(self) -> None:
        """Wait until each of the other replicas has answered or can't be reached, but at most INTRODUCTION_S_MAX.

        From their answers a replica that has lost data learns that it must be replaced. Its process then ends before it
        says that it is ready.
        """
        await self._until(lambda: self._peers.outbound.all_tried, INTRODUCTION_S_MAX)

    async def _listen_to_redis(self, holdings: Holdings) -> None:
        environment = self._environment
        assert isinstance(self.machine, KvMachine) and environment.make_gateway is not None
        self.gateway = environment.make_gateway(
            GatewayContext(
                self.options,
                self.machine,
                self.store,
                self.logins,
                self.slow_log,
                self._tasks,
                random.Random(environment.disk.entropy(16)),
                environment.pid,
                holdings,
                self.strangers,
            )
        )
        try:
            await self.gateway.listen()
        except OSError as error:
            raise OSError(error.errno, error.strerror or str(error), self.options.redis_listen) from None

    def _begin(self) -> None:
        """Take part in the group from now on."""
        self.member = Member(
            self.options,
            self.store,
            self.machine,
            peers=self._peers,
            logins=self.logins,
            guard=self._guard,
            view=self._view,
            events=self.events,
            slow_log=self.slow_log,
            clock=self._environment.clock,
            tasks=self._tasks,
            rng=self._rng,
            failpoints=self._variant.failpoints or Failpoints(),
            fatal=self._fatal,
            probes_lag=self._variant.probes_lag,
            on_serving=self._install_handlers,
        )
        self._install_handlers()

    def _install_handlers(self) -> None:
        member = self.member
        assert member is not None
        of_role = member.role_handlers if member.is_serving else self._refusals()
        self._dispatcher.replace(self._own_handlers() | of_role | member.replica_handlers, member.relay)
        if self.gateway is not None and member.is_serving and isinstance(member.role, ShardKvRole):
            self.gateway.use_role(member.role)

    # ---- end

    async def stop(self) -> None:
        """Hand leadership over and finish what is in flight, each within a time limit. Then close everything."""
        self._stopping = True
        if self._server is not None:
            self._server.stop_listening()
        if self.gateway is not None:
            self.gateway.stop_listening()
        replica = self.replica
        if replica is not None:
            await self._hand_over(replica)
            replica.begin_close()
            await self._until(lambda: replica.idle, DRAIN_TIMEOUT_S)
        await self._disconnect()
        wal = self.store.wal
        wal.save_mark()
        await self._until(lambda: not wal.is_marking, MARK_TIMEOUT_S)
        self.store.close()

    async def abandon(self) -> None:
        """Close everything at once. What the engine hasn't flushed is in the log, and is replayed at the next start."""
        await self._disconnect()
        self.store.close()

    async def _disconnect(self) -> None:
        self._stopping = True
        member = self.member
        if self._server is not None:
            if member is not None:
                member.role.stop()
                member.relay.close()
            self._service.close()
            self.logins.audit.flush()
            self._peers.transport.close()
            if self.gateway is not None:
                await self.gateway.close()
            await self._tasks.cancel_all()
            if member is not None:
                member.replica.stop()
                member.replica.snapshots.close()
            self._server.close()
            await asyncio.sleep(0)  # let the farewells leave

    async def _hand_over(self, replica: Replica) -> None:
        if not replica.is_leader or len(replica.raft.membership.voters) == 1:
            return
        try:
            replica.transfer(None)
        except RaftKVError as error:
            log.warning("%s: leadership transfer failed: %s", self.options.name, error)
            return
        # Where all are told to stop at once, the others may be gone before one of them could take over.
        await self._until(lambda: not (replica.is_leader and self._peers.outbound.majority_up), HANDOVER_TIMEOUT_S)

    async def _until(self, condition: Callable[[], bool], timeout_s: float) -> None:
        deadline_s = self._loop.time() + timeout_s
        while not condition() and self._loop.time() < deadline_s:  # noqa: ASYNC110 - rare, and short
            await asyncio.sleep(POLL_S)

    # ---- requests that every role serves

    def _status(self, client: ClientConnection, request_id: int, request: GetStatus) -> None:
        client.reply(request_id, self.status(client.sees_txids))

    def _health(self, client: ClientConnection, request_id: int, request: GetHealth) -> None:
        """Answer with as much of the status as the client may see, so that it needn't risk a refusal to find out."""
        status = self.status(client.sees_txids)
        is_relayed = client.login.users_num >= 0  # the relay has the cluster key, but its user may have no permission
        if is_relayed or not client.login.permissions.allows(MONITOR):
            public = PUBLIC_STATUS + ("members",) * (self.options.role == "controller")  # HTTP gateways follow them
            client.reply(request_id, {name: value for name, value in status.items() if name in public})
        else:
            client.reply(request_id, status)

    def _forwards(self, client: ClientConnection, request_id: int, request: Forwards) -> None:
        if client.login.users_num >= 0:
            self.logins.trust(client.login, request.users_num)
        client.end(request_id, 0)

    def _refuse_users(self, client: ClientConnection, request_id: int, request: UsersRequest) -> None:
        raise BadRequest(f"{self.options.name} is not a controller")

    def status(self, shows_secrets: bool = True) -> StatusReply:
        """Return the answer to a STATUS request. Without `shows_secrets` it has no keys and no transaction IDs."""
        of_role = unformed_status(self.options.role) if self.role is None else self.role.status(shows_secrets)
        status = self._reporter.report(self.replica, self.readiness(), of_role, self._loop.time())
        status["exposure"] = self._guard.status(self.logins.is_on)
        if self.gateway is not None and self.options.supervision is not None and self.gateway.is_able:
            status["takes_redis"] = True
        return status

    def readiness(self) -> list[Check]:
        """Return the checks that say whether this replica can do its part. Each has what is wrong, or None."""
        if not self.serving:
            return [STOPPING if self._stopping else OPENING]
        config_num = self.machine.config_num if isinstance(self.machine, KvMachine) else None
        lag_probe = None if self.member is None else self.member.lag_probe
        waits_for = ", ".join(f"{peer} at {self.options.peers[peer]}" for peer in self._peers.bootstrap.missing())
        admission = self._peers.bootstrap.admission
        checks = readiness(self.replica, waits_for, self._loop.time(), config_num, admission, lag_probe)
        if obstacle := self._peers.versions.floor_obstacle():
            checks.insert(0, Check("version", obstacle))
        elif self.member is not None and not self.member.is_serving:
            starting = Check("applied", f"it {NOT_SERVING}")
            checks = [starting if each.name == starting.name and not each.problem else each for each in checks]
        return [*certificate_checks(self.options.certificate_expiry), *checks]

    @property
    def serving(self) -> bool:
        """Whether the daemon listens and isn't stopping yet. `store` is closed when it stops."""
        return self._server is not None and not self._stopping

    @property
    def replica(self) -> Replica | None:
        return None if self.member is None else self.member.replica

    @property
    def role(self) -> Role | None:
        return None if self.member is None else self.member.role

    @property
    def connections(self) -> int:
        """The number of open connections that clients and other replicas have made."""
        return 0 if self._server is None else len(self._server.connections)

    def _ask_gateway(self, client: ClientConnection, request_id: int, request: GatewayRequest) -> None:
        if self.gateway is None:
            raise BadRequest(f"{self.options.name} does not serve Redis clients: it runs without --redis-listen")
        client.reply(request_id, self.gateway.handle(request))

    def _refuse_dial(self, client: ClientConnection, request_id: int, request: DialBack | DialPeer) -> None:
        raise Unavailable("this daemon is not a member of a group that nodes run")

    def _forward_redis(self, client: ClientConnection, request_id: int, request: ForwardRedis) -> None:
        if self.gateway is None or not self.gateway.is_able or self._stopping or client.login.users_num >= 0:
            raise Unavailable(f"{self.options.name} does not serve the Redis clients of nodes")
        client.reply(request_id, None)
        client.connection.hand_over(self.gateway.forwarded(request.origin))

    # ---- what must never happen

    def storage_failed(self, error: StorageError) -> None:
        """Record any damage, and end the process."""
        end_after_failure(self.options.name, self.store, error, self._fatal)

    def _task_crashed(self, name: str, error: BaseException) -> None:
        if isinstance(error, StorageError):
            self.storage_failed(error)
        log.error("%s: task %s failed", self.options.name, name, exc_info=error)
        self._fatal(f"{self.options.name}: task {name} failed: {error!r}; this is a bug in raftkv")


def _machine_of(options: DaemonOptions, variant: Variant) -> RoleMachine:
    if options.role == "shardkv":
        return variant.make_kv(options.gid)
    return ShardMapMachine() if options.role == "controller" else CoordinatorMachine()


def _checked_logins(options: DaemonOptions, store: Store, machine: RoleMachine, guard: Guard) -> Logins:
    """Return the daemon's logins. End the process if it would serve an open cluster to the network."""
    cluster_version = store.identity.cluster_version.number
    needs_auth = cluster_version >= SECURE_VERSION and bool(guard.hazards().without_auth)
    locked_keys = machine.participants.locked_keys if isinstance(machine, KvMachine) else no_locked_keys
    logins = Logins(options, store, machine.users, presumes_on=needs_auth, locked_keys=locked_keys)
    guard.check(cluster_version, logins.is_on)
    return logins
