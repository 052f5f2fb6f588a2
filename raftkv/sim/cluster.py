"""A simulated cluster: controller, group and client processes, and the conditions they must meet at the end of a run.

The daemons and the SDK are production code. This module starts them, joins the groups to the shard map, finds the
leaders, and checks that all replicas hold the same data. The nemesis injects the faults.
"""

from __future__ import annotations

import asyncio
import dataclasses
import random
from collections.abc import Callable, Coroutine
from typing import Any

from raftkv.client.admin.controllers import Controllers
from raftkv.daemons.options import DaemonOptions
from raftkv.daemons.replica.replica import Replica
from raftkv.machines.controller.machine import ShardMapMachine
from raftkv.machines.coordinator import CoordinatorMachine
from raftkv.machines.shard_states import ShardState
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.machines.shardkv.shards import Shard
from raftkv.protocol.cluster_versions import PRESENT
from raftkv.protocol.errors import GroupExists, RaftKVError
from raftkv.protocol.limits import WATCH_HISTORY_BYTES_DEFAULT
from raftkv.protocol.node_records import COORDINATOR, GroupId
from raftkv.sim.auth.credentials import SeededKey
from raftkv.sim.auth.workload import AuthWorkload
from raftkv.sim.disk import DiskProfile
from raftkv.sim.integrity import IntegrityChecker
from raftkv.sim.invariants import GroupInvariants, ShardInvariants
from raftkv.sim.network import Network, NetworkProfile
from raftkv.sim.next_release import NEXT
from raftkv.sim.probes import Probes
from raftkv.sim.process import ClientProcess, DaemonProcess, Process, World
from raftkv.sim.queues.workload import QueueWorkload
from raftkv.sim.recorder import Recorder
from raftkv.sim.scenario import Scenario, draw
from raftkv.sim.scheduler import Scheduler
from raftkv.sim.txn_invariants import Coordinator, CutInvariant, EndInvariant, decisions_differ, locks_left
from raftkv.sim.undo.workload import UndoWorkload
from raftkv.sim.watch.workload import WatchWorkload
from raftkv.sim.workloads.backup_workload import BackupUser
from raftkv.sim.workloads.counter_workload import CounterRecorder
from raftkv.sim.workloads.expiry_workload import ExpiryRecorder
from raftkv.sim.workloads.redis_user import REDIS_PORT
from raftkv.sim.workloads.restore_workload import RestoreUser
from raftkv.sim.workloads.txn_workload import TxnRecorder
from raftkv.sim.workloads.workload import Workload
from raftkv.storage.engine import StorageEngine

PORT = 7000
COORDINATORS_GID = 1
LATE_SHARE = 0.4
"""A late coordinator group starts within this share of the run."""
ALL_KEYS = (b"", b"\xff" * 16)
JOIN_TIMEOUT_S = 5.0
JOIN_AGAIN_S = 0.5
WATCH_S = 1.0
"""How often the admin process asks daemons for their status, once the groups have joined."""


def redis_address(address: str) -> str:
    """Return where the daemon that listens at `address` serves Redis clients."""
    return f"{address.partition(':')[0]}:{REDIS_PORT}"


class Group:
    """One Raft group: the controllers or the coordinators, both with gid 0 here, or a group that serves shards."""

    def __init__(self, name: str, gid: int, addresses: dict[int, str]) -> None:
        self.name = name
        self.gid = gid
        self.addresses = addresses
        self.processes: list[DaemonProcess] = []
        self.formed = False
        """Whether the group has formed: at some time, all its replicas ran and knew its members."""
        self.applied_index = -1
        """The highest one that any replica has reached."""

    @property
    def hosts(self) -> list[str]:
        return [process.host for process in self.processes]

    @property
    def replicas(self) -> list[Replica]:
        """Those of crashed daemons are included."""
        return [replica for process in self.processes if (replica := process.replica) is not None]

    @property
    def present_addresses(self) -> list[str]:
        """The addresses by replica ID. A replica that is being moved has its old one."""
        by_id = {process.options.replica: process.options.address for process in reversed(self.processes)}
        return [by_id[number] for number in sorted(by_id)]

    @property
    def key(self) -> tuple[str, int]:
        """The role and the gid of its daemons, by which clients find the group."""
        options = self.processes[0].options
        return options.role, options.gid

    def leader(self) -> DaemonProcess | None:
        """The running replica that leads in the highest term."""
        best: tuple[int, DaemonProcess] | None = None
        for process in self.processes:
            replica = process.replica if process.running else None
            if replica is not None and replica.is_leader and (best is None or replica.raft.term > best[0]):
                best = replica.raft.term, process
        return best[1] if best is not None else None

    def trouble(self) -> str | None:
        """Say what is wrong with a group after all faults; None if one replica leads and all have applied as much."""
        rafts = []
        for process in self.processes:
            replica = process.replica if process.running else None
            if replica is None:
                return f"{process.host} is down or waits: {process.exit_text or 'not formed'}"
            if replica.raft.membership.plan is not None or not replica.raft.state.is_voter:
                return f"the members of {self.name} are being changed"
            rafts.append((process, replica))
        leaders = [process.host for process, replica in rafts if replica.is_leader]
        if len(leaders) != 1:
            return f"{self.name} has leaders {leaders}"
        terms = {replica.raft.term for _, replica in rafts}
        applied = {replica.applied_index for _, replica in rafts}
        if len(terms) != 1 or len(applied) != 1 or {replica.raft.last_index for _, replica in rafts} != applied:
            return f"{self.name} is at terms {sorted(terms)}, applied {sorted(applied)}"
        return None

    def difference(self) -> str | None:
        """Say how the stored rows of two replicas of the group differ; None if all have the same.

        Call this when all replicas run and have applied the same entries.
        """
        first: dict[bytes, bytes] | None = None
        for process in self.processes:
            assert process.daemon is not None
            rows = dict(process.daemon.store.engine.scan(*ALL_KEYS))
            if first is None:
                first = rows
            elif rows != first:
                keys = sorted(key for key in rows.keys() | first.keys() if rows.get(key) != first.get(key))
                return f"{process.host} and {self.hosts[0]} differ in {len(keys)} rows, first {keys[0]!r}"
        return None


def shards_of(process: DaemonProcess) -> KvMachine:
    """Return the state machine of a running replica, which knows the shards of its group and serves their keys."""
    assert process.daemon is not None
    machine = process.daemon.machine
    assert isinstance(machine, KvMachine)
    return machine


def _coordinator_of(group: Group) -> Coordinator:
    replica = group.replicas[0]
    assert isinstance(replica.machine, CoordinatorMachine)
    return replica.machine, replica.store.engine


class Cluster:
    """The simulated processes of one run, with their network, clocks and disks."""

    def __init__(self, seed: str, scenario: Scenario, probes: Probes) -> None:
        self.scenario = scenario
        self.probes = probes
        scheduler = Scheduler()
        rng = World(scheduler, None, seed, DiskProfile()).rng("plan")  # type: ignore[arg-type]
        net, disk, plan = scenario.network, scenario.disk, scenario.cluster
        profile = NetworkProfile(
            draw(rng, net.latency_ms) / 1000, draw(rng, net.jitter_ms) / 1000, draw(rng, net.loss), net.split
        )
        disk_profile = DiskProfile(draw(rng, disk.sync_ms) / 1000, draw(rng, disk.jitter_ms) / 1000, disk.spike)
        network = Network(scheduler, World(scheduler, None, seed, disk_profile).rng("network"), profile)  # type: ignore[arg-type]
        network.on_event = probes.hit
        self.world = World(scheduler, network, seed, disk_profile, plan.clock_step_ms / 1000, plan.probes_lag)
        self.world.read_s = draw(self.world.rng("reads"), disk.read_ms) / 1000
        self.violations: list[str] = []
        self._group_of: dict[DaemonProcess, Group] = {}
        self._invariants: dict[Group, GroupInvariants] = {}
        self._shards = ShardInvariants()
        self._ends = EndInvariant()
        self._cuts = CutInvariant()
        self.upgrading = False
        self.upgrade_ordered = False
        """Whether an operator has asked for the next release's cluster version. A daemon of the present release may
        then exit, because it is too old."""
        self.coordinator_groups: list[Group] = []
        self._create_daemons(rng)
        self.recorder = Recorder(self.world, probes)
        self.transactions = TxnRecorder(self.recorder, scenario.transactions, self.violate)
        self.expiry = ExpiryRecorder(self.recorder, scenario.expiry)
        self.counters = CounterRecorder(self.recorder, scenario.counters)
        self.workload = Workload(
            self.world,
            scenario.workload,
            plan.next_release,
            self.present_controllers,
            self.gateways,
            self.recorder,
            self.transactions,
            self.expiry,
            self.counters,
            self.failed,
        )
        self.admin = ClientProcess(self.world, "admin", self.failed)
        self._strangers: list[ClientProcess] = []
        self._retired: list[DaemonProcess] = []
        self.joined = False
        self.restorer: RestoreUser | None = None
        self.on_exit: Callable[[DaemonProcess], None] = lambda process: None
        self.events: list[tuple[float, str]] = []
        """Lines for the run's timeline, other than faults."""
        self.outgoing: set[str] = set()
        """The hosts of replicas that an operator has ever tried to remove, alone or with their group."""
        self.auth = None if self.key is None else AuthWorkload(self)
        self.watch = WatchWorkload(self) if scenario.watch.watchers else None
        self.queues = QueueWorkload(self) if scenario.queues.users else None
        self.undo = UndoWorkload(self) if scenario.undo.users else None
        self.integrity = IntegrityChecker(self)

    def _create_daemons(self, rng: random.Random) -> None:
        scenario, plan, probes = self.scenario, self.scenario.cluster, self.probes
        controllers = {number: f"c{number}:{PORT}" for number in range(plan.controllers)}
        self.controllers = tuple(controllers.values())
        self.groups = [Group("the controllers", 0, controllers)]
        for gid in range(1, plan.groups + 1):
            size = 5 if gid == 1 and self.world.rng("size").random() < plan.five_share else plan.replicas
            self.groups.append(
                Group(f"group {gid}", gid, {number: f"g{gid}r{number}:{PORT}" for number in range(size)})
            )
        for gid in range(1, plan.coordinator_groups + 1) if plan.coordinators else ():
            prefix = "t" if gid == 1 else f"t{gid}r"
            addresses = {number: f"{prefix}{number}:{PORT}" for number in range(plan.coordinators)}
            self.coordinator_groups.append(Group(GroupId(COORDINATOR, gid).title, 0, addresses))
        self.groups += self.coordinator_groups
        self.key = SeededKey(self.world.rng("cluster key")) if scenario.auth.probers else None
        self.is_born_closed = self.key is not None and self.world.rng("auth").random() < scenario.auth.born_closed
        """Whether authentication is on from the start."""
        common = DaemonOptions(
            role="controller",
            replica=0,
            listen=controllers[0],
            peers=controllers,
            data_dir="data",
            shards=plan.shards,
            reads=plan.reads,
            snapshot_entries=max(1, int(draw(rng, plan.snapshot_entries))),
            snapshot_bytes=int(draw(rng, plan.snapshot_kib) * 1024),
            wal_segment_bytes=int(draw(rng, plan.wal_segment_kib)) * 1024,
            move_bytes_per_s=int(draw(self.world.rng("move rate"), plan.move_kib_per_s)) * 1024,
            watch_history_bytes=self._draw_history_bytes(),
            cluster_key=self.key,
        )
        for group in self.groups:
            for number, address in group.addresses.items():
                timeout_ms = round(draw(self.world.rng(f"election timeout of {address}"), plan.election_timeout_ms))
                options = dataclasses.replace(
                    common, replica=number, listen=address, peers=group.addresses, election_timeout_ms=timeout_ms
                )
                if group.gid:
                    options = dataclasses.replace(options, role="shardkv", gid=group.gid, controllers=self.controllers)
                    if scenario.workload.redis:
                        options = dataclasses.replace(options, redis_listen=redis_address(address))
                elif group in self.coordinator_groups:
                    gid = COORDINATORS_GID + self.coordinator_groups.index(group)
                    options = dataclasses.replace(options, role=COORDINATOR, gid=gid, controllers=self.controllers)
                elif self.is_born_closed:
                    options = dataclasses.replace(options, auth="on")
                host = address.partition(":")[0]
                process = DaemonProcess(self.world, host, options, self.failed, self._exited)
                process.release = PRESENT._replace(first=PRESENT.first[: plan.level + 1])
                process.after_turn = self._after_turn
                process.media.on_event = probes.hit
                group.processes.append(process)
                self._group_of[process] = group
            by_number = dict(enumerate(group.processes))
            self._invariants[group] = GroupInvariants(group.name, by_number, probes)
        self.daemons = [process for group in self.groups for process in group.processes]
        if plan.next_floor:
            for process in self.daemons:
                process.next_release = NEXT._replace(lowest=PRESENT.highest)
            self.daemons[0].release = PRESENT._replace(first=PRESENT.first[:-1])  # until the groups have joined
        if plan.next_release:
            rng = self.world.rng("releases")
            for process in self.daemons:
                process.beside_next = True
                process.is_next = process is not self.daemons[0] and rng.random() < plan.next_release

    def _draw_history_bytes(self) -> int:
        if not self.scenario.watch.watchers:
            return WATCH_HISTORY_BYTES_DEFAULT
        return round(draw(self.world.rng("history"), self.scenario.watch.history_bytes))

    @property
    def all_hosts(self) -> list[str]:
        return [process.host for process in self.daemons] + [process.host for process in self.workload.processes]

    @property
    def coordinators(self) -> Group | None:
        """The first coordinator group."""
        return next(iter(self.coordinator_groups), None)

    @property
    def serving_groups(self) -> list[Group]:
        """The groups that may serve shards: all but the controllers and the coordinators."""
        return [group for group in self.groups if group.gid]

    @property
    def elections(self) -> int:
        return sum(invariants.elections for invariants in self._invariants.values())

    def present_controllers(self) -> list[str]:
        """Return the addresses that somebody gets who asks by now where the controllers are."""
        return [process.options.address for process in self.groups[0].processes]

    def operator(self, timeout_s: float, rng: random.Random) -> Controllers:
        """Return a new client of the controllers. It has the cluster key, if there is one."""
        return Controllers(self.present_controllers(), timeout_s=timeout_s, rng=rng, cluster_key=self.key)

    @property
    def spaces_snapshots(self) -> bool:
        return self.world.scheduler.now < self._cuts.spaced_until_s

    def note_fault(self) -> None:
        self._cuts.has_seen_fault = True

    def can_find(self, group: Group) -> bool:
        """Whether the controllers know the group's addresses. A coordinator group may have to wait for that."""
        return self.joined and (group not in self.coordinator_groups or group.key[1] in self._cuts.registered)

    def gateways(self) -> list[str]:
        """Return the hosts whose daemons may serve Redis clients."""
        return [process.host for process in self.shardkvs()]

    def shardkvs(self) -> list[DaemonProcess]:
        """Return the daemons of all groups that may serve shards."""
        return [process for group in self.serving_groups for process in group.processes]

    def group_of(self, process: DaemonProcess) -> Group:
        return self._group_of[process]

    def invariants_of(self, process: DaemonProcess) -> GroupInvariants:
        return self._invariants[self._group_of[process]]

    def start(self) -> None:
        """Start all daemons and clients, each at a moment of its own, and have the groups join the shard map."""
        rng = self.world.rng("start")
        latest_s = LATE_SHARE * self.scenario.virtual_seconds
        late_s = {group: rng.choice((0.0, rng.random() * latest_s)) for group in self.coordinator_groups[1:]}
        for process in self.daemons:
            delay_s = late_s.get(self._group_of[process], 0.0) + rng.random() * 0.2
            self.world.scheduler.after(delay_s, self._start_first, process)
        self.admin.launch(self._join)
        if self.scenario.integrity.scrub_interval_s[1]:
            self.integrity.start()
        if self.scenario.backups.every_s[1]:
            self._start_backups()

        def start_clients() -> None:
            self.workload.is_held_back = False
            for number in range(len(self.workload.processes)):
                self.world.scheduler.after(0.3 + rng.random() * 0.3, self.workload.start, number)

        if pairs := self.scenario.backups.restored_pairs:
            restorer = RestoreUser(self.controllers, pairs, self.world.rng("restore"), self.probes, self.violate)
            self.restorer, self.workload.is_held_back = restorer, True
            self.stranger(lambda: restorer.main(start_clients))
        elif self.auth is not None:
            self.workload.is_held_back = True
            self._strangers += self.auth.processes
            self.auth.start(start_clients)
        else:
            start_clients()

    def _start_backups(self) -> None:
        host = self.add_client("backup")
        user = BackupUser(
            host,
            self.integrity.connect,
            self.scenario.backups,
            self.transactions,
            self.workload,
            self.world.rng("backups"),
            on_backup=None if self.queues is None else self.queues.backed_up,
        )
        host.launch(user.main)

    def _start_first(self, process: DaemonProcess) -> None:
        """Start a daemon for the first time, unless the nemesis has done it before."""
        if process.incarnation == 0:
            process.start()

    async def _join(self) -> None:
        """Add all groups to the shard map, trying until that works. Then keep asking for status, as monitoring does."""
        groups = {group.gid: list(group.addresses.values()) for group in self.groups if group.gid}
        controllers = self.operator(JOIN_TIMEOUT_S, self.world.rng("admin"))
        while not self.joined:
            try:
                await controllers.join(groups)
                self.joined = True
            except GroupExists:  # an earlier attempt, of which we heard nothing
                self.joined = True
            except RaftKVError:
                await asyncio.sleep(JOIN_AGAIN_S)
        if self.scenario.cluster.next_floor:
            self.daemons[0].kill()
            self.daemons[0].release = PRESENT
            self.world.scheduler.after(0, self.daemons[0].start)
        rng = self.world.rng("watcher")
        while True:  # from now on it asks for status: it may get no answer, and harms nobody
            address = rng.choice(self.daemons).options.address
            try:
                await controllers.status_of(address)
                await controllers.query(rng.choice((None, 0, 1, 99)))
            except RaftKVError:
                self.probes.hit("watcher got no answer")
            await asyncio.sleep(WATCH_S)

    def add_machine(self, process: DaemonProcess) -> DaemonProcess:
        """Return the daemon of another machine, which is to take the place of `process` in its group."""
        group = self._group_of[process]
        replica_id = process.options.replica
        host = f"{process.host.partition('n')[0]}n{len(self._retired) + len(self.daemons)}"
        address = f"{host}:{PORT}"
        options = dataclasses.replace(
            process.options, listen=address, peers={**process.options.peers, replica_id: address}
        )
        if options.redis_listen is not None:
            options = dataclasses.replace(options, redis_listen=redis_address(address))
        successor = DaemonProcess(self.world, host, options, self.failed, self._exited)
        successor.release = self.daemons[0].release
        successor.after_turn = self._after_turn
        successor.media.on_event = self.probes.hit
        successor.beside_next, successor.is_next = process.beside_next, process.is_next
        group.processes.append(successor)
        self.daemons.append(successor)
        if process.host in self.outgoing:  # its group may have left
            self.outgoing.add(host)
        self._group_of[successor] = group
        return successor

    def add_twin(self, process: DaemonProcess) -> DaemonProcess:
        """Return another machine with a copy of the disk of `process`, whose daemon says that it is that replica."""
        replica_id = process.options.replica
        address = f"{process.host}copy{len(self._retired)}:{PORT}"
        options = dataclasses.replace(
            process.options, listen=address, peers={**process.options.peers, replica_id: address}
        )
        twin = DaemonProcess(self.world, address.partition(":")[0], options, self.failed, self._exited)
        twin.release = self.daemons[0].release
        twin.media.replace(process.media.copy())
        twin.excuses = 1
        self._retired.append(twin)
        return twin

    def retire(self, process: DaemonProcess) -> None:
        """Switch a machine off for good, because another one has taken its place."""
        process.kill()
        self.group_of(process).processes.remove(process)
        self.daemons.remove(process)
        self._retired.append(process)

    def lose(self, group: Group) -> None:
        """Switch all machines of a group off for good."""
        for process in list(group.processes):
            self.retire(process)
        self.groups.remove(group)
        self._shards.forget(group.gid)

    def add_client(self, host: str) -> ClientProcess:
        """Return a further client process, which isn't launched yet."""
        self._strangers.append(ClientProcess(self.world, host, self.failed))
        return self._strangers[-1]

    def stranger(self, main: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Run `main()` in a new process, for work that no daemon or usual client does, such as changing the map."""
        self.add_client(f"stranger{len(self._strangers)}").launch(main)

    # ---- what must not be

    def _after_turn(self, process: DaemonProcess) -> None:
        daemon = process.daemon
        if daemon is None or (replica := daemon.replica) is None:
            return
        group = self._group_of[process]
        self._invariants[group].check(process)
        if replica.store.cluster_version.number < replica.store.release.lowest and daemon.role and daemon.role.leader:
            self.violate(
                f"RoleWaitsForFloor: {process.host} leads at cluster version {replica.store.cluster_version.number}"
            )
        if (applied := replica.applied_index) > group.applied_index:
            group.applied_index = applied
            if group.gid:
                self._shards.check(process)
            if self.coordinator_groups:
                self._ends.check(process)
        if self.coordinator_groups and not group.gid:
            self._cuts.check(process)
        if self.auth is not None:
            self.auth.tables.check(process)
        if self.watch is not None and group.gid:
            self.watch.probe(process)
        if self.undo is not None:
            self.undo.oracle.after_turn(process)
        if not group.formed:
            group.formed = len(group.replicas) == len(group.processes)

    def failed(self, process: Process, message: str, error: BaseException) -> None:
        """Note an exception that nobody caught as a violation, with the place where it was raised."""
        replica_id = ""
        traceback = error.__traceback__
        while traceback is not None:
            code = traceback.tb_frame.f_code
            replica_id = f" in {code.co_filename.rpartition('raftkv/')[2]}:{traceback.tb_lineno}"
            traceback = traceback.tb_next
        self.violate(f"UnexpectedException: {process.host}: {message}: {error!r}{replica_id}")

    def violate(self, text: str) -> None:
        self.violations.append(text)
        self.world.scheduler.stop()

    def _exited(self, process: DaemonProcess, text: str) -> None:
        """Note the end of a daemon that ended itself. It is a violation if no fault explains it."""
        now = self.world.scheduler.now
        self.events.append((now, f"{process.host}: {text}"))
        if self.upgrade_ordered and not process.is_next and f" release {NEXT.name} or a later one" in text:
            self.probes.hit("exit: older than the level")
            process.is_next = True
            self.on_exit(process)
            return
        if "must be replaced" in text or "another data directory" in text:
            self.probes.hit("exit: must be replaced")
        elif process.excuses or now < process.excused_until:
            self.probes.hit("exit: full or failing disk" if "can't be written" in text else "exit: damaged data")
        if not (process.excuses or now < process.excused_until) or "bug in raftkv" in text:
            self.violate(f"UnexpectedExit: {process.host}: {text}")
        self.on_exit(process)

    def trouble(self) -> str | None:
        """Say what is still wrong with the cluster after all faults have ended; None if nothing is."""
        for group in self.groups:
            problem = group.trouble()
            if problem is not None:
                return problem
        if self.restorer is not None and not self.restorer.is_done:
            return "the restore is not complete"
        if self.auth is not None and (problem := self.auth.trouble()) is not None:
            return problem
        if not self.joined:
            return "the groups could not join"
        problem = self.integrity.trouble() or self._unsettled()
        for workload in (self.queues, self.watch):  # the watchers must see the last writes to queues
            if problem is None and workload is not None:
                problem = workload.trouble()
        return problem

    def _unsettled(self) -> str | None:
        """Name a group that doesn't serve exactly the shards that it owns, or else a transaction that isn't over.

        Return None if all is settled.
        """
        controllers = self.groups[0].processes[0].daemon
        assert controllers is not None
        machine = controllers.machine
        assert isinstance(machine, ShardMapMachine)
        if len(machine.coordinators) < len(self.coordinator_groups):
            return f"only the coordinator groups {list(machine.coordinators)} have registered"
        for group in self.serving_groups:
            shards = shards_of(group.processes[0])
            if shards.config_num != machine.config_num:
                return f"{group.name} is at configuration {shards.config_num} of {machine.config_num}"
            owned = machine.config(-1).shards_of(group.gid)
            states, releases = shards.shards.states(), shards.imports.pending_releases()
            if states != [(shard, ShardState.SERVING) for shard in owned] or releases:
                return f"{group.name} owns {owned}, has {states}, owes {releases}"
        return self.locks_left()

    def served_shards(self) -> list[tuple[StorageEngine, Shard]]:
        """Return each shard with the engine of one replica. Call this only while the cluster is settled."""
        return [
            (group.replicas[0].store.engine, shard)
            for group in self.serving_groups
            for shard in shards_of(group.processes[0]).shards.serving.values()
        ]

    def locks_left(self) -> str | None:
        """Name a transaction that still holds locks, or hasn't ended; None if there is none."""
        machines = [shards_of(group.processes[0]) for group in self.serving_groups]
        return locks_left(machines, map(_coordinator_of, self.coordinator_groups))

    def decisions_differ(self) -> str | None:
        """Name a transaction that is committed for one of client, coordinators and shards, and aborted for another.

        Return None if there is none.
        """
        rows = []
        for group in self.serving_groups:
            process = group.processes[0]
            assert process.daemon is not None
            rows.append((shards_of(process), process.daemon.store.engine))
        return decisions_differ(rows, map(_coordinator_of, self.coordinator_groups), self.transactions.told)

    def left_behind(self) -> str | None:
        """Name a row that a group still stores of a shard that it no longer has; None if there is none.

        Call this when no shard is on the move any more.
        """
        for group in self.serving_groups:
            process = group.processes[0]
            assert process.daemon is not None
            prefixes = tuple(shards_of(process).shards.prefixes())
            for key, _ in process.daemon.store.engine.scan(b"m", b"t"):
                if not key.startswith(prefixes):
                    return f"{process.host} still has {key!r}"
        return None

    def dispose(self) -> None:
        for process in [*self.daemons, *self._retired, *self.workload.processes, self.admin, *self._strangers]:
            process.dispose()
        self.world.scheduler.clear()
