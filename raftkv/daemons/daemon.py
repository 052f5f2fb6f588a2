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
from typing import TYPE_CHECKING

from raftkv.daemons.bootstrap import FirstStart
from raftkv.daemons.failpoints import Failpoints
from raftkv.daemons.member import Member, Role, RoleMachine
from raftkv.daemons.monitoring.inspection.events import EventLog
from raftkv.daemons.monitoring.inspection.requests import InspectRequests
from raftkv.daemons.monitoring.inspection.slow_log import SlowLog
from raftkv.daemons.monitoring.inspection.traces import Clock
from raftkv.daemons.monitoring.status import PUBLIC_STATUS, StatusReporter
from raftkv.daemons.options import ELECTION_TIMEOUT_MS_FOR_LEASES, DaemonOptions
from raftkv.daemons.process.certificate_watch import certificate_checks, follow_files, followed_files
from raftkv.daemons.process.fatal import DataDamaged, ForGood, last_words
from raftkv.daemons.remote.controller_view import ControllerView
from raftkv.daemons.replica.peers.peers import Peers
from raftkv.daemons.replica.readiness import DOUBTFUL, Check, readiness
from raftkv.daemons.replica.replica import Replica
from raftkv.daemons.server.access.exposure import Guard
from raftkv.daemons.server.access.logins import Logins
from raftkv.daemons.server.client_connection import ClientConnection, Handlers, MakeClient
from raftkv.daemons.server.dispatch import Dispatcher
from raftkv.daemons.server.service import Service
from raftkv.daemons.shardkv.role import ShardKvRole
from raftkv.daemons.tasks import Tasks
from raftkv.daemons.unformed import refusing_handlers, unformed_status
from raftkv.machines.controller.machine import ShardMapMachine
from raftkv.machines.coordinator import CoordinatorMachine
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.protocol.addresses import parse_address
from raftkv.protocol.cluster_versions import PRESENT, SECURE_VERSION, Release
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
from raftkv.storage.disk import Disk
from raftkv.storage.engine import EngineFactory
from raftkv.storage.errors import EngineFailed, StorageError
from raftkv.storage.identity import Identity
from raftkv.storage.store import Store

if TYPE_CHECKING:
    from raftkv.protocol.transport.strangers import Strangers
    from raftkv.redis.gateway import Gateway
    from raftkv.redis.listener import RedisListener
    from raftkv.redis.scripting.pool import Launch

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


class Daemon:
    """One replica of one role.

    `fatal(text)` ends the process, and must not return; `text` is `ForGood` if a restart won't help. The simulator
    passes `release` and `make_kv` to make daemons that behave like those of another release, and its own
    `launch_worker` for the processes in which scripts run. It passes `probes_lag=False` where nothing asks for
    readiness, so that groups are also simulated without the probe's steady reads. `strangers` measures CPU time, and
    `clock` times requests more finely than the loop does, so the simulator has neither.
    """

    def __init__(
        self,
        options: DaemonOptions,
        disk: Disk,
        engine_factory: EngineFactory,
        fatal: Callable[[str], None],
        pid: int = 0,
        failpoints: Failpoints | None = None,
        make_client: MakeClient = ClientConnection,
        release: Release = PRESENT,
        make_kv: Callable[[int], KvMachine] = KvMachine,
        launch_worker: Launch | None = None,
        probes_lag: bool = True,
        strangers: Strangers | None = None,
        open_read_only: EngineFactory | None = None,
        clock: Clock | None = None,
    ) -> None:
        self._clock = clock
        self._open_read_only = open_read_only
        self.strangers = strangers
        self._probes_lag = probes_lag
        self._launch_worker = launch_worker
        self._release = release
        self._make_client = make_client
        self.options = options
        self._pid = pid
        self._disk = disk
        self._engine_factory = engine_factory
        self._fatal = fatal
        self._guard = Guard(options.name, options, fatal)
        self._failpoints = failpoints or Failpoints()
        self._loop = asyncio.get_running_loop()
        self.slow_log = SlowLog(options.name, options.slow_threshold_s, clock or self._loop.time)
        self.events = EventLog(options, self._loop.time)
        self._rng = random.Random(disk.entropy(16))
        self._tasks = Tasks(self._task_crashed)
        self._started_s = self._loop.time()
        self._store: Store | None = None
        self.machine: RoleMachine = (
            make_kv(options.gid)
            if options.role == "shardkv"
            else (ShardMapMachine() if options.role == "controller" else CoordinatorMachine())
        )
        self._view = ControllerView(options.name)
        self._server: Server | None = None
        self._holdings = Holdings()
        self._redis: RedisListener | None = None
        self._stopping = False
        self.member: Member | None = None
        """None until the group has bootstrapped."""

    # ---- start

    async def start(self) -> None:
        """Open the store, listen, and take part in the group.

        Raise StorageError if the data can't be used, and OSError if the daemon can't listen at an address. If that is
        the address for Redis clients, the error has it as `filename`.
        """
        options, machine = self.options, self.machine
        store = await self._open_store()
        cluster_version = store.identity.cluster_version.number
        needs_auth = cluster_version >= SECURE_VERSION and bool(self._guard.hazards().without_auth)
        self.logins = Logins(options, store, machine.users, presumes_on=needs_auth)
        self._guard.check(cluster_version, self.logins.is_on)
        if isinstance(machine, KvMachine):
            self.logins.locked_keys = machine.participants.locked_keys
        self._peers = Peers(
            options,
            store,
            self._rng,
            self._tasks,
            formed=not store.is_fresh,
            on_formed=lambda membership, hello: first_start.group_formed(membership, hello),
            fatal=lambda text: self._fatal(text if isinstance(text, ForGood) else ForGood(text)),
        )
        first_start: FirstStart = FirstStart(
            options, store, self._peers, self._guard, self._tasks, self._rng, self._begin
        )
        handlers = self._own_handlers() | self._refusals()
        self._dispatcher = Dispatcher(options.name, handlers, machine.codec, self.logins, None)
        self._service: Service = Service(
            self._peers, self._dispatcher, options.name, self.logins, self.slow_log, self._make_client
        )
        self._service.on_controller = self._view.controller_is_at
        self._reporter = StatusReporter(
            options, store, self._peers, self._service, self.logins, self._pid, self._started_s
        )
        await self._listen(store)
        if not store.is_fresh:
            self.events.add("member", f"{self.events.own_name} has restarted with its data")
            self._begin()
        self._peers.start()
        if options.cluster_key is None:
            self._guard.warn(is_auth_on=False)
        if followed_files(options):
            self._tasks.start(follow_files(options.name, options), "follow-files")
        if options.tls is not None:
            self._tasks.start(warn_of_expiry(options.name, options.tls), "certificate-watch")
        first_start.start()

    async def _open_store(self) -> Store:
        options = self.options
        cluster_id = b"" if options.supervision is None else options.supervision.cluster_id
        store = Store.open(
            self._disk,
            options.data_dir,
            self._engine_factory,
            Identity(options.role, options.gid, options.replica, tuple(sorted(options.peers)), cluster_id),
            wal_segment_bytes=options.wal_segment_bytes,
            release=self._release,
            open_read_only=self._open_read_only,
        )
        if options.breaks_leases and not store.is_fresh:
            # Before the restart it may have had a longer election timeout, and a leader's lease may still rest on that.
            await asyncio.sleep(ELECTION_TIMEOUT_MS_FOR_LEASES / 1000)
        self._store = store
        store.wal.on_failure = self._wal_failed
        if options.accept_log_tail:
            log.warning("%s: --accept-log-tail can lose acknowledged writes; remove it after this start", options.name)
            store.wal.is_doubtful = False
        elif store.wal.is_doubtful:
            log.warning("%s: %s", options.name, DOUBTFUL)
        store.wal.save_mark_now()
        if store.is_fresh:
            store.require_key(options.cluster_key is not None)
        elif store.identity.requires_key and options.cluster_key is None:
            self._fatal(ForGood(f"{options.name}: the cluster requires authentication; start with --cluster-key"))
        return store

    def _own_handlers(self) -> Handlers:
        inspect = InspectRequests(
            self.options, self.slow_log, self.events, lambda: self._service.clients, lambda: self.gateway
        )
        return {
            GetStatus: self._status,
            GetHealth: self._health,
            Forwards: self._forwards,
            UsersRequest: self._refuse_users,
            GatewayRequest: self._gateway,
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

    async def _listen(self, store: Store) -> None:
        options = self.options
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
                holdings=self._holdings,
                accepts_plain=options.accepts_plain,
                strangers=self.strangers,
            )
            if options.redis_listen is not None:
                await self._listen_to_redis(store)
        except OSError:
            if self._server is not None:
                self._server.close()
            store.close()
            raise

    async def introduce(self) -> None:
        """Wait until each of the other replicas has answered or can't be reached, but at most INTRODUCTION_S_MAX.

        From their answers a replica that has lost data learns that it must be replaced. Its process then ends before it
        says that it is ready.
        """
        await self._until(lambda: self._peers.outbound.all_tried, INTRODUCTION_S_MAX)

    async def _listen_to_redis(self, store: Store) -> None:
        from raftkv.redis.listener import RedisListener

        assert isinstance(self.machine, KvMachine)
        rng = random.Random(self._disk.entropy(16))
        self._redis = RedisListener(
            self.options,
            self.machine,
            store,
            self.logins,
            self.slow_log,
            self._tasks,
            rng,
            self._pid,
            self._holdings,
            self._launch_worker,
        )
        try:
            await self._redis.listen(self.strangers)
        except OSError as error:
            raise OSError(error.errno, error.strerror or str(error), self.options.redis_listen) from None
        if self.options.supervision is not None:
            self._tasks.start(self._redis.share(self.strangers), "redis-port")

    def _begin(self) -> None:
        """Take part in the group from now on."""
        self.member = member = Member(
            self.options,
            self.store,
            self.machine,
            peers=self._peers,
            logins=self.logins,
            guard=self._guard,
            view=self._view,
            events=self.events,
            tasks=self._tasks,
            rng=self._rng,
            failpoints=self._failpoints,
            fatal=self._fatal,
            probes_lag=self._probes_lag,
            on_serving=self._install_handlers,
        )
        self.slow_log.timeline = timeline = member.replica.timeline
        timeline.on_sync = self.slow_log.add_sync
        if self._clock is not None:
            timeline.use_real_clock(self._clock)
        self._install_handlers()

    def _install_handlers(self) -> None:
        member = self.member
        assert member is not None
        of_role = member.role_handlers if member.is_serving else self._refusals()
        self._dispatcher.replace(self._own_handlers() | of_role | member.replica_handlers, member.relay)
        if self._redis is not None and member.is_serving and isinstance(member.role, ShardKvRole):
            self._redis.gateway.local.role = member.role

    # ---- end

    async def stop(self) -> None:
        """Hand leadership over and finish what is in flight, each within a time limit. Then close everything."""
        self._stopping = True
        if self._server is not None:
            self._server.stop_listening()
        if self._redis is not None:
            self._redis.stop_listening()
        replica = self.replica
        if replica is not None:
            await self._hand_over(replica)
            replica.begin_close()
            await self._until(lambda: replica.idle, DRAIN_TIMEOUT_S)
        await self._disconnect()
        if self._store is not None:
            wal = self._store.wal
            wal.save_mark()
            await self._until(lambda: not wal.is_marking, MARK_TIMEOUT_S)
            self._store.close()

    async def abandon(self) -> None:
        """Close everything at once. What the engine hasn't flushed is in the log, and is replayed at the next start."""
        await self._disconnect()
        if self._store is not None:
            self._store.close()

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
            if self._redis is not None:
                await self._redis.close()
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
        if self._redis is not None and self.options.supervision is not None and self._redis.is_able:
            status["takes_redis"] = True
        return status

    def readiness(self) -> list[Check]:
        """Return the checks that say whether this replica can do its part. Each has what is wrong, or None."""
        if not self.serving:
            return [Check("started", "it is stopping" if self._stopping else "the data directory is being opened")]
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
        """Whether the daemon has started and isn't stopping yet. Only then may `store` be used."""
        return self._server is not None and not self._stopping

    @property
    def store(self) -> Store:
        assert self._store is not None
        return self._store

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

    @property
    def redis(self) -> RedisListener | None:
        return self._redis

    @property
    def gateway(self) -> Gateway | None:
        return None if self._redis is None else self._redis.gateway

    @property
    def blocked_clients(self) -> int:
        """The number of Redis clients that wait in a blocking command."""
        return 0 if self._redis is None else sum(session.is_blocked for session in self._redis.gateway.sessions)

    def _gateway(self, client: ClientConnection, request_id: int, request: GatewayRequest) -> None:
        if self._redis is None:
            raise BadRequest(f"{self.options.name} does not serve Redis clients: it runs without --redis-listen")
        client.reply(request_id, self._redis.gateway.bus.handle(request))

    def _refuse_dial(self, client: ClientConnection, request_id: int, request: DialBack | DialPeer) -> None:
        raise Unavailable("this daemon is not a member of a group that nodes run")

    def _forward_redis(self, client: ClientConnection, request_id: int, request: ForwardRedis) -> None:
        if self._redis is None or not self._redis.is_able or self._stopping or client.login.users_num >= 0:
            raise Unavailable(f"{self.options.name} does not serve the Redis clients of nodes")
        client.reply(request_id, None)
        client.connection.hand_over(self._redis.forwarded(request.origin))

    # ---- what must never happen

    def _wal_failed(self, error: OSError) -> None:
        self._fatal(
            f"{self.options.name}: the log in {self.options.data_dir} can't be written: {error.strerror or error}; "
            "no acknowledged write is lost; free disk space or replace the disk, then restart the daemon"
        )

    def storage_failed(self, error: StorageError) -> None:
        """End the process. If a supervisor restarts it anyway, it remembers any damage, and doesn't lead again."""
        if self._store is not None:
            is_repeated = self._store.integrity.damage is not None
            self._store.note_failure(error)
            if is_repeated and isinstance(error, EngineFailed) and error.is_bad_sector:
                self._fatal(DataDamaged(f"{self.options.name}: {error.reason}; the replica must be replaced"))
        self._fatal(last_words(self.options.name, error))

    def _task_crashed(self, name: str, error: BaseException) -> None:
        if isinstance(error, StorageError):
            self.storage_failed(error)
        log.error("%s: task %s failed", self.options.name, name, exc_info=error)
        self._fatal(f"{self.options.name}: task {name} failed: {error!r}; this is a bug in raftkv")
