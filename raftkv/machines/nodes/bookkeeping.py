"""The steps that make the table follow reality: they register nodes, track memberships, and delete directories.

The groups' logs are the authority on membership. This module must never delete a directory that a group may still
count on.
"""

from __future__ import annotations

from collections.abc import Iterator

from raftkv.machines.nodes.facts import Facts, GroupFacts, NodeFacts, ReplicaFacts, repair_delay_s
from raftkv.machines.nodes.steps import Step, Wait
from raftkv.protocol.node_records import (
    NODES_MAX,
    SHARDKV,
    Assignment,
    AssignmentState,
    Change,
    GroupState,
    NodeState,
    Policy,
)
from raftkv.protocol.replies.nodes import Fault
from raftkv.raft.membership import NOBODY, Membership


def steps(facts: Facts) -> Iterator[Step]:
    for group in facts.groups:
        yield from _follow_membership(group)
        yield from _note_damage(group)
    yield from _register(facts)
    for node in facts.nodes:
        yield from _follow_node(facts, node)
    for group in facts.groups:
        yield from _clean_up(group, facts.policy)


# ---- nodes


def _register(facts: Facts) -> Iterator[Step]:
    removed = [node.id for node in facts.table.nodes.values() if node.state is NodeState.REMOVED]
    evicted = tuple(removed[:1]) if len(facts.table.nodes) >= NODES_MAX else ()
    for node in facts.strangers:
        if len(facts.nodes) >= NODES_MAX:
            yield Wait(f"{node} can't join, because a cluster has at most {NODES_MAX} nodes; decommission dead ones")
        else:
            row = node._replace(state=NodeState.ACTIVE)
            yield Change(f"node {node} joined", nodes=(row,), dropped_nodes=evicted)


def _follow_node(facts: Facts, each: NodeFacts) -> Iterator[Step]:
    node, report = each.node, each.report
    if report is not None and node.state is NodeState.DEAD:
        yield Change(f"node {node} is back", nodes=(node._replace(state=NodeState.ACTIVE),))
    elif report is not None and report.node.zone != node.zone:
        zone = report.node.zone
        yield Change(f"node {node} now has {f'zone {zone}' if zone else 'no zone'}", nodes=(node._replace(zone=zone),))
    if not each.is_silent and node.state is not NodeState.LEAVING:
        return
    rows = facts.table.of_node(node.id)
    if any(row.is_live for row in rows) or (rows and not each.is_silent and not cannot_clean_up(facts, each)):
        return
    dropped = tuple(row.id for row in rows)
    if node.state is NodeState.LEAVING:
        removed = node._replace(state=NodeState.REMOVED)
        yield Change(f"node {node} is decommissioned", nodes=(removed,), dropped_assignments=dropped)
    elif any(other.report is not None and other.key == each.key for other in facts.nodes):
        reason = f"forgot the previous node at {node}, because it has no replicas and another node has its address"
        yield Change(reason, dropped_nodes=(node.id,), dropped_assignments=dropped)
    elif node.state is NodeState.ACTIVE and each.silent_s >= repair_delay_s(facts.policy) and not facts.is_paused:
        reason = f"node {node} is dead: it is silent, and no group depends on it any more"
        yield Change(reason, nodes=(node._replace(state=NodeState.DEAD),))


def cannot_clean_up(facts: Facts, each: NodeFacts) -> bool:
    """Whether a node's disk keeps it from deleting directories that their groups no longer need."""
    held = (group for group in facts.groups if any(replica.node is each for replica in group.replicas))
    is_repaired = all(group.is_repaired(facts.policy) for group in held if group.is_in_service)
    return each.report is not None and bool(each.report.problem) and is_repaired


# ---- memberships


def _follow_membership(group: GroupFacts) -> Iterator[Step]:
    """All of a group's rows change together, so that a replaced replica is never taken for a failed one."""
    if not group.is_in_service:
        return
    changed: dict[str, Assignment] = {}
    for replica in group.replicas:
        row, child = replica.assignment, replica.child
        if row.state is AssignmentState.JOINING and not row.store and child is not None and child.store:
            changed[f"{replica} has started"] = row._replace(store=child.store)
        elif group.leader is None:
            continue
        elif row.state is AssignmentState.ACTIVE and is_removed(group.leader.membership, row.number):
            changed[f"{replica} has left its group"] = row._replace(state=AssignmentState.RETIRED)
        elif (number := _new_voter(group.leader.membership, row)) is not None:
            changed[f"{replica} is a voter"] = row._replace(state=AssignmentState.ACTIVE, number=number)
    if changed:
        yield Change("; ".join(sorted(changed)), assignments=tuple(changed.values()))


def _new_voter(membership: Membership, row: Assignment) -> int | None:
    """Return the member ID of a replica whose admission has completed. A delayed request may admit a cancelled one."""
    if row.number != NOBODY or row.state is AssignmentState.DELETING:
        return None
    number = membership.replica_of(row.store)
    is_complete = number in membership.voters and (membership.plan is None or membership.plan.joins != number)
    return number if is_complete else None


def is_removed(membership: Membership, number: int) -> bool:
    """Mere absence proves nothing: a deposed leader's membership lacks the members that were admitted later."""
    return membership.is_removed(number)


# ---- deletion


def _note_damage(group: GroupFacts) -> Iterator[Step]:
    """The node may be killed before it has recorded the damage, and the daemon may never run again to report it."""
    for replica in group.live:
        if replica.fault is Fault.DAMAGED and not replica.assignment.was_damaged:
            noted = replica.assignment._replace(was_damaged=True)
            yield Change(f"{replica} reports damage; its directory will be kept", assignments=(noted,))


def _clean_up(group: GroupFacts, policy: Policy) -> Iterator[Step]:
    for replica in group.replicas:
        row, report = replica.assignment, replica.node.report
        if report is None:
            continue
        if row.state is AssignmentState.DELETING and replica.child is None and report.revision >= row.revision:
            yield Change(f"{replica} is deleted", dropped_assignments=(row.id,))
        elif row.state is AssignmentState.RETIRED and (reason := why_deletable(group, replica, policy)) is not None:
            deleting = row._replace(state=AssignmentState.DELETING)
            yield Change(f"delete {replica}, because {reason}", assignments=(deleting,))
        elif not row.is_live:
            is_stopped = replica.child is not None and replica.child.is_stopped
            if row.state is AssignmentState.RETIRED and is_stopped and group.is_in_service:
                yield Wait(f"the directory of the retired {replica} is kept until {group.id} is fully repaired")
            elif report.problem:
                yield Wait(f"the retired {replica} can't be deleted, because {report.problem}")
            else:
                yield Wait(f"the retired {replica} is being stopped and deleted{replica.cause}")
    if group.state is GroupState.ENDED and not group.replicas and group.id.role == SHARDKV:
        yield Change(f"{group.id} is gone", dropped_groups=(group.id,))  # an ended coordinator group stays barred


def why_deletable(group: GroupFacts, replica: ReplicaFacts, policy: Policy) -> str | None:
    """Return why the directory of a retired replica is no longer needed; None if it may be."""
    row, child = replica.assignment, replica.child
    if child is None or child.revision != row.revision or not child.is_stopped:
        return None
    number = max(row.number, child.number)
    if group.state is GroupState.ENDED:
        return f"{group.id} has ended"
    if number == NOBODY:
        return "it never joined its group"
    if group.leader is None or not is_removed(group.leader.membership, number):
        return None
    if row.number == NOBODY and group.leader.replica.damage is None:  # the next attempt may need its space
        return f"{group.id} has removed it before its copy was complete"
    return f"{group.id} has removed it, and is fully repaired" if group.is_repaired(policy) else None
