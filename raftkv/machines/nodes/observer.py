"""Keeps the nodes' latest reports and the timers of one term of the controllers' leader, and produces the `Facts`.

Timers count only what this leader has observed throughout. A group without a visible leader, a pause or an election
among the controllers restarts them, so that a partition or a power failure never looks like a dead replica.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable, Iterator, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from raftkv.machines.nodes.facts import (
    SILENT_S,
    STALLED_S,
    Ailment,
    ClusterFacts,
    Facts,
    GroupFacts,
    Leadership,
    MemberFacts,
    NodeFacts,
    ReplicaFacts,
    repair_delay_s,
)
from raftkv.machines.nodes.table import Table
from raftkv.protocol.node_records import Assignment, AssignmentState, Group, GroupId, GroupState, Node, NodeState
from raftkv.protocol.replies.nodes import ChildReport, ReplicaStatus, Report
from raftkv.protocol.runtime.long_work import ITEM_BYTES, note_work
from raftkv.raft.membership import Membership

ELECTION_GAP_S: Final = 10.0
"""A timer survives a gap of this length in a group's leadership."""
DISTURBANCE_S: Final = 2.0
"""A voter that is unheard for less time, as just after an election, doesn't postpone balancing."""
SHUNNED_S_MAX: Final = 600.0
LOOP_RESTARTS: Final = 3
STABLE_S: Final = 30.0
"""A replica is in a crash loop after LOOP_RESTARTS restarts, until it has responded for STABLE_S."""
REPLICA_WORK_BYTES: Final = 16 * ITEM_BYTES


class _Contact(NamedTuple):
    """A node's latest report, and when its process was first and last heard."""

    report: Report
    first_s: float
    heard_s: float


class _Span(NamedTuple):
    """When a condition was first and last observed."""

    first_s: float
    last_s: float


class _Shun(NamedTuple):
    """`assignment` is the last one that failed on the node."""

    assignment: int
    duration_s: float
    until_s: float


class _Restarts(NamedTuple):
    """A replica's restarts since it was last stable. `run` changes with each, and `up_s` is when it then responded."""

    run: tuple[bytes, int]
    number: int = 0
    span: _Span = _Span(0.0, 0.0)
    up_s: float | None = None


class Observer:
    """Times are seconds on any monotonic clock."""

    def __init__(self, now_s: float) -> None:
        self._contacts: dict[bytes, _Contact] = {}
        self._listed_s: dict[bytes, float] = {}
        """When each node was first seen in the table."""
        self._spans: dict[Hashable, _Span] = {}
        self._shuns: dict[bytes, _Shun] = {}
        self._restarts: dict[int, _Restarts] = {}
        self._permitted_s: dict[bytes, float] = {}
        self._disturbed_s = self._transferred_s = now_s

    @property
    def reports(self) -> list[Report]:
        return [contact.report for contact in self._contacts.values()]

    def heard(self, report: Report, now_s: float) -> None:
        before = self._contacts.get(report.node.id)
        if before is None or before.report.boot != report.boot:
            before = _Contact(report, now_s, now_s)
            self._disturbed_s = now_s
            self._shuns.pop(report.node.id, None)
        self._contacts[report.node.id] = _Contact(report, before.first_s, now_s)

    def transferred(self, now_s: float) -> None:
        self._transferred_s = now_s

    def permitted(self, node: bytes, now_s: float) -> None:
        """Restart the timer of a node's permit."""
        self._permitted_s[node] = now_s

    def observe(self, table: Table, cluster: ClusterFacts, now_s: float) -> Facts:
        """Return the current facts, and advance the timers. Call this at least every few seconds."""
        self._forget(table, now_s)
        present = (node for node in table.nodes.values() if node.state is not NodeState.REMOVED)
        nodes = {each.node.id: each for each in self._with_rivals([self._node(node, now_s) for node in present])}
        is_paused = too_many_silent(list(nodes.values()))
        if is_paused:
            self._spans.clear()
            self._restarts.clear()
        children = {
            (each.node.id, child.id): child for each in nodes.values() if each.report for child in each.report.children
        }
        groups = tuple(
            self._group(group, table.of_group(group.id), nodes, children, now_s) for group in table.groups.values()
        )
        for group in groups:
            for replica in group.live:
                has_failed = _is_new(group.state, replica.assignment) and replica.failure(table.policy) is not None
                if has_failed or replica.has_ailed_for(repair_delay_s(table.policy)):
                    self._shun(replica.assignment, now_s)
        if _is_disturbed(list(nodes.values()), groups):
            self._disturbed_s = now_s
        return Facts(
            table,
            cluster,
            tuple(sorted(nodes.values(), key=lambda each: (each.node.address, each.node.id))),
            groups,
            tuple(report.node for report in self.reports if report.node.id not in table.nodes),
            is_paused,
            now_s - self._disturbed_s,
            now_s - self._transferred_s,
        )

    def _forget(self, table: Table, now_s: float) -> None:
        self._contacts = {
            node: contact
            for node, contact in self._contacts.items()
            if node in table.nodes or now_s - contact.heard_s < SILENT_S
        }
        self._listed_s = {node: self._listed_s.get(node, now_s) for node in table.nodes}
        self._shuns = {node: shun for node, shun in self._shuns.items() if node in table.nodes}
        self._spans = {key: span for key, span in self._spans.items() if now_s - span.last_s <= ELECTION_GAP_S}
        self._restarts = {row: each for row, each in self._restarts.items() if row in table.assignments}
        self._permitted_s = {each.node: self._permitted_s.get(each.node, now_s) for each in table.permits}

    def _node(self, node: Node, now_s: float) -> NodeFacts:
        contact, shun = self._contacts.get(node.id), self._shuns.get(node.id)
        silent_s = now_s - (self._listed_s[node.id] if contact is None else contact.heard_s)
        report = contact.report if contact is not None and silent_s < SILENT_S else None
        is_shunned = shun is not None and now_s < shun.until_s
        return NodeFacts(node, report, silent_s, is_shunned, None, now_s - self._permitted_s.get(node.id, now_s))

    def _with_rivals(self, nodes: Sequence[NodeFacts]) -> Iterator[NodeFacts]:
        """Just after a disk replacement, the previous node's report is still recent, but the two never ran together."""
        running: dict[str, list[_Contact]] = defaultdict(list)
        for each in nodes:
            if each.report is not None:
                running[each.key].append(self._contacts[each.node.id])
        for each in nodes:
            others = [other for other in running[each.key] if other.report is not each.report]
            if each.report is not None:
                own = self._contacts[each.node.id]
                others = [other for other in others if other.first_s < own.heard_s and own.first_s < other.heard_s]
            yield replace(each, rival=others[0].report) if others else each

    def _group(
        self,
        group: Group,
        rows: Sequence[Assignment],
        nodes: dict[bytes, NodeFacts],
        children: dict[tuple[bytes, int], ChildReport],
        now_s: float,
    ) -> GroupFacts:
        note_work(len(rows) * REPLICA_WORK_BYTES)
        replicas = [ReplicaFacts(row, nodes[row.node], children.get((row.node, row.id))) for row in rows]
        for position, replica in enumerate(replicas):
            if (ailment := self._crash_loop(replica, now_s)) is not None:
                replicas[position] = replace(replica, ailment=ailment)
        leader = self._leadership(group.id, replicas, now_s)
        members = () if leader is None else leader.members
        heard = {member.replica.assignment.id for member in members if member.is_heard and member.replica is not None}
        for position, replica in enumerate(replicas):
            row = replica.assignment
            if not _is_new(group.state, row) or (leader is None and not row.is_initial):
                continue
            responds = replica.status is not None if leader is None else row.id in heard
            stalled_s = self._duration_s((row.id, replica.is_starting), not responds, now_s) or 0.0
            replicas[position] = replace(replica, stalled_s=stalled_s)
        return GroupFacts(group.id, group.state, tuple(replicas), leader)

    def _crash_loop(self, replica: ReplicaFacts, now_s: float) -> Ailment | None:
        """Count the restarts of a replica's daemon, and those of its node."""
        row, child, report = replica.assignment, replica.child, replica.node.report
        restarts = self._restarts.get(row.id)
        if child is not None and report is not None:
            run = report.boot, child.restarts
            restarts = self._restarts[row.id] = _after(restarts or _Restarts(run), run, child.status, now_s)
        if restarts is None or restarts.number < LOOP_RESTARTS or not row.is_live:
            return None
        cause = f" ({child.last_failure})" if child is not None and child.last_failure else ""
        last_s = now_s if replica.status is None else restarts.span.last_s
        return Ailment(f"it keeps restarting{cause}", last_s - restarts.span.first_s)

    def _leadership(self, group: GroupId, replicas: list[ReplicaFacts], now_s: float) -> Leadership | None:
        """Return the leader of the highest term that a replica has reported, if that leader has reported.

        Give the `replicas` that it finds unreachable their ailment.
        """
        statuses = [(each, each.status) for each in replicas if each.status is not None and each.assignment.is_live]
        term = max((status.term for _, status in statuses), default=0)
        for replica, status in statuses:
            if status.leader is None or status.term < term:
                continue
            membership = Membership.decode(status.leader.membership)
            if is_outdated(membership, replicas):
                continue
            members, unreachable = [], dict(status.leader.unreachable)
            for number in membership.members:
                seat, store = membership.seat_of(number), membership.store_of(number) or b""
                assigned = next((each for each in replicas if _is_member(each.assignment, number, store)), None)
                unreachable_s = self._duration_s((group, number, "dial"), number in unreachable, now_s)
                if assigned is not None and assigned.ailment is None and unreachable_s is not None:
                    ailment = Ailment(f"it accepts no new connections ({unreachable[number]})", unreachable_s)
                    position, assigned = replicas.index(assigned), replace(assigned, ailment=ailment)
                    replicas[position] = assigned
                address = seat.address if seat is not None else assigned.assignment.address if assigned else ""
                unheard_s = self._duration_s((group, number), number in status.leader.unheard, now_s)
                votes = number in membership.voters
                members.append(
                    MemberFacts(number, membership.replica_id_of(number), address, store, votes, unheard_s, assigned)
                )
            return Leadership(replica, status.leader, status.cluster_version, membership, tuple(members))
        return None

    def _duration_s(self, key: Hashable, holds: bool, now_s: float) -> float | None:
        """Record whether a condition holds now, and return for how long it has; None if it doesn't."""
        span = self._spans.pop(key, _Span(now_s, now_s))
        if not holds:
            return None
        self._spans[key] = _Span(span.first_s, now_s)
        return now_s - span.first_s

    def _shun(self, failed: Assignment, now_s: float) -> None:
        """Avoid the node, twice as long after each failure, until it restarts."""
        shun = self._shuns.get(failed.node)
        if shun is None or (shun.assignment < failed.id and now_s >= shun.until_s):
            duration_s = STALLED_S if shun is None else min(2 * shun.duration_s, SHUNNED_S_MAX)
            self._shuns[failed.node] = _Shun(failed.id, duration_s, now_s + duration_s)


def _after(restarts: _Restarts, run: tuple[bytes, int], status: ReplicaStatus | None, now_s: float) -> _Restarts:
    if run != restarts.run:
        first_s = restarts.span.first_s if restarts.number else now_s
        return _Restarts(run, restarts.number + 1, _Span(first_s, now_s))
    if status is None:
        return restarts._replace(up_s=None)
    if restarts.up_s is None:
        return restarts._replace(up_s=now_s)
    return _Restarts(run) if now_s - restarts.up_s >= STABLE_S else restarts


def too_many_silent(nodes: Sequence[NodeFacts]) -> bool:
    """Whether over a third of the machines are silent. That is more likely a partition than so many failures.

    Nodes that are already replaced, or that an operator is decommissioning, don't count as silent.
    """
    counted = [each for each in nodes if each.node.state is not NodeState.DEAD]
    silent = {each.node.address for each in counted if each.is_silent and each.node.state is NodeState.ACTIVE}
    return 3 * len(silent) > len({each.node.address for each in counted})


def is_outdated(membership: Membership, replicas: Sequence[ReplicaFacts]) -> bool:
    """Whether the table knows a later member. A delayed report would have the replaced voter replaced again."""
    return any(each.assignment.number > membership.given for each in replicas)


def _is_new(state: GroupState, assignment: Assignment) -> bool:
    return state is GroupState.FORMING or assignment.state is AssignmentState.JOINING


def _is_member(assignment: Assignment, number: int, store: bytes) -> bool:
    return assignment.number == number if assignment.is_initial else assignment.store == store


def _is_disturbed(nodes: Sequence[NodeFacts], groups: Sequence[GroupFacts]) -> bool:
    if any(each.report is None and each.node.state is not NodeState.DEAD for each in nodes):
        return True
    voters = (voter for group in groups if group.leader is not None for voter in group.leader.voters)
    return any((voter.unheard_s or 0.0) >= DISTURBANCE_S for voter in voters)
