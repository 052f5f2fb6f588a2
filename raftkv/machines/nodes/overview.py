"""Summarizes the facts and the plan for `raftkv-ctl nodes`, `raftkv top` and the metrics."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable

from raftkv.machines.nodes.facts import Facts, GroupFacts, NodeFacts, ReplicaFacts, low_space
from raftkv.machines.nodes.scaling import is_scaled
from raftkv.protocol.node_records import AssignmentState, GroupState, NodeState
from raftkv.protocol.replies.nodes import Fault, GroupSummary, NodeSummary, Overview, ReplicaSummary


def overview(facts: Facts, waits: Iterable[str], time_ms: int) -> Overview:
    replicas: dict[bytes, list[ReplicaSummary]] = defaultdict(list)
    for group in facts.groups:
        leader = None if group.leader is None else group.leader.replica.assignment
        for replica in group.replicas:
            replicas[replica.assignment.node].append(_replica(replica, replica.assignment == leader))
    ended = [group for group in facts.groups if group.state is GroupState.ENDED]
    is_cleaned_up = not any(replica.node.report for group in ended for replica in group.replicas)
    return Overview(
        facts.table.revision,
        time_ms,
        facts.cluster.config_num,
        facts.policy,
        tuple(_node(each, tuple(replicas[each.node.id])) for each in facts.nodes),
        tuple(_group(group) for group in facts.groups if group.state is not GroupState.ENDED),
        facts.is_paused,
        is_scaled(facts) and is_cleaned_up,
        tuple(waits),
        facts.table.decisions,
    )


def _group(group: GroupFacts) -> GroupSummary:
    return GroupSummary(group.id, group.state, group.healthy, "" if group.leader is None else group.leader.view.refusal)


def _node(each: NodeFacts, replicas: tuple[ReplicaSummary, ...]) -> NodeSummary:
    report, silent_ms = each.report, int(each.silent_s * 1000)
    if each.node.state is not NodeState.ACTIVE:
        state = each.node.state.name.lower()
    else:
        state = "up" if report is not None else "unknown" if each.is_unknown else "silent"
    if report is None:
        return NodeSummary(each.node, state, silent_ms, "", 0, replicas, (), "")
    low = low_space(report.free_bytes, sum(child.size_bytes for child in report.children))
    warnings = (*report.warnings, *([] if low is None else [low]))
    return NodeSummary(
        each.node, state, silent_ms, report.release, report.free_bytes, replicas, report.kept, each.problem, warnings
    )


def _replica(replica: ReplicaFacts, is_leader: bool) -> ReplicaSummary:
    row, child, status = replica.assignment, replica.child, replica.status
    if not row.is_live:
        state = "retired"
    elif replica.damage is not None and replica.fault is not Fault.REJECTED:  # or just replaced
        state = "damaged"
    elif row.state is AssignmentState.JOINING:
        state = "joining"
    else:
        state = "down" if status is None else "leader" if is_leader else "follower"
    problem = ""
    if child is not None and row.is_live:
        problem = child.problem if status is None or state == "joining" else status.problem or ""
    if replica.ailment is not None and state != "damaged":
        problem = replica.ailment.text
    size_bytes = 0 if child is None else child.size_bytes
    return ReplicaSummary(row.group, row.replica, row.address, state, size_bytes, problem, replica.is_failing)
