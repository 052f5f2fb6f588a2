"""The planner's input: the node table, joined with the nodes' reports and the observer's timers.

A report may be up to SILENT_S old, and its leader deposed. The safety of an irreversible step must therefore rest on
facts that stay true, such as a committed removal. Health is not such a fact: it may only delay a step.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property
from typing import Final, NamedTuple

from raftkv.machines.nodes.table import Table
from raftkv.machines.placement import canonical, canonical_zone, host_of
from raftkv.protocol.node_records import Assignment, AssignmentState, GroupId, GroupState, Node, NodeState, Policy
from raftkv.protocol.replies.nodes import ChildReport, Fault, LeaderView, ReplicaStatus, Report
from raftkv.raft.membership import Membership

SILENT_S: Final = 5.0
"""A node that hasn't reported for this long is silent."""
DELAY_S_MIN: Final = SILENT_S + 1
"""A repair never starts before a partition could have been recognized, however short the policy's delay is."""
STALLED_S: Final = 30.0
"""A new replica that doesn't respond for this long has failed."""
STARTING_S: Final = 120.0
"""The same for one whose process is still starting, which takes long on an overloaded machine."""
CALM_S: Final = 30.0
"""Balancing waits this long after a disturbance, and between leadership transfers, unless the repair delay is less."""
FREE_BYTES_MIN: Final = 256 << 20
"""The free space that copies and clients' writes must leave. A full disk would stop all daemons of the node."""
LOW_BYTES: Final = 1 << 30
RESERVE_BYTES_MAX: Final = 2 << 30

_DATA_FAULTS: Final = {
    Fault.DAMAGED: "is damaged",
    Fault.LOST: "has lost its directory",
    Fault.REJECTED: "has lost data",
}


class ClusterFacts(NamedTuple):
    """The controllers' other state. `known` has every group that has ever bootstrapped or joined.

    `unsettled` are the gids of hand-started groups in the shard map that may still be migrating shards.
    """

    config_num: int
    shards: int
    cluster_version: int
    is_restoring: bool = False
    coordinators: frozenset[int] = frozenset()
    known: frozenset[GroupId] = frozenset()
    unsettled: tuple[int, ...] = ()


@dataclass(frozen=True)
class NodeFacts:
    """`report` is None unless it is recent. A node `is_shunned` for a while after a replica has failed there.

    `rival` is the report of another running node that has the same address. `permit_s` is the age of its permit.
    """

    node: Node
    report: Report | None
    silent_s: float
    is_shunned: bool = False
    rival: Report | None = None
    permit_s: float = 0.0

    @cached_property
    def key(self) -> str:
        return canonical(self.node.address)

    @property
    def is_superseded(self) -> bool:
        """Whether a node with a new directory has its address, and vouches that this one's is lost."""
        return self.is_silent and self.rival is not None and self.rival.replaces_previous

    @property
    def problem(self) -> str:
        """Why a running node can't be given any replica; else empty."""
        if self.report is not None and self.rival is not None:
            return f"node {self.rival.node.id.hex()} runs with the same address; stop the one with copied settings"
        return "" if self.report is None else self.report.problem

    @cached_property
    def host(self) -> str:
        return host_of(self.node.address)

    @cached_property
    def zone(self) -> str:
        return canonical_zone(self.node.zone)

    @property
    def is_silent(self) -> bool:
        return self.silent_s >= SILENT_S

    @property
    def is_unknown(self) -> bool:
        """Whether it is too early to tell whether the node is alive."""
        return self.report is None and not self.is_silent

    def __str__(self) -> str:
        return self.node.address


class Ailment(NamedTuple):
    """Why a replica is of no use although its leader hears it now and then, and for how long that has been so."""

    text: str
    duration_s: float


@dataclass(frozen=True, slots=True)
class ReplicaFacts:
    """One assignment. If it is joining, or its group is forming, `stalled_s` says how long it has not responded."""

    assignment: Assignment
    node: NodeFacts
    child: ChildReport | None
    stalled_s: float = 0.0
    ailment: Ailment | None = None

    @property
    def status(self) -> ReplicaStatus | None:
        return None if self.child is None else self.child.status

    @property
    def is_starting(self) -> bool:
        """Whether its process has been launched, and has neither responded nor failed yet."""
        return self.child is not None and self.child.is_starting

    @property
    def fault(self) -> Fault:
        if self.status is not None and self.status.is_damaged:
            return Fault.DAMAGED
        return Fault.NONE if self.child is None else self.child.fault

    @property
    def damage(self) -> str | None:
        """Why its data can't be used any more, if that is known."""
        return _DATA_FAULTS.get(self.fault)

    @property
    def is_failing(self) -> bool:
        return self.ailment is not None or (self.status is None and self.fault is Fault.MISCONFIGURED)

    def has_ailed_for(self, duration_s: float) -> bool:
        return self.ailment is not None and self.ailment.duration_s >= duration_s

    def failure(self, policy: Policy) -> str | None:
        """Return why a new replica must be cancelled; None if it may still succeed."""
        report = self.node.report
        if self.damage is not None:
            return f"it {self.damage}"
        if self.node.silent_s >= min(STALLED_S, repair_delay_s(policy)):
            return "its node is silent"
        if report is not None and report.free_bytes < FREE_BYTES_MIN // 2:
            return "its disk is nearly full"
        limit_s = STARTING_S if self.is_starting else STALLED_S
        if self.stalled_s >= limit_s:
            return f"it has not responded for {limit_s:g} s" + self.cause
        if self.ailment is not None and self.has_ailed_for(STALLED_S):
            return self.ailment.text
        return None

    @property
    def cause(self) -> str:
        """Why the daemon isn't running, as its node reports, in parentheses; else empty."""
        return f" ({self.child.problem})" if self.child is not None and self.child.problem else ""

    def __str__(self) -> str:
        return f"{self.assignment} on {self.node}"


@dataclass(frozen=True, slots=True)
class MemberFacts:
    """A member of a group's committed membership. `unheard_s` is None while the leader hears it."""

    number: int
    replica_id: int
    address: str
    store: bytes
    votes: bool
    unheard_s: float | None
    replica: ReplicaFacts | None

    @property
    def is_heard(self) -> bool:
        return self.unheard_s is None

    @property
    def damage(self) -> str | None:
        if self.replica is not None and self.replica.node.is_superseded and not self.is_heard:
            return _DATA_FAULTS[Fault.LOST]
        if self.replica is None or self.replica.child is None:
            return None
        if self.replica.fault is Fault.REJECTED and self.is_heard:  # it was replaced after the leader's report
            return None
        return self.replica.damage if self.replica.child.store in (b"", self.store) else _DATA_FAULTS[Fault.LOST]

    @property
    def ailment(self) -> Ailment | None:
        return None if self.replica is None else self.replica.ailment

    @property
    def is_healthy(self) -> bool:
        return self.votes and self.is_heard and self.damage is None and self.ailment is None


class Leadership(NamedTuple):
    """A group's leader, and what it has reported."""

    replica: ReplicaFacts
    view: LeaderView
    cluster_version: int
    membership: Membership
    members: tuple[MemberFacts, ...]

    @property
    def voters(self) -> list[MemberFacts]:
        return [member for member in self.members if member.votes]

    @property
    def is_changing(self) -> bool:
        return self.view.seen < 0 or self.membership.plan is not None


@dataclass(frozen=True, slots=True)
class GroupFacts:
    id: GroupId
    state: GroupState
    replicas: tuple[ReplicaFacts, ...]
    leader: Leadership | None

    @property
    def live(self) -> list[ReplicaFacts]:
        return [each for each in self.replicas if each.assignment.is_live]

    @property
    def joining(self) -> ReplicaFacts | None:
        return next((each for each in self.replicas if each.assignment.state is AssignmentState.JOINING), None)

    @property
    def placed(self) -> list[ReplicaFacts]:
        """The replicas that remain once the move in progress is complete."""
        return list({each.assignment.replica: each for each in self.live}.values())

    @property
    def is_in_service(self) -> bool:
        return self.state in (GroupState.ACTIVE, GroupState.LEAVING)

    @property
    def healthy(self) -> int:
        return 0 if self.leader is None else sum(member.is_healthy for member in self.leader.members)

    def is_repaired(self, policy: Policy) -> bool:
        """Whether the group had full redundancy at its leader's last report."""
        return self.leader is not None and not self.leader.is_changing and self.healthy >= policy.replicas

    def is_settled(self, config_num: int) -> bool:
        return self.leader is not None and self.leader.view.is_settled and self.leader.view.config_num == config_num


@dataclass(frozen=True, slots=True)
class Facts:
    """`strangers` have reported, but aren't registered. `calm_s` is the time since the last disturbance."""

    table: Table
    cluster: ClusterFacts
    nodes: tuple[NodeFacts, ...]
    groups: tuple[GroupFacts, ...]
    strangers: tuple[Node, ...] = ()
    is_paused: bool = False
    calm_s: float = 0.0
    since_transfer_s: float = 0.0

    @property
    def policy(self) -> Policy:
        return self.table.policy

    @property
    def active_nodes(self) -> list[NodeFacts]:
        return [each for each in self.nodes if each.node.state is NodeState.ACTIVE]

    def groups_in(self, role: str, *states: GroupState) -> list[GroupFacts]:
        return [group for group in self.groups if group.id.role == role and group.state in states]


def repair_delay_s(policy: Policy) -> float:
    return max(policy.repair_after_ms / 1000, DELAY_S_MIN)


def has_room(free_bytes: int, size_bytes: int) -> bool:
    """Whether a replica of this size is clear of the reserve that `daemons/shardkv/disk_reserve.py` keeps."""
    return free_bytes >= reserve_for(size_bytes)


def reserve_for(size_bytes: int) -> int:
    return min(FREE_BYTES_MIN + size_bytes, RESERVE_BYTES_MAX)


def low_space(free_bytes: int, data_bytes: int = 0) -> str | None:
    """Return a warning if a disk is about to fill. That comes before its replicas reach their reserve."""
    if free_bytes >= LOW_BYTES + min(data_bytes, RESERVE_BYTES_MAX) + data_bytes // 10:
        return None
    return f"its disk has only {free_bytes >> 20} MiB free; delete keys or other files, or enlarge it"
