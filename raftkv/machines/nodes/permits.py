"""Decides when a node may stop, for `raftkv-ctl drain`, and when a node is ready to be relied on.

Reports are seconds old, so health alone would let two nodes stop at once. A permit closes that gap: it is in the
replicated table, and only one node of any group has one. It must never end early, except when its node has restarted.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator
from typing import Final

from raftkv.machines.nodes.facts import Facts, has_room
from raftkv.machines.nodes.steps import Step, Wait
from raftkv.machines.nodes.table import Table
from raftkv.protocol.node_records import (
    SHARDKV,
    AssignmentState,
    GroupId,
    GroupState,
    Node,
    NodeState,
    Permit,
    PermitChange,
)
from raftkv.protocol.replies.nodes import NodeSummary, Overview, ReplicaSummary

PERMIT_S: Final = 60.0
"""How long a permit lasts. An election among the controllers extends it."""


def steps(facts: Facts) -> Iterator[Step]:
    nodes = {each.node.id: each for each in facts.nodes}
    for permit in facts.table.permits:
        holder, others = nodes.get(permit.node), tuple(each for each in facts.table.permits if each != permit)
        if holder is None:
            yield PermitChange("dropped the permit of a node that is gone", others)
        elif holder.report is not None and permit.boot not in (b"", holder.report.boot):
            yield PermitChange(f"node {holder} has restarted, and returns its permit", others)
        elif holder.permit_s >= PERMIT_S:
            yield PermitChange(f"the permit of node {holder} has expired", others)
        else:
            yield Wait(f"{holder} has a permit to stop")


def grant(facts: Facts, overview: Overview, nodes: Collection[bytes]) -> PermitChange | str | None:
    """Return the change that gives these nodes their permits, or why they must wait; None if they have them."""
    obstacle = rival_permit(facts.table, nodes) or why_needed(overview, nodes)
    if obstacle is not None:
        return obstacle
    asking = [each for each in facts.nodes if each.node.id in nodes]
    granted = [Permit(each.node.id, b"" if each.report is None else each.report.boot) for each in asking]
    permits = tuple(sorted([*(each for each in facts.table.permits if each.node not in nodes), *granted]))
    if permits == facts.table.permits:
        return None
    return PermitChange(f"an operator is draining {asking[0]}, which may stop", permits)


def rival_permit(table: Table, nodes: Collection[bytes]) -> str | None:
    """Return which other node of these nodes' groups may stop."""
    live = [row for row in table.assignments.values() if row.is_live]
    groups = {row.group for row in live if row.node in nodes}
    for row in live:
        if row.group in groups and row.node not in nodes and table.has_permit(row.node):
            return f"{table.nodes[row.node]}, which also has a replica of {row.group}, has a permit to stop"
    return None


def why_needed(overview: Overview, nodes: Collection[bytes]) -> str | None:
    """Return why a group can't spare these nodes now; None if all keep a majority of ready replicas without them."""
    placed: dict[GroupId, list[tuple[NodeSummary, ReplicaSummary]]] = defaultdict(list)
    for node in overview.nodes:
        for replica in node.replicas:
            if replica.state != "retired":
                placed[replica.group].append((node, replica))
    for group in overview.groups:
        quorum = len(placed[group.id]) // 2 + 1  # not by the policy, which a growing group hasn't reached
        own = [(node, replica) for node, replica in placed[group.id] if node.node.id in nodes]
        # Any other daemon that is reported as down may be slow or starting, and needed a moment later.
        if all(node.release and replica.state == "down" and replica.is_failing for node, replica in own):
            continue
        if group.state is GroupState.FORMING or any(replica.state == "joining" for _, replica in placed[group.id]):
            return f"{group.id} is getting a new replica"
        others = [(node, replica) for node, replica in placed[group.id] if node.node.id not in nodes]
        unready = [(node, replica) for node, replica in others if not is_ready(replica)]
        if len(others) - len(unready) < quorum:
            causes = (f"; {each.group.label}/{each.replica} on {node.node}: {_cause(each)}" for node, each in unready)
            return f"{group.id} would lose its majority{''.join(causes)}"
        if group.healthy - sum(is_ready(replica) for _, replica in own) < quorum:
            return f"{group.id} {'would lose its majority' if group.healthy else 'has no leader'}"
        full = [node for node, each in others if is_ready(each) and not has_room(node.free_bytes, each.size_bytes)]
        if group.id.role == SHARDKV and not group.refusal and len(others) - len(unready) - len(full) < quorum:
            return f"{group.id} would refuse writes, because the disk of {full[0].node} is nearly full"
    return None


def is_ready(replica: ReplicaSummary) -> bool:
    return replica.state in ("leader", "follower") and not replica.problem


def _cause(replica: ReplicaSummary) -> str:
    return replica.problem or f"it is {replica.state}"


def why_unready(table: Table, node: Node | None) -> str:
    """Return why a supervisor must not count on a node although its daemons are ready; else empty."""
    if node is None:
        return "it is joining the cluster"
    if node.state is not NodeState.ACTIVE:
        return ""
    previous = [each.id for each in table.at_address(node.address) if each.id != node.id]
    for row in (row for each in previous for row in table.of_node(each) if row.is_live):
        return f"{row} of the previous node at its address has not been rebuilt yet"
    for row in table.of_node(node.id):
        # While all groups grow, nearly all nodes receive a copy, and they must keep serving.
        if row.state is AssignmentState.JOINING and table.short_of_voters == {row.group}:
            return f"{row} is being rebuilt"
    return ""
