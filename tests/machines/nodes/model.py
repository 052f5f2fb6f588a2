"""A model of a cluster of nodes: the real state machine, observer and planner, with ideal nodes and groups."""

from __future__ import annotations

import random
from collections import Counter
from dataclasses import dataclass, replace

import msgpack

from raftkv.machines.nodes import operations
from raftkv.machines.nodes.facts import ClusterFacts
from raftkv.machines.nodes.observer import Observer
from raftkv.machines.nodes.planner import plan
from raftkv.protocol.node_records import COORDINATOR, SHARDKV, AssignmentState, GroupId, GroupState, Node, PermitChange
from raftkv.protocol.replies.nodes import (
    ChildReport,
    Creation,
    Departure,
    Fault,
    LeaderView,
    Repair,
    ReplicaStatus,
    Report,
)
from raftkv.protocol.requests.cluster import RemoveReplica
from raftkv.raft.membership import Membership, Seat
from tests.machines.support import Controllers
from tests.wire import PERMIT, PLACE, REGISTER

CLUSTER_VERSION = 4
DELAY_S = 40


@dataclass
class Machine:
    node: Node
    is_seed: bool = False
    is_up: bool = True
    reaches_controllers: bool = True
    free_bytes: int = 1 << 40
    boot: bytes = b"boot"
    replicas_max: int = 0
    replaces_previous: bool = False


def store_of(assignment):
    return assignment.id.to_bytes(16, "big")


class Model:
    """`zones` has one letter for each of the first nodes. Time advances by a second per `step`."""

    def __init__(self, nodes=3, groups=1, replicas=3, zones="", seed=0):
        self.rng = random.Random(seed)
        self.controllers = Controllers(64)
        self.controllers.machine.set_cluster_version(CLUSTER_VERSION)
        self.machines: list[Machine] = []
        self.memberships: dict[GroupId, Membership] = {}
        self.leaders: dict[GroupId, int] = {}
        self.faults: dict[int, Fault] = {}
        self.starting: set[int] = set()
        self.restarts: Counter[int] = Counter()
        self.numbers: dict[int, int] = {}
        """The member IDs that nodes find in retired directories."""
        self.size_bytes = 0
        self.cluster_version = CLUSTER_VERSION
        self.admits = True
        """Whether groups execute membership requests."""
        self.now_s = 0.0
        self.observer = Observer(self.now_s)
        self.reasons: list[str] = []
        self.waits: tuple[str, ...] = ()
        for number in range(nodes):
            self.add("".join(zones[number : number + 1])).is_seed = number < replicas
        self.commit(operations.create(Creation(tuple(each.node for each in self.machines), replicas, groups, 64)))
        self.commit(operations.set_repair(self.facts(), Repair(True, 1000 * DELAY_S)))

    @property
    def table(self):
        return self.controllers.machine.nodes.table

    def add(self, zone="", address=None):
        number = len(self.machines)
        self.machines.append(Machine(Node(number.to_bytes(8, "big"), address or f"n{number}:7000", zone)))
        return self.machines[-1]

    def facts(self):
        machine = self.controllers.machine
        cluster = ClusterFacts(
            machine.config_num, 64, self.cluster_version, coordinators=frozenset(machine.coordinators)
        )
        return self.observer.observe(self.table, cluster, self.now_s)

    def commit(self, change):
        command = [PLACE, self.table.revision, self.controllers.machine.config_num, msgpack.packb(change)]
        if isinstance(change, PermitChange):
            command = [PERMIT, self.table.revision, msgpack.packb(change)]
        assert self.controllers.run_one(command)[0] == 0, change
        self.reasons.append(change.reason)

    def scale(self, groups):
        self.commit(operations.scale(self.facts(), groups))

    def raise_replicas(self, replicas):
        self.commit(operations.raise_replicas(self.facts(), replicas))

    def decommission(self, machine, cancel=False):
        self.commit(operations.decommission(self.facts(), Departure(machine.node.id.hex(), cancel)))

    def run(self, seconds):
        """Return the reasons of the decisions and transfers in that time."""
        before = len(self.reasons)
        for _ in range(seconds):
            self._step()
        return self.reasons[before:]

    def settle(self):
        for _ in range(100):
            if not self.run(35):
                return self
        raise AssertionError(f"no end of decisions: {self.reasons[-5:]}")

    def rows(self, machine=None):
        return [row for row in self.table.assignments.values() if machine is None or row.node == machine.node.id]

    def spreads(self):
        """Return the spread over the live nodes of: shardkv replicas, all replicas, shardkv leaders, all leaders."""
        voters = [row for row in self.rows() if row.state is AssignmentState.ACTIVE]
        leaders = [row for row in voters if self.leaders[row.group] == row.number]
        present = [each.node.id for each in self.machines if each.is_up and each.node.id in self.table.nodes]
        found = []
        for rows in (voters, leaders):
            for counted in ([row for row in rows if row.group.role == SHARDKV], rows):
                counts = Counter(row.node for row in counted)
                found.append(max(counts[node] for node in present) - min(counts[node] for node in present))
        return found

    # ---- one second

    def _step(self):
        self.now_s += 1
        self._form_groups()
        running = {store_of(row): row for row in self.rows() if self._runs(row)}
        views = {group: self._view(group, running) for group in self.memberships}
        for machine in self.machines:
            if machine.is_up and machine.reaches_controllers:
                self.observer.heard(self._report(machine, views), self.now_s)
        planned = plan(self.facts())
        self.waits = planned.waits
        if planned.change is not None:
            self.commit(planned.change)
            return
        for request in planned.requests if self.admits else ():
            self._admit(request.group, request.body)
        for group, _, replica in planned.handovers:
            (self.leaders[group],) = self.memberships[group].at(replica)
        if planned.transfers is not None:
            self.observer.transferred(self.now_s)
            self.reasons += [planned.transfers.reason] if planned.transfers.transfers else []
            for group, _, replica in planned.transfers.transfers:
                (self.leaders[group],) = self.memberships[group].at(replica)

    def _runs(self, row):
        return (
            row.is_live
            and row.id not in {*self.faults, *self.starting}
            and self.machines[int.from_bytes(row.node, "big")].is_up
        )

    def _form_groups(self):
        for group, state in self.table.groups.values():
            rows = self.table.of_group(group)
            if group in self.memberships or state is GroupState.ENDED or not all(map(self._runs, rows)):
                continue
            stores = tuple((row.number, store_of(row)) for row in rows)
            seats = tuple(Seat(row.number, row.replica, row.address) for row in rows)
            self.memberships[group] = Membership(tuple(row.number for row in rows), (), stores, seats)
            if group.role == COORDINATOR:
                addresses = [row.address for row in rows]
                self.controllers.run_one(self.controllers.client.command(REGISTER, group.gid, addresses, shard=-1))

    def _view(self, group, running):
        membership = self.memberships[group]
        heard = [number for number, store in membership.stores if store in running]
        if len(heard) < membership.quorum:
            return None, None
        if self.leaders.get(group) not in heard:
            self.leaders[group] = self.rng.choice(heard)
        unheard = tuple(number for number in membership.members if number not in heard)
        view = LeaderView(membership.encode(), 1, unheard, "", self.controllers.machine.config_num)
        return membership.store_of(self.leaders[group]), view

    def _report(self, machine, views):
        children = []
        for row in self.rows(machine):
            leader, view = views.get(row.group, (None, None))
            status = ReplicaStatus(1, CLUSTER_VERSION, None, False, view if leader == store_of(row) else None)
            status = status._replace(follows=-1 if view is None else self.leaders[row.group])
            child = ChildReport(row.id, row.revision, store_of(row), status if self._runs(row) else None)
            child = child._replace(fault=self.faults.get(row.id, Fault.NONE), is_starting=row.id in self.starting)
            child = child._replace(number=self.numbers.get(row.id, -1))
            child = child._replace(restarts=self.restarts[row.id], last_failure="it was killed")
            if row.state is not AssignmentState.DELETING:
                children.append(child._replace(is_stopped=not row.is_live, size_bytes=self.size_bytes))
        revision = self.table.revision
        report = Report(
            machine.node, machine.boot, revision, "0.5.0", CLUSTER_VERSION, machine.is_seed, machine.free_bytes, ()
        )
        return report._replace(
            children=tuple(children), replicas_max=machine.replicas_max, replaces_previous=machine.replaces_previous
        )

    def _admit(self, group, body):
        old = self.memberships[group]
        assert type(body) is not RemoveReplica
        number, leaves = old.given + 1, old.at(body.replica_id)
        self.memberships[group] = replace(
            old,
            voters=(*(voter for voter in old.voters if voter not in leaves), number),
            stores=(*(pair for pair in old.stores if pair[0] not in leaves), (number, body.store)),
            seats=(
                *(seat for seat in old.seats if seat.replica not in leaves),
                Seat(number, body.replica_id, body.address),
            ),
            given=number,
        )
