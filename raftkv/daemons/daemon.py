"""The daemon lifecycle: assembles store, peers, replica and role, in the same way for every role.

The daemon opens the store, listens, waits for its group to bootstrap, and then participates in it. (Only a new group
bootstraps, once all its replicas have connected.) On shutdown the daemon transfers leadership, finishes in-flight
requests and closes. Sockets and time come from the running loop and files from the `Disk`, so the simulator runs the
same code.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from raftkv.daemons.access.freshness import confirm_table, controllers_are_open, warn_if_exposed
from raftkv.daemons.access.logins import Logins
from raftkv.daemons.certificate_watch import certificate_checks, follow_files, followed_files, warn_of_expiry
from raftkv.daemons.client_connection import ClientConnection, Handlers, MakeClient
from raftkv.daemons.controller.announcement import announce
from raftkv.daemons.controller.role import ControllerRole
from raftkv.daemons.coordinator.role import CoordinatorRole
from raftkv.daemons.dispatch import Dispatcher
from raftkv.daemons.failpoints import Failpoints
from raftkv.daemons.founding import Founding
from raftkv.daemons.inspection.events import EventLog
from raftkv.daemons.inspection.requests import InspectRequests
from raftkv.daemons.inspection.slow_log import SlowLog
from raftkv.daemons.inspection.traces import Clock
from raftkv.daemons.last_words import DataDamaged, ForGood, last_words
from raftkv.daemons.options import ELECTION_TIMEOUT_MS_FOR_LEASES, DaemonOptions
from raftkv.daemons.relay import Relay
from raftkv.daemons.replica.backups import Backups
from raftkv.daemons.replica.lag_probe import LagProbe
from raftkv.daemons.replica.members import Members
from raftkv.daemons.replica.peers.peers import Peers
from raftkv.daemons.replica.reachability import Reachability
from raftkv.daemons.replica.readiness import DOUBTFUL, Check, readiness
from raftkv.daemons.replica.replica import Replica
from raftkv.daemons.replica.scrub import Scrub
from raftkv.daemons.service import Service
from raftkv.daemons.shardkv.role import ShardKvRole
from raftkv.daemons.status import PUBLIC_STATUS, StatusReporter
from raftkv.daemons.tasks import Tasks
from raftkv.machines.kv import KvMachine
from raftkv.protocol.addresses import parse_address
from raftkv.protocol.errors import BadRequest, RaftKVError, Unavailable
from raftkv.protocol.levels import PRESENT, Release
from raftkv.protocol.replies.status import StatusReply
from raftkv.protocol.requests.backups import BackupRequest
from raftkv.protocol.requests.cluster import ChangeMembers, Forwards, GetHealth, GetStatus, Transfer, UsersRequest
from raftkv.protocol.requests.gateway import GatewayRequest
from raftkv.protocol.requests.inspection import InspectClients, InspectEvents, InspectSlow
from raftkv.protocol.requests.nodes import DialBack, ForwardRedis
from raftkv.protocol.transport.connection import Server
from raftkv.protocol.transport.holdings import Holdings
from raftkv.protocol.users import MONITOR
from raftkv.raft.config import RaftConfig
from raftkv.raft.core import Raft
from raftkv.raft.membership import FIRST_GIVEN
from raftkv.storage.disk import Disk
from raftkv.storage.engine import EngineFactory
from raftkv.storage.errors import EngineFailed, StorageError
from raftkv.storage.identity import Identity
from raftkv.storage.store import Store

if TYPE_CHECKING:
    from raftkv.daemons.redis.gateway import Gateway
    from raftkv.daemons.redis.listener import RedisListener
    from raftkv.daemons.redis.scripting.pool import Launch
    from raftkv.protocol.transport.strangers import Strangers

log = logging.getLogger(__name__)

PINNED_LOGS = 4
"""The log may grow to so many times its usual limit while a follower still needs its entries."""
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

Role = ControllerRole | ShardKvRole | CoordinatorRole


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
        self._lag_probe: LagProbe | None = None
        self._launch_worker = launch_worker
        self._release = release
        self._make_kv = make_kv
        self._make_client = make_client
        self.options = options
        self._pid = pid
        self._disk = disk
        self._engine_factory = engine_factory
        self._fatal = fatal
        self._failpoints = failpoints or Failpoints()
        self._loop = asyncio.get_running_loop()
        self.slow_log = SlowLog(options.name, options.slow_threshold_s, clock or self._loop.time)
        self.events = EventLog(options, self._loop.time)
        self._rng = random.Random(disk.entropy(16))
        self._tasks = Tasks(self._task_crashed)
        self._started_s = self._loop.time()
        self._store: Store | None = None
        self._role: Role
        self._server: Server | None = None
        self._holdings = Holdings()
        self._redis: RedisListener | None = None
        self._stopping = False
        self.replica: Replica | None = None
        self.scrub: Scrub | None = None
        self.reachability: Reachability | None = None
        """Only under a node."""

    # ---- start

    async def start(self) -> None:
        """Open the store, listen, and take part in the group.

        Raise StorageError if the data can't be used, and OSError if the daemon can't listen at an address. If that is
        the address for Redis clients, the error has it as `filename`.
        """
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
        if options.role == "controller":
            self._role = ControllerRole(options, store, self._tasks)
        elif options.role == "coordinator":
            self._role = CoordinatorRole(options, store, self._tasks, self._rng, self._failpoints)
        else:
            machine = self._make_kv(options.gid)
            self._role = ShardKvRole(options, store, machine, self._tasks, self._rng, self._failpoints)
        self.logins = Logins(options, store, self._role.machine.users)
        if isinstance(self._role, ShardKvRole):
            self.logins.locked_keys = self._role.machine.participants.locked_keys
        self._peers = Peers(
            options,
            store,
            self._rng,
            self._tasks,
            formed=not store.is_fresh,
            on_formed=lambda membership, hello: founding.group_formed(membership, hello),
            fatal=lambda text: self._fatal(text if isinstance(text, ForGood) else ForGood(text)),
        )
        founding: Founding = Founding(options, store, self._peers, self._tasks, self._rng, self._begin)
        self._members = Members(options, store, self._peers, self._tasks)
        kv_machine = self._role.machine if isinstance(self._role, ShardKvRole) else None
        self._backups = Backups(options.name, store, self._tasks, kv_machine, store.free_bytes)
        inspect = InspectRequests(
            options, self.slow_log, self.events, lambda: self._service.clients, lambda: self.gateway
        )
        handlers: Handlers = {
            GetStatus: self._status,
            GetHealth: self._health,
            Forwards: self._forwards,
            UsersRequest: self._refuse_users,
            Transfer: self._transfer,
            ChangeMembers: self._members.change,
            BackupRequest: self._backups.handle,
            GatewayRequest: self._gateway,
            DialBack: self._dial_back,
            ForwardRedis: self._forward_redis,
            InspectSlow: inspect.slow,
            InspectEvents: inspect.events,
            InspectClients: inspect.clients,
            **self._role.handlers,
        }
        self._relay = Relay(options, store, self.logins, self._tasks)
        dispatcher = Dispatcher(options.name, handlers, self._role.machine.codec, self.logins, self._relay)
        self._service: Service = Service(
            self._peers, dispatcher, options.name, self.logins, self.slow_log, self._make_client
        )
        self._reporter = StatusReporter(
            options, store, self._peers, self._service, self.logins, self._pid, self._started_s
        )
        if not isinstance(self._role, ControllerRole):
            self._service.on_controller = self._role.controller_is_at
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
        if not store.is_fresh:
            self.events.add("member", f"{self.events.own_place} has restarted with its data")
            self._begin()
        self._peers.start()
        if options.cluster_key is None:
            warn_if_exposed(options, is_on=False)
        if followed_files(options):
            self._tasks.start(follow_files(options.name, options), "follow-files")
        if options.tls is not None:
            self._tasks.start(warn_of_expiry(options.name, options.tls), "certificate-watch")
        founding.start()

    async def introduce(self) -> None:
        """Wait until each of the other replicas has answered or can't be reached, but at most INTRODUCTION_S_MAX.

        From their answers a replica that has lost data learns that it must be replaced. Its process then ends before it
        says that it is ready.
        """
        await self._until(lambda: self._peers.outbound.all_tried, INTRODUCTION_S_MAX)

    async def _listen_to_redis(self, store: Store) -> None:
        from raftkv.daemons.redis.listener import RedisListener

        assert isinstance(self._role, ShardKvRole)
        rng = random.Random(self._disk.entropy(16))
        self._redis = RedisListener(
            self.options,
            self._role,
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
        supervision = self.options.supervision
        if supervision is not None and supervision.shared_redis is not None:
            sharing = self._redis.share(supervision.shared_redis, self.readiness, self.strangers)
            self._tasks.start(sharing, "redis-port")

    def _begin(self) -> None:
        """Begin to take part in the group: make the `Replica` from the stored state, and start it."""
        store = self._store
        options = self.options
        assert store is not None and store.membership is not None
        raft = Raft(
            RaftConfig(
                replica=store.identity.number,
                election_timeout_ms_min=options.election_timeout_ms,
                election_timeout_ms_max=2 * options.election_timeout_ms,
                heartbeat_ms=options.heartbeat_ms,
                lease_reads=options.reads == "lease",
                pin_log_bytes_max=PINNED_LOGS * options.snapshot_bytes,
            ),
            random.Random(self._rng.getrandbits(64)),
            int(self._loop.time() * 1000),
            hard_state=store.hard_state,
            start_index=store.start_index,
            start_term=store.start_term,
            start_membership=store.membership,
            entries=store.entries,
            applied_index=store.applied.index,
            stamp_ms=store.applied.stamp_ms,
            is_doubtful=store.wal.is_doubtful,
        )
        store.entries = []
        replica = Replica(
            name=options.name,
            raft=raft,
            store=store,
            machine=self._role.machine,
            send=self._peers.transport.send,
            address_of=self._peers.directory.address_of,
            lagging=self._peers.versions.lagging,
            tasks=self._tasks,
            events=self.events,
            fatal=self._fatal,
            snapshot_bytes=options.snapshot_bytes,
            snapshot_entries=options.snapshot_entries,
            snapshot_bytes_per_s=options.snapshot_bytes_per_s,
            lease_reads=options.reads == "lease",
        )
        replica.on_role = self._role_changed
        replica.on_applied = self._applied
        replica.on_regressed = self._peers.inbound.regressed
        replica.known_by_all = self._peers.versions.known_by_all
        replica.peer_supports = self._peers.versions.supports
        if self._clock is not None:
            replica.timeline.use_real_clock(self._clock)
        replica.timeline.on_sync = self.slow_log.add_sync
        self.slow_log.timeline = replica.timeline
        self.replica = replica
        self._members.replica = self._relay.replica = self._backups.replica = replica
        self._peers.attach(replica)
        self._role.attach(replica)
        self.logins.applied()
        replica.start()
        self._tasks.start(store.wal.keep_marking(), "log-mark")
        self.scrub = Scrub(replica, replica.snapshots, options.scrub_interval_s, options.scrub_bytes_per_s)
        self._tasks.start(self.scrub.run(), "scrub")
        if options.cluster_key is not None:
            self._tasks.start(self._confirm_users(replica), "confirm-users")
        if options.supervision is not None:
            self.reachability = Reachability(options, replica, self._tasks)
            self._tasks.start(self.reachability.run(), "reachability")
        if self._probes_lag:
            self._lag_probe = LagProbe(replica, options.election_timeout_ms)
            self._tasks.start(self._lag_probe.run(), "lag-probe")
        if isinstance(self._role, ControllerRole) and store.identity.number >= FIRST_GIVEN:
            self._tasks.start(announce(options, store, self._role.replicas), "announcement")

    def _applied(self) -> None:
        self.logins.applied()
        self._role.applied()

    async def _confirm_users(self, replica: Replica) -> None:
        role, options = self._role, self.options
        is_open = (
            role.is_initialized
            if isinstance(role, ControllerRole)
            else partial(controllers_are_open, options, self.store)
        )
        await confirm_table(self.logins, replica, is_open)
        warn_if_exposed(options, is_on=self.logins.is_on)

    def _role_changed(self, role: str, term: int, leader: int | None) -> None:
        self._members.role_changed(role)
        self._role.role_changed(role, term, leader)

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
        replica = self.replica
        if self._server is not None:
            self._role.stop()
            self._service.close()
            self.logins.audit.flush()
            self._peers.transport.close()
            self._relay.close()
            if self._redis is not None:
                await self._redis.close()
            await self._tasks.cancel_all()
            if replica is not None:
                replica.stop()
                replica.snapshots.close()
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
            client.reply(request_id, {name: value for name, value in status.items() if name in PUBLIC_STATUS})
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
        of_role = self._role.status(shows_secrets)
        status = self._reporter.report(self.replica, self.readiness(), of_role, self._loop.time())
        if self._redis is not None and self.options.supervision is not None and self._redis.is_able:
            status["takes_redis"] = True
        return status

    def readiness(self) -> list[Check]:
        """Return the checks that say whether this replica can do its part. Each has what is wrong, or None."""
        if not self.serving:
            return [Check("started", "it is stopping" if self._stopping else "the data directory is being opened")]
        role = self._role
        config_num = role.machine.config_num if isinstance(role, ShardKvRole) else None
        waits_for = ", ".join(f"{peer} at {self.options.peers[peer]}" for peer in self._peers.bootstrap.missing())
        return [
            *certificate_checks(self.options.certificate_expiry),
            *readiness(
                self.replica, waits_for, self._loop.time(), config_num, self._peers.bootstrap.admission, self._lag_probe
            ),
        ]

    @property
    def serving(self) -> bool:
        """Whether the daemon has started and isn't stopping yet. Only then may `store` and `role` be used."""
        return self._server is not None and not self._stopping

    @property
    def store(self) -> Store:
        assert self._store is not None
        return self._store

    @property
    def role(self) -> Role:
        return self._role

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

    def _transfer(self, client: ClientConnection, request_id: int, request: Transfer) -> None:
        target = request.target
        if self.replica is None:
            raise Unavailable("the group has not bootstrapped yet")
        voters = self.replica.raft.membership.voters
        voter = next((voter for voter in voters if self._peers.directory.replica_id_of(voter) == target), target)
        self.replica.transfer(None if target < 0 else voter)
        client.reply(request_id, [])

    def _gateway(self, client: ClientConnection, request_id: int, request: GatewayRequest) -> None:
        if self._redis is None:
            raise BadRequest(f"{self.options.name} does not serve Redis clients: it runs without --redis-listen")
        client.reply(request_id, self._redis.gateway.bus.handle(request))

    def _dial_back(self, client: ClientConnection, request_id: int, request: DialBack) -> None:
        if self.reachability is None:
            raise Unavailable("this daemon is not a member of a group that nodes run")
        self.reachability.dial_back(client, request_id)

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
