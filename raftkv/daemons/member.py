"""A daemon's membership of its group: the replica, the role, and all that needs them.

It is constructed when the group bootstraps or the daemon restarts with its data, and lasts until the daemon stops.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from functools import partial

from raftkv.daemons.context import Context
from raftkv.daemons.controller.announcement import announce
from raftkv.daemons.controller.role import ControllerRole
from raftkv.daemons.coordinator.floor_wait import floor_obstacle
from raftkv.daemons.coordinator.role import CoordinatorRole
from raftkv.daemons.failpoints import Failpoints
from raftkv.daemons.monitoring.inspection.events import EventLog
from raftkv.daemons.monitoring.inspection.slow_log import SlowLog
from raftkv.daemons.monitoring.inspection.traces import Clock
from raftkv.daemons.options import DaemonOptions
from raftkv.daemons.remote.controller_view import ControllerView
from raftkv.daemons.replica.backups import Backups
from raftkv.daemons.replica.floor import Floor
from raftkv.daemons.replica.lag_probe import LagProbe
from raftkv.daemons.replica.members import Members
from raftkv.daemons.replica.peers.peers import Peers
from raftkv.daemons.replica.reachability import Reachability
from raftkv.daemons.replica.replica import Replica
from raftkv.daemons.replica.scrub import Scrub
from raftkv.daemons.server.access.exposure import Guard
from raftkv.daemons.server.access.freshness import confirm_table, controllers_are_open
from raftkv.daemons.server.access.logins import Logins
from raftkv.daemons.server.client_connection import ClientConnection, Handlers
from raftkv.daemons.server.relay import Relay
from raftkv.daemons.shardkv.role import ShardKvRole
from raftkv.daemons.tasks import Tasks
from raftkv.machines.controller.machine import ShardMapMachine
from raftkv.machines.coordinator import CoordinatorMachine
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.protocol.requests.backups import BackupRequest
from raftkv.protocol.requests.cluster import ChangeMembers, Transfer
from raftkv.protocol.requests.nodes import DialBack, DialPeer
from raftkv.raft.config import RaftConfig
from raftkv.raft.core import Raft
from raftkv.raft.membership import FIRST_GIVEN
from raftkv.storage.store import Store

PINNED_LOGS = 4
"""The log may grow to so many times its usual limit while a follower still needs its entries."""

Role = ControllerRole | ShardKvRole | CoordinatorRole
RoleMachine = ShardMapMachine | KvMachine | CoordinatorMachine


class Member:
    """Constructing it starts the replica, whose `Listener` it is.

    Below the floor (`replica/floor.py`), the role gets no requests and no leader term, and only `replica_handlers`
    are in use. `on_serving` is called when that ends.
    """

    def __init__(
        self,
        options: DaemonOptions,
        store: Store,
        machine: RoleMachine,
        *,
        peers: Peers,
        logins: Logins,
        guard: Guard,
        view: ControllerView,
        events: EventLog,
        slow_log: SlowLog,
        clock: Clock | None,
        tasks: Tasks,
        rng: random.Random,
        failpoints: Failpoints,
        fatal: Callable[[str], None],
        probes_lag: bool,
        on_serving: Callable[[], None],
    ) -> None:
        self._on_serving = on_serving
        self._failpoints = failpoints
        self._raft_role = "follower", 0
        self._options = options
        self._logins = logins
        self._guard = guard
        self._store = store
        self._peers = peers
        self._kv = machine if isinstance(machine, KvMachine) else None
        raft = _raft_of(options, store, rng)
        self.replica = replica = Replica(
            options, raft, store, machine, peers.group(), tasks, events, fatal, slow_log.add_sync, clock
        )
        slow_log.use_timeline(replica.timeline)
        context = Context(options, replica, view, tasks, rng, failpoints)
        self.role: Role
        if isinstance(machine, ShardMapMachine):
            self.role = ControllerRole(context, machine)
        elif isinstance(machine, CoordinatorMachine):
            self.role = CoordinatorRole(context, machine)
        else:
            self.role = ShardKvRole(context, machine)
        self.relay = Relay(options, replica, logins, tasks)
        self._members = Members(options, replica, peers, tasks)
        role_obstacle = None
        if isinstance(machine, CoordinatorMachine) and store.hard_state.term > 0:  # nothing relies on a new group yet
            role_obstacle = partial(floor_obstacle, context, machine)
        self._floor = Floor(context, peers, role_obstacle)
        self.is_serving = self._floor.is_reached
        self.replica_handlers: Handlers = {Transfer: self._transfer}
        self.role_handlers: Handlers = {
            ChangeMembers: self._members.change,
            BackupRequest: Backups(replica, tasks, self._kv, store.free_bytes).handle,
            **self.role.handlers,
        }
        peers.attach(replica)
        self.applied()
        replica.start(self)

        tasks.start(store.wal.keep_marking(), "log-mark")
        self.scrub = Scrub(replica, replica.snapshots, options.scrub_interval_s, options.scrub_bytes_per_s)
        tasks.start(self.scrub.run(), "scrub")
        if options.cluster_key is not None:
            tasks.start(self._confirm_users(), "confirm-users")
        self.reachability = None if options.supervision is None else Reachability(options, replica, peers, tasks)
        if self.reachability is not None:
            self.replica_handlers[DialBack] = self.replica_handlers[DialPeer] = self.reachability.dial_for_leader
            tasks.start(self.reachability.run(), "reachability")
        self.lag_probe = LagProbe(replica, options.election_timeout_ms) if probes_lag else None
        if self.lag_probe is not None:
            tasks.start(self.lag_probe.run(), "lag-probe")
        if isinstance(self.role, ControllerRole) and store.identity.number >= FIRST_GIVEN:
            tasks.start(announce(options, store, self.role.replicas), "announcement")

    async def _confirm_users(self) -> None:
        role, options = self.role, self._options
        is_open = (
            role.is_initialized
            if isinstance(role, ControllerRole)
            else partial(controllers_are_open, options, self.replica.store)
        )
        await confirm_table(self._logins, self.replica, is_open)
        self._check_exposure()
        self._guard.warn(self._logins.is_on)

    def _check_exposure(self) -> None:
        self._guard.check(self._store.identity.cluster_version.number, self._logins.is_on)

    def _transfer(self, client: ClientConnection, request_id: int, request: Transfer) -> None:
        target, voters = request.target, self.replica.raft.membership.voters
        voter = next((voter for voter in voters if self._peers.directory.replica_id_of(voter) == target), target)
        self.replica.transfer(None if target < 0 else voter)
        client.reply(request_id, [])

    # ---- the replica's listener

    def role_changed(self, role: str, term: int) -> None:
        self._raft_role = role, term
        if self.is_serving:
            self._members.role_changed(role)
            self.role.role_changed(role, term)
        else:
            self._floor.role_changed(role)

    def applied(self) -> None:
        self._logins.applied()
        self._check_exposure()
        if not self.is_serving and self._floor.is_reached:
            self._failpoints.pass_by("replica applied floor", self._serve)
        self.role.applied()

    def _serve(self) -> None:
        if not self.is_serving:
            self.is_serving = True
            self._floor.stop()
            self.role_changed(*self._raft_role)
            self._on_serving()

    def cluster_version_appended(self) -> None:
        if not self.is_serving:
            self._failpoints.pass_by("replica appended floor", lambda: None)

    def has_watchers(self) -> bool:
        return not isinstance(self.role, ShardKvRole) or self.role.watches.has_watchers()

    def imported_bytes(self) -> int:
        return 0 if self._kv is None else self._kv.imports.imported_bytes

    def is_exporting(self) -> bool:
        return self._kv is not None and bool(self._kv.exports.change_lists)


def _raft_of(options: DaemonOptions, store: Store, rng: random.Random) -> Raft:
    """Create the Raft core from the stored state. It takes over the store's entries."""
    assert store.membership is not None
    entries, store.entries = store.entries, []
    return Raft(
        RaftConfig(
            replica=store.identity.number,
            election_timeout_ms_min=options.election_timeout_ms,
            election_timeout_ms_max=2 * options.election_timeout_ms,
            heartbeat_ms=options.heartbeat_ms,
            lease_reads=options.reads == "lease",
            pin_log_bytes_max=PINNED_LOGS * options.snapshot_bytes,
        ),
        random.Random(rng.getrandbits(64)),
        int(asyncio.get_running_loop().time() * 1000),
        hard_state=store.hard_state,
        start_index=store.start_index,
        start_term=store.start_term,
        start_membership=store.membership,
        entries=entries,
        applied_index=store.applied.index,
        timestamp_ms=store.applied.timestamp_ms,
        is_doubtful=store.wal.is_doubtful,
    )
