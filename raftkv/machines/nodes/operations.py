"""Validates operators' commands against the facts, and turns them into changes of the table.

Each function raises BadRequest if the cluster can't do what is asked, and returns None if nothing has to change.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Final

from raftkv.machines.nodes.facts import Facts, GroupFacts, NodeFacts, reserve_for
from raftkv.machines.nodes.moves import size_of
from raftkv.machines.nodes.targets import Targets
from raftkv.machines.placement import canonical, host_of
from raftkv.machines.rules import is_address
from raftkv.machines.shard_map import GROUPS_MAX
from raftkv.protocol.addresses import split_address
from raftkv.protocol.errors import BadRequest, show_value
from raftkv.protocol.limits import SHARDS_MAX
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
from raftkv.protocol.replies.nodes import Creation, Departure, Repair

REPAIR_AFTER_MS_MIN: Final = 1_000
REPAIR_AFTER_MS_MAX: Final = 30 * 86_400_000
MOVES_AT_ONCE: Final = 4
"""How many shards a group receives at a time, as in `daemons/shardkv/migration/moves.py`."""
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
    check_replicas(replicas)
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


def check_replicas(replicas: int, present: int = 0) -> None:
    """The number only rises, because deleting directories is safe only if no group ever shrinks."""
    if replicas not in REPLICAS_CHOICES:
        raise BadRequest(f"--replicas must be one of {', '.join(map(str, REPLICAS_CHOICES))}, not {replicas}")
    if replicas < present:
        raise BadRequest(f"the number of replicas, {present}, can't be lowered; restore a backup into a new cluster")


def _check_groups(groups: int, shards: int) -> None:
    if not 1 <= groups <= shards:
        raise BadRequest(f"the number of groups must be from 1 to the number of shards, {shards}, not {groups}")
    if groups > GROUPS_MAX:
        raise BadRequest(f"the cluster can't have more than {GROUPS_MAX} groups")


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
    targets = Targets(facts)
    _place_missing(facts, targets)  # those come first, as far as they fit
    if problem := _place_groups(facts, targets, groups):
        raise BadRequest(problem)
    if groups == facts.policy.groups:
        return None
    if groups < facts.policy.groups:
        _check_data_fits(facts, groups)
    return Change(f"an operator set the scale to {groups}", facts.policy._replace(groups=groups))


def _check_data_fits(facts: Facts, groups: int) -> None:
    """Raise BadRequest unless each remaining group has room for an equal share of the other groups' data.

    A leaving replica frees its node's space, but each shard's only after that shard has been copied.
    """
    active = facts.groups_in(SHARDKV, GroupState.ACTIVE)
    if len(active) <= groups:
        return
    staying, leaving = active[:groups], active[groups:] + facts.groups_in(SHARDKV, GroupState.LEAVING)
    share_bytes = sum(map(size_of, leaving)) // groups
    copying_bytes = min(share_bytes, MOVES_AT_ONCE * sum(map(size_of, staying + leaving)) // facts.cluster.shards)
    reserve_bytes = reserve_for(max(map(size_of, staying)) + share_bytes)
    receivers = Counter(each.assignment.node for group in staying for each in group.placed)
    freed_bytes: Counter[bytes] = Counter()
    for group in leaving:
        freed_bytes.update({each.assignment.node: size_of(group) for each in group.placed})
    for node in facts.nodes:
        if node.report is not None and (count := receivers[node.node.id]):
            growth_bytes = max(0, count * (share_bytes - copying_bytes) - freed_bytes[node.node.id])
            needed_bytes = growth_bytes + count * copying_bytes + reserve_bytes
            if node.report.free_bytes < needed_bytes:
                raise BadRequest(
                    f"the data doesn't fit at a scale of {groups}: {node} needs {needed_bytes >> 20} MiB of free disk "
                    f"space, and has {node.report.free_bytes >> 20} MiB; delete keys, or enlarge its disk"
                )


def raise_replicas(facts: Facts, replicas: int) -> Change | None:
    check_replicas(replicas, facts.policy.replicas)
    if replicas == facts.policy.replicas:
        return None
    if not facts.policy.repairs:
        raise BadRequest("no replica can be added while repair is off; run `raftkv-ctl repair on` first")
    if facts.is_paused:
        raise BadRequest("no replica can be added while repair is paused, because over a third of the nodes are silent")
    _check_none_is_forming(facts)
    after = replace(facts, table=replace(facts.table, policy=facts.policy._replace(replicas=replicas)))
    _check_room(after)
    return Change(f"an operator raised the number of replicas to {replicas}", after.policy)


def _check_none_is_forming(facts: Facts) -> None:
    """Such a group would never join: it needs all its replicas for that, and only groups that have joined grow."""
    for group in facts.groups_in(SHARDKV, GroupState.FORMING):
        raise BadRequest(f"{group.id} is forming; repeat the command once `raftkv-ctl nodes` no longer waits for it")


def _check_room(facts: Facts) -> None:
    """A policy that can't be met would stop balancing permanently."""
    targets = Targets(facts)
    problem = _place_missing(facts, targets) or _place_groups(facts, targets, facts.policy.groups)
    if problem:
        raise BadRequest(f"the nodes have no room for {facts.policy.replicas} replicas per group: {problem}")


def _place_groups(facts: Facts, targets: Targets, groups: int) -> str | None:
    """Reserve the groups that don't exist yet. Return why they don't fit."""
    for number in range(len(facts.groups_in(SHARDKV, GroupState.FORMING, GroupState.ACTIVE)), groups):
        if isinstance(placed := targets.reserve(SHARDKV, (), facts.policy.replicas, number), str):
            return f"only {number} groups can be placed, not {groups}: {placed}"
    return None


def _place_missing(facts: Facts, targets: Targets) -> str | None:
    """Reserve the replicas that groups lack, or have on leaving nodes. Return why one doesn't fit."""
    leaving = _leaving(facts)
    for group in sorted(facts.groups, key=size_of, reverse=True):
        if group.state is not GroupState.ENDED:
            placed = targets.reserve(group.id.role, _staying(group, leaving), facts.policy.replicas, 0, size_of(group))
            if isinstance(placed, str):
                return f"{group.id} needs another replica, but {placed}"
    return None


def _leaving(facts: Facts) -> set[bytes]:
    return {each.node.id for each in facts.nodes if each.node.state is NodeState.LEAVING}


def _staying(group: GroupFacts, leaving: set[bytes]) -> list[NodeFacts]:
    return [each.node for each in group.placed if each.assignment.node not in leaving]


def is_named(node: Node, name: str) -> bool:
    return name.lower() == node.id.hex() or canonical(name) == canonical(node.address)


def named_nodes(facts: Facts, name: str) -> list[Node]:
    """Return the nodes with this address or ID. Decommissioned ones count only if there is no other."""
    table, lower = facts.table, name.lower()
    named = table.at_address(name) or [node for node in table.nodes.values() if node.id.hex() == lower]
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
    _check_evacuation(after, addresses, is_loss=not any(each.report for each in facts.nodes if each.node.id in leaving))
    return Change(f"an operator is decommissioning {names}", nodes=tuple(leaving.values()))


def _check_unambiguous(facts: Facts, nodes: list[Node]) -> None:
    """After a disk was replaced, its address stands for a lost node and for a healthy one."""
    named = [each for each in facts.nodes if each.node in nodes]
    if len(named) > 1 and not all(each.is_silent for each in named):
        listed = ", ".join(f"{each.node.id.hex()} is {'silent' if each.is_silent else 'up'}" for each in named)
        raise BadRequest(f"{nodes[0]} has had several data directories: {listed}; specify one by its ID")


def _check_evacuation(facts: Facts, addresses: Sequence[str], *, is_loss: bool) -> None:
    """Raise BadRequest unless all replicas of the leaving nodes can move.

    The replicas that groups still lack must fit as well, unless the nodes are lost anyway.
    """
    targets, leaving, names = Targets(facts), _leaving(facts), ", ".join(addresses)
    for group in sorted(facts.groups, key=size_of, reverse=True):
        if group.state in (GroupState.LEAVING, GroupState.ENDED):
            continue
        voters = len(group.placed) if is_loss else facts.policy.replicas
        placed = targets.reserve(group.id.role, _staying(group, leaving), voters, 0, size_of(group))
        if isinstance(placed, str):
            evicted = next((each for each in group.placed if each.assignment.node in leaving), None)
            if evicted is None:
                raise BadRequest(f"{names} can't be decommissioned: {group.id} needs another replica, but {placed}")
            also = "" if evicted.node.node.address in addresses else f" while {evicted.node} is leaving"
            raise BadRequest(f"{names} can't be decommissioned{also}: {evicted} has to move, but {placed}")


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
