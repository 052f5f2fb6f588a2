"""What is true of a cluster of nodes: the committed memberships and node table, and who was heard when.

The invariants compare the reconciler's actions with this. It must never use the observer's or the planner's results.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

from raftkv.machines.controller.machine import ShardMapMachine
from raftkv.machines.nodes.facts import SILENT_S
from raftkv.machines.nodes.table import Table
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.node.node import NodeDaemon
from raftkv.protocol.node_records import COORDINATOR, SHARDKV, AssignmentState, GroupId
from raftkv.protocol.replies.nodes import Fault, ReplicaStatus, Report
from raftkv.raft.invariants import violated
from raftkv.raft.membership import Membership
from raftkv.sim.invariants import HELD, GroupInvariants

if TYPE_CHECKING:
    from raftkv.sim.nodes.cluster import NodeCluster
    from raftkv.sim.nodes.machine import ChildProcess, Volume

EPISODE_GAP_S = 16.0
"""A member that no leader has missed for this long has recovered. This exceeds an election and a report's lifetime."""


class Contact(NamedTuple):
    """A node's latest report to any controller, when that arrived, and when its process first reported."""

    report: Report
    heard_s: float
    booted_s: float


class Episode(NamedTuple):
    first_s: float
    last_s: float


@dataclass
class GroupCensus:
    """`membership` is the latest committed one. `held` and `config_num` are those of the replica that applied most."""

    id: GroupId
    raft: GroupInvariants
    membership: Membership = field(default_factory=lambda: Membership(()))
    commit_index: int = -1
    applied_index: int = -1
    cluster_version: int = 0
    config_num: int = 0
    held: tuple[int, ...] = ()
    last_joined_num: int = 0
    """The last configuration that has the group."""
    stores: dict[int, bytes] = field(default_factory=dict)
    """The store of each member ID that has ever run."""
    voted_s: dict[bytes, float] = field(default_factory=dict)
    """Until when each store was a voter; infinity if it still is."""
    unheard: dict[int, Episode] = field(default_factory=dict)

    @property
    def voters(self) -> list[bytes]:
        return [self.membership.store_of(number) or b"" for number in self.membership.voters]


class Census:
    def __init__(self, cluster: NodeCluster) -> None:
        self._cluster = cluster
        self._scheduler = cluster.world.scheduler
        self.groups: dict[GroupId, GroupCensus] = {}
        self.table = Table()
        self.joined: tuple[int, ...] = ()
        self.coordinators: tuple[int, ...] = ()
        self.contacts: dict[bytes, Contact] = {}
        self._made_s: dict[Report, float] = {}
        self.listed_s: dict[bytes, float] = {}
        self.ran_s: dict[bytes, float] = {}
        self.lost: set[bytes] = set()
        """The stores that a fault has damaged or taken away."""
        self.damaged: set[bytes] = set()
        self.suspected: set[bytes] = set()
        """The lost stores whose files are in fact intact, so that a later scrub may clear them."""
        self.condemned: set[bytes] = set()
        """The stores that their nodes have reported as damaged."""
        self.abandoned: set[str] = set()
        """The directories whose assignments were dropped without a deletion, because their node or group was gone."""
        self.hung: set[int] = set()
        """The assignments whose daemons a fault has made hang."""
        self.ailing_s: dict[int, float] = {}
        """When each assignment's daemon was first restarted, or first reported as unreachable."""
        self.decided_s = 0.0
        """When the reconciler last changed the table or transferred a leadership."""

    def group(self, group: GroupId) -> GroupCensus:
        if group not in self.groups:
            self.groups[group] = GroupCensus(group, GroupInvariants(str(group), {}, self._cluster.probes))
        return self.groups[group]

    def silent_s(self, node: bytes) -> float:
        now_s = self._scheduler.now
        return now_s - (self.contacts[node].heard_s if node in self.contacts else self.listed_s.get(node, now_s))

    def oldest_news_s(self) -> float:
        """Return when the oldest report was made that the reconciler may rely on. The network may have delayed it."""
        recent = (contact.report for node, contact in self.contacts.items() if self.silent_s(node) <= SILENT_S)
        return min((self._made_s[report] for report in recent), default=self._scheduler.now)

    def is_needed(self, group: GroupCensus) -> bool:
        """Whether the group has, or may still get, data that no other group has."""
        if group.id.role == SHARDKV:
            return bool(group.held) or 0 < group.last_joined_num >= group.config_num
        return group.id.role != COORDINATOR or group.id.gid in self.coordinators

    def may_lose(self, stores: list[bytes]) -> bool:
        """Whether every group is sure to keep a quorum if these stores are lost permanently."""
        moving = {row.group for row in self.table.assignments.values() if row.state is AssignmentState.JOINING}
        for group in self.groups.values():
            members = {store for _, store in group.membership.stores} | set(group.voters)
            if members.isdisjoint(stores) or (group.id not in self.table.groups and not self.is_needed(group)):
                continue
            if len(group.voters) < 3 or not members.isdisjoint(self.lost):
                return False
            if (group.id in moving or group.membership.plan) and not set(group.voters).isdisjoint(stores):
                return False
        return True

    @staticmethod
    def stores_on(volume: Volume) -> list[bytes]:
        return [identity.store_id for name in volume.data.entries if (identity := volume.identity(name)) is not None]

    # ---- observations

    def watch(self, node: NodeDaemon) -> None:
        make_report = node._report

        def dated_report() -> Report:
            report = make_report()
            self._made_s[report] = self._scheduler.now
            return report

        vars(node).update(_report=dated_report)

    def note_report(self, report: Report) -> None:
        now_s, before = self._scheduler.now, self.contacts.get(report.node.id)
        self.condemned.update(child.store for child in report.children if child.fault is Fault.DAMAGED)
        self.condemned.update(child.store for child in report.children if child.status and child.status.is_damaged)
        is_same = before is not None and before.report.boot == report.boot
        for child in report.children:
            row = self.table.assignments.get(child.id)
            if row is not None and child.status is not None and now_s - self._made_s.get(report, now_s) > SILENT_S:
                self._note_unheard(row.group, child.status)  # the controllers can't tell that a partition delayed it
            if child.restarts or (before is not None and not is_same):
                self.ailing_s.setdefault(child.id, now_s)
            if "it hung" in child.last_failure and child.id not in self.hung:
                self._cluster.violate(f"SlowDaemonIsNotKilled: assignment {child.id} on {report.node}")
        self.contacts[report.node.id] = Contact(report, now_s, before.booted_s if before and is_same else now_s)

    def note_status(self, child: ChildProcess, status: ReplicaStatus) -> None:
        now_s = self._scheduler.now
        for number, _ in () if status.leader is None else status.leader.unreachable:
            for row in self.table.of_group(child.group):
                if row.number == number or not row.is_initial:
                    self.ailing_s.setdefault(row.id, now_s)
        self._note_unheard(child.group, status)

    def _note_unheard(self, group: GroupId, status: ReplicaStatus) -> None:
        now_s, unheard = self._scheduler.now, self.group(group).unheard
        for number in () if status.leader is None else status.leader.unheard:
            before = unheard.get(number)
            is_new = before is None or now_s - before.last_s > EPISODE_GAP_S
            unheard[number] = Episode(now_s if before is None or is_new else before.first_s, now_s)

    def note_turn(self, child: ChildProcess) -> bool:
        """Check a replica after a turn of its loop. Return whether it has applied more than any other of its group."""
        replica, group = child.replica, self.group(child.group)
        assert replica is not None
        if not child.store:
            self._note_start(child, group)
        self.ran_s[child.store] = self._scheduler.now
        group.raft.check(child)
        raft = replica.raft
        if raft.commit_index > group.commit_index:
            group.commit_index = raft.commit_index
            if raft.committed_membership != group.membership:
                self._note_membership(group, raft.committed_membership)
        if replica.applied_index <= group.applied_index:
            return False
        group.applied_index, group.cluster_version = replica.applied_index, replica.store.cluster_version.number
        machine = replica.machine
        if isinstance(machine, KvMachine):
            group.config_num = machine.config_num
            group.held = tuple(shard for shard, state in machine.shards.states() if state in HELD)
        elif isinstance(machine, ShardMapMachine):
            self._note_controllers(machine)
        return True

    def _note_start(self, child: ChildProcess, group: GroupCensus) -> None:
        assert child.replica is not None
        identity = child.replica.store.identity
        child.store = child.volume.stores[child.directory] = identity.store_id
        if group.stores.setdefault(identity.number, child.store) != child.store:
            violated("GroupBootstrapsOnce", f"{child.directory} on {child.host} is a second {child.options.name}")
        for other in self._cluster.children:
            if other is not child and other.store == child.store:
                violated("OneProcessPerStore", f"{child.directory} runs on {child.host} and on {other.host}")

    def _note_membership(self, group: GroupCensus, membership: Membership) -> None:
        before, plan = group.membership, group.membership.plan
        for number in before.voters:
            if number not in membership.voters and number not in (plan or ()):
                violated("GroupNeverShrinks", f"{group.id} removed its voter {number}, which nothing replaces")
        hosts = {seat.replica_id: seat.address.partition(":")[0] for seat in membership.seats}
        if membership.plan is None and len(set(hosts.values())) < len(hosts):
            violated("OneVoterPerHost", f"{group.id} has voters on {sorted(hosts.values())}")
        group.voted_s.update(dict.fromkeys(group.voters, self._scheduler.now))
        group.membership = membership
        group.voted_s.update(dict.fromkeys(group.voters, math.inf))
        if len(membership.voters) < self.table.policy.replicas:
            self._cluster.probes.hit("nodes: dead voter removed first")

    def _note_controllers(self, machine: ShardMapMachine) -> None:
        if machine.latest is not None:
            self.joined, self.coordinators = tuple(machine.latest.groups), tuple(machine.coordinators)
            for gid in self.joined:
                self.group(GroupId(SHARDKV, gid)).last_joined_num = machine.latest.num
        before, self.table = self.table, machine.nodes.table
        if self.table.revision != before.revision:
            self.decided_s = self._scheduler.now
            for row in before.assignments.values():
                is_gone = row.state is not AssignmentState.DELETING or self.silent_s(row.node) >= SILENT_S
                if row.id not in self.table.assignments and is_gone:
                    self.abandoned.add(row.directory)
            for node in self.table.nodes:
                self.listed_s.setdefault(node, self._scheduler.now)
        self._cluster.invariants.check_table(before, self.table)
