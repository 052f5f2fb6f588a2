"""Validates operators' commands against the facts, and turns them into changes of the table.

Each function raises BadRequest if the cluster can't do what is asked, and returns None if nothing has to change.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Final

from raftkv.machines.nodes.facts import Facts
from raftkv.machines.nodes.moves import other_nodes, size_of
from raftkv.machines.nodes.targets import Targets
from raftkv.machines.placement import canonical, host_of
from raftkv.machines.rules import is_address
from raftkv.protocol.addresses import split_address
from raftkv.protocol.errors import BadRequest, show_value
from raftkv.protocol.limits import SHARDS_MAX
from raftkv.protocol.node_messages import Creation, Departure, Repair
from raftkv.protocol.node_records import (
    CONTROLLERS,
    NODE_ID_BYTES,
    NODE_PORTS,
    NODES_MAX,
    REPLICAS_CHOICES,
    SHARDKV,
    SLOTS_MAX,
    Change,
    Group,
    GroupState,
    Node,
    NodeState,
    Policy,
)

REPAIR_AFTER_MS_MIN: Final = 1_000
REPAIR_AFTER_MS_MAX: Final = 30 * 86_400_000
_ZONE: Final = re.compile(r"[\w.-]{0,63}", re.ASCII)


def check_node(node: Node, others: Iterable[Node] = ()) -> None:
    """Refuse a malformed node, or one whose ports overlap those of another address."""
    if len(node.id) != NODE_ID_BYTES or not is_address(node.address) or not _ZONE.fullmatch(node.zone):
        raise BadRequest(f"the node at {show_value(node.address)} has a malformed ID, address or zone")
    _, port = split_address(node.address)
    if port + NODE_PORTS > 65_536:
        raise BadRequest(f"a node uses {NODE_PORTS} ports, so its first one must be at most {65_536 - NODE_PORTS}")
    for other in others:
        is_near = host_of(other.address) == host_of(node.address) and other.address != node.address
        if is_near and canonical(other.address) == canonical(node.address):
            raise BadRequest(f"{node} is another spelling of the address of node {other}; use the same spelling")
        if is_near and abs(split_address(other.address)[1] - port) < NODE_PORTS:
            raise BadRequest(f"the ports of {node} and {other} overlap; a node uses {NODE_PORTS} ports")


def check_creation(creation: Creation) -> None:
    nodes, replicas, groups, shards = creation
    if replicas not in REPLICAS_CHOICES:
        raise BadRequest(f"--replicas must be one of {', '.join(map(str, REPLICAS_CHOICES))}, not {replicas}")
    if not 1 <= shards <= SHARDS_MAX:
        raise BadRequest(f"--shards must be from 1 to {SHARDS_MAX}, not {shards}")
    _check_groups(groups, shards)
    if len(nodes) > NODES_MAX or len({node.id for node in nodes}) < len(nodes):
        raise BadRequest(f"--join must list at most {NODES_MAX} nodes, each with its own data directory")
    for position, node in enumerate(nodes):
        check_node(node, nodes[:position])
    hosts = len({host_of(node.address) for node in nodes[:replicas]})
    if hosts < replicas:
        raise BadRequest(
            f"too few nodes: {replicas} replicas need {replicas} different hosts, but --join lists {hosts}; "
            "start more nodes with the same --join, or use --replicas 1 for a trial"
        )
    if (groups + 1) * replicas > len(nodes) * SLOTS_MAX:
        raise BadRequest(f"too few nodes for {groups} groups: a node runs at most {SLOTS_MAX} replicas")


def _check_groups(groups: int, shards: int) -> None:
    if not 1 <= groups <= shards:
        raise BadRequest(f"the number of groups must be from 1 to the number of shards, {shards}, not {groups}")


def create(creation: Creation) -> Change:
    check_creation(creation)
    return Change(
        f"an operator created the cluster with --replicas {creation.replicas}; the scale is {creation.groups}",
        Policy(creation.replicas, creation.groups),
        tuple(node._replace(state=NodeState.ACTIVE) for node in creation.nodes),
        (Group(CONTROLLERS, GroupState.ACTIVE),),
        creation.controllers,
    )


def scale(facts: Facts, groups: int) -> Change | None:
    _check_groups(groups, facts.cluster.shards)
    targets, present = Targets(facts), len(facts.groups_in(SHARDKV, GroupState.FORMING, GroupState.ACTIVE))
    for number in range(present, groups):
        placed = targets.reserve_group(SHARDKV, number)
        if isinstance(placed, str):
            raise BadRequest(f"only {number} groups can be placed, not {groups}: {placed}")
    if groups == facts.policy.groups:
        return None
    return Change(f"an operator set the scale to {groups}", facts.policy._replace(groups=groups))


def is_named(node: Node, name: str) -> bool:
    return name.lower() == node.id.hex() or canonical(name) == canonical(node.address)


def named_nodes(facts: Facts, name: str) -> list[Node]:
    """Return the nodes with this address or ID. Decommissioned ones count only if there is no other."""
    named = [node for node in facts.table.nodes.values() if is_named(node, name)]
    if not named:
        raise BadRequest(f"there is no node {show_value(name)}; `raftkv-ctl nodes` lists the addresses")
    return [node for node in named if node.state is not NodeState.REMOVED] or named


def departing_nodes(facts: Facts, departure: Departure) -> list[Node]:
    named = (node for name in (departure.node, *departure.others) for node in named_nodes(facts, name))
    return list(dict.fromkeys(named))


def decommission(facts: Facts, departure: Departure) -> Change | None:
    """Either all the nodes leave, or none."""
    nodes = departing_nodes(facts, departure)
    addresses = list(dict.fromkeys(node.address for node in nodes))
    names = ", ".join(addresses)
    if departure.cancel:
        if gone := next((node for node in nodes if node.state is NodeState.REMOVED), None):
            raise BadRequest(f"{gone} is already decommissioned; to add it again, start it with an empty --data-dir")
        staying = tuple(node._replace(state=NodeState.ACTIVE) for node in nodes if node.state is NodeState.LEAVING)
        return Change(f"an operator cancelled the decommissioning of {names}", nodes=staying) if staying else None
    present = [node for node in nodes if node.state in (NodeState.ACTIVE, NodeState.DEAD)]
    if not present:
        return None
    for name in (departure.node, *departure.others):
        _check_unambiguous(facts, named_nodes(facts, name))
    leaving = {node.id: node._replace(state=NodeState.LEAVING) for node in present}
    after = replace(
        facts, nodes=tuple(replace(each, node=leaving.get(each.node.id, each.node)) for each in facts.nodes)
    )
    _check_evacuation(after, addresses)
    return Change(f"an operator is decommissioning {names}", nodes=tuple(leaving.values()))


def _check_unambiguous(facts: Facts, nodes: list[Node]) -> None:
    """After a disk was replaced, its address stands for a lost node and for a healthy one."""
    named = [each for each in facts.nodes if each.node in nodes]
    if len(named) > 1 and not all(each.is_silent for each in named):
        listed = ", ".join(f"{each.node.id.hex()} is {'silent' if each.is_silent else 'up'}" for each in named)
        raise BadRequest(f"{nodes[0]} has had several data directories: {listed}; specify one by its ID")


def _check_evacuation(facts: Facts, addresses: Sequence[str]) -> None:
    """Raise BadRequest unless all replicas of the leaving nodes can move."""
    targets = Targets(facts)
    leaving = {each.node.id for each in facts.nodes if each.node.state is NodeState.LEAVING}
    for group in sorted(facts.groups, key=size_of, reverse=True):
        role, size_bytes = group.id.role, size_of(group)
        evicted = [each for each in group.placed if each.assignment.node in leaving]
        others = [node for node in other_nodes(group, -1) if node.node.id not in leaving]
        for replica in evicted if group.state is not GroupState.LEAVING else ():
            ranked = targets.ranked(role, others, size_bytes)
            if not ranked:
                reason = targets.explain(role, others, size_bytes)
                also = "" if replica.node.node.address in addresses else f" while {replica.node} is leaving"
                names = ", ".join(addresses)
                raise BadRequest(f"{names} can't be decommissioned{also}: {replica} has to move, but {reason}")
            targets.reserve(ranked[0], role, 0, size_bytes)
            others.append(ranked[0])


def set_repair(facts: Facts, repair: Repair) -> Change | None:
    policy = facts.policy
    if repair.after_ms is not None:
        if not REPAIR_AFTER_MS_MIN <= repair.after_ms <= REPAIR_AFTER_MS_MAX:
            raise BadRequest("the repair delay must be from 1 second to 30 days")
        policy = policy._replace(repair_after_ms=repair.after_ms)
    if repair.is_on is not None:
        policy = policy._replace(repairs=repair.is_on)
    if policy == facts.policy:
        return None
    state = "on" if policy.repairs else "off"
    action = (
        "set the repair delay to" if policy.repairs == facts.policy.repairs else f"turned repair {state}; its delay is"
    )
    return Change(f"an operator {action} {policy.repair_after_ms / 1000:g} s", policy)
