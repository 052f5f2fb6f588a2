"""The machines of one run, with the clients and the final checks of an ordinary simulated cluster."""

from __future__ import annotations

import random
from dataclasses import replace

from raftkv.daemons.options import HEARTBEAT_MS_MAX, HEARTBEATS_PER_TIMEOUT_MIN, DaemonOptions
from raftkv.daemons.process.fatal import fault_of
from raftkv.node.options import NodeOptions
from raftkv.protocol.node_records import CONTROLLER, COORDINATOR, SHARDKV, GroupState
from raftkv.protocol.replies.nodes import Duties, Fault
from raftkv.sim.auth.credentials import SeededKey
from raftkv.sim.cluster import PORT, Cluster, Group, redis_address
from raftkv.sim.nodes import convergence
from raftkv.sim.nodes.census import Census
from raftkv.sim.nodes.invariants import PlacementInvariants
from raftkv.sim.nodes.machine import DATA_DIR, ChildProcess, Machine
from raftkv.sim.nodes.operator import Operator
from raftkv.sim.probes import Probes
from raftkv.sim.process import DaemonProcess, Process
from raftkv.sim.scenario import Scenario, draw
from raftkv.storage.errors import DirectoryInUse

ZONES = "abc"
FOREIGN_FILE = "notes"
"""An operator's file in each node's directory."""
_EXCUSES = ("No space left", "Read-only file system")


class NodeCluster(Cluster):
    """`controllers` are the addresses in the first nodes' `--join`. `groups` is valid only while nothing is wrong."""

    def __init__(self, seed: str, scenario: Scenario, probes: Probes) -> None:
        super().__init__(seed, scenario, probes)
        self.world.network.shows_ip_addresses = True
        self.machines: list[Machine] = []
        """Those that exist, whether they are on or off."""
        self.launched: list[Process] = []
        self.census = Census(self)
        self.invariants = PlacementInvariants(self)
        self.human = Operator(self)
        self.delays_members = False
        """Fault: the reconciler's MEMBERS requests are held up in the network."""
        self.bad_duties: dict[bytes, Duties] = {}
        """Fault: what the controllers' replies to these nodes contain."""
        self._machines_added = 0
        self._watched: set[ChildProcess] = set()
        rng, plan = self.world.rng("machines"), scenario.nodes
        if rng.random() < plan.keyed:
            self.key = SeededKey(self.world.rng("cluster key"))
        is_zoned = rng.random() < plan.zoned
        for number in range(rng.randint(int(plan.machines[0]), int(plan.machines[1]))):
            self.add_machine(ZONES[number % len(ZONES)] if is_zoned else "")

    def _create_daemons(self, rng: random.Random) -> None:
        """The nodes create them. This only draws the options that they inherit."""
        plan = self.scenario.cluster
        self.controllers = tuple(f"n{number}:{PORT}" for number in range(plan.replicas))
        self.groups, self.daemons, self.key = [], [], None
        timeout_ms = round(draw(rng, plan.election_timeout_ms))
        self._shared = DaemonOptions(
            role=CONTROLLER,
            replica=0,
            listen=self.controllers[0],
            peers={0: self.controllers[0]},
            data_dir=DATA_DIR,
            snapshot_entries=max(1, int(draw(rng, plan.snapshot_entries))),
            snapshot_bytes=int(draw(rng, plan.snapshot_kib) * 1024),
            wal_segment_bytes=int(draw(rng, plan.wal_segment_kib)) * 1024,
            watch_history_bytes=self._draw_history_bytes(),
            move_bytes_per_s=int(draw(rng, plan.move_kib_per_s) * 1024),
            election_timeout_ms=timeout_ms,
            heartbeat_interval_ms=min(HEARTBEAT_MS_MAX, timeout_ms // HEARTBEATS_PER_TIMEOUT_MIN),
        )

    def add_machine(self, zone: str, address: str | None = None) -> Machine:  # type: ignore[override]
        """Return a new machine, which is off. Once the cluster exists, its `--join` also lists the current machines."""
        name = f"n{self._machines_added}"
        zone = zone.upper() if self._machines_added % 2 else zone.lower()  # both spellings name one zone
        self._machines_added += 1
        address = address or f"{name}:{PORT}"
        join = tuple(dict.fromkeys((*self.controllers, *(self.present_controllers() if self.joined else ()))))
        shared = replace(self._shared, listen=address, peers={0: address}, zone=zone or None, cluster_key=self.key)
        if self.scenario.workload.redis:
            shared = replace(shared, redis_listen=redis_address(address))
        self.machines.append(
            Machine(self, f"machine {name}", NodeOptions(shared, join, self.scenario.nodes.replicas_max))
        )
        return self.machines[-1]

    @property
    def children(self) -> list[ChildProcess]:
        return [child for machine in self.machines for child in machine.children]

    def present_controllers(self) -> list[str]:
        return [machine.address for machine in self.machines]

    def shardkvs(self) -> list[DaemonProcess]:
        return [child for child in self.children if child.group.role == SHARDKV]

    def gateways(self) -> list[str]:
        return [machine.host for machine in self.machines]

    def say(self, text: str) -> None:
        self.events.append((self.world.scheduler.now, text))

    def start(self) -> None:
        rng = self.world.rng("start")
        for machine in self.machines:
            self.world.scheduler.after(rng.random() * 0.2, machine.boot)
        self.workload.is_held_back = True
        self.admin.launch(self._join)

    async def _join(self) -> None:
        await self.human.create_cluster()
        self.joined, self.workload.is_held_back = True, False
        for machine in self.machines:
            if machine.node is not None:
                machine.volume.create_file(FOREIGN_FILE)
        if self.scenario.backups.every_s[1]:
            self._start_backups()
        for number in range(len(self.workload.processes)):
            self.workload.start(number)

    # ---- what the processes report

    def after_turn(self, child: ChildProcess) -> None:
        daemon = child.daemon
        if daemon is None or (daemon.replica is None and not daemon.serving):
            return
        if child not in self._watched:
            self._watched.add(child)
            self.invariants.check_start(child)
        if child.machine.refuses_while_ready:
            self.violate(f"ReadyNodeListens: {child.machine} is ready, but refuses Redis clients")
        if child.reconciler is not None:
            self.invariants.watch(child.reconciler)
        if daemon.replica is not None and self.census.note_turn(child):
            if child.group.role == SHARDKV:
                self._shards.check(child)
            self._ends.check(child)
        if daemon.replica is not None and self.undo is not None:
            self.undo.oracle.after_turn(child)

    def exited(self, child: ChildProcess, text: str) -> None:
        """It is a violation if no fault explains why a daemon has ended itself."""
        self.say(f"{child.host}: {text}")
        fault, store = fault_of(text), child.volume.stores.get(child.directory)
        self.probes.hit(f"nodes: child exited as {fault.name.lower()}")
        is_explained = fault is Fault.REJECTED or store in self.census.lost or any(each in text for each in _EXCUSES)
        is_explained |= "Address already in use" in text and child.machine.ailments > 0
        if "bug in raftkv" in text or not is_explained:
            self.violate(f"UnexpectedExit: {child.host}: {text}")

    def node_refused(self, machine: Machine, error: Exception) -> None:
        self.say(f"the node of {machine} doesn't start: {error}")
        self.probes.hit("nodes: start refused")
        if isinstance(error, DirectoryInUse):
            self.violate(f"UnexpectedExit: {machine}: {error}")

    # ---- the end

    @property
    def elections(self) -> int:
        return sum(group.raft.elections for group in self.census.groups.values())

    def trouble(self) -> str | None:
        if not self.joined or self.human.is_busy:
            return f"CommandsEnd: the operator's {'command' if self.joined else 'init'} has not ended"
        if (problem := next(convergence.problems(self), None)) is not None:
            return problem
        self.daemons, self.groups, self.coordinator_groups = list(self.children), [], []
        for group_id, state in self.census.table.groups.values():
            if state is GroupState.ACTIVE:
                group = Group(str(group_id), group_id.gid if group_id.role == SHARDKV else 0, {})
                group.processes = [child for child in self.children if child.group == group_id]
                self.groups.append(group)
                if group_id.role == COORDINATOR:
                    self.coordinator_groups.append(group)
        return super().trouble()

    def dispose(self) -> None:
        for process in self.launched:
            process.dispose()
        super().dispose()
