"""The placement that a cluster of nodes must reach, and keep, once the faults have ended."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import TYPE_CHECKING

from raftkv.machines.nodes.scaling import coordinators_for
from raftkv.node.directory import DAMAGED_SUFFIX
from raftkv.node.redis_port import INTERVAL_S
from raftkv.protocol.node_records import SHARDKV, AssignmentState, GroupState, NodeState
from raftkv.sim.network import SimTransport
from raftkv.sim.nodes.machine import ChildProcess
from raftkv.sim.workloads.redis_user import REDIS_PORT

if TYPE_CHECKING:
    from raftkv.sim.nodes.cluster import NodeCluster

QUIET_S = 3.0
"""How long there must be no decision, beyond the time that balancing waits."""


def problems(cluster: NodeCluster) -> Iterator[str]:
    """Yield what is still wrong, under the name of its invariant. Only the first item is meaningful."""
    census = cluster.census
    if cluster.world.scheduler.now - census.decided_s < census.table.policy.repair_after_ms / 1000 + QUIET_S:
        yield "DecisionsEnd: the reconciler is still making decisions"
    yield from (f"FullRedundancy: {text}" for text in missing_replicas(cluster))
    yield from (f"ScaleIsReached: {text}" for text in _wrong_groups(cluster))
    yield from (f"NothingIsLeftOver: {text}" for text in _leftovers(cluster))
    yield from (f"MemoryIsBounded: {text}" for text in _growth(cluster))
    yield from (f"PlacementIsBalanced: {text}" for text in _imbalances(cluster))
    yield from (f"ForwardingSettles: {text}" for text in _unsettled_forwarders(cluster))


def _unsettled_forwarders(cluster: NodeCluster) -> Iterator[str]:
    """Name the nodes that have yet to disconnect their Redis clients because of an earlier fault or move."""
    for machine in cluster.machines:
        if machine.kernel is not None and len(machine.kernel.acceptors(REDIS_PORT)) > 1:
            yield f"several processes of {machine} accept its Redis clients"
        if machine.forwards and machine.node is not None and (port := machine.node._redis) is not None:
            proxy = port.proxy
            connection = None if proxy._target is None else proxy._target._connection
            link = None if connection is None else connection._transport
            if any(child.group.role == SHARDKV for child in machine.children):
                yield f"{machine} forwards, although it has a gateway"
            elif not isinstance(link, SimTransport) or link.gone or link.into.sender.gone:
                yield f"{machine} has lost its connection to the daemon for its clients"
            elif proxy._loop.time() - proxy._served_s > 2 * INTERVAL_S:
                yield f"{machine} has not found its daemon ready lately"


def missing_replicas(cluster: NodeCluster) -> Iterator[str]:
    census = cluster.census
    undamaged = {each.store for each in cluster.children if each.replica and not each.replica.store.integrity.damage}
    running = {child.store for child in cluster.children} - (census.lost - (census.suspected & undamaged))
    for group_id, state in census.table.groups.values():
        voters = census.group(group_id).voters
        living = len(running.intersection(voters))
        if state is not GroupState.ENDED and not living == len(voters) == census.table.policy.replicas:
            yield f"{group_id} has {len(voters)} voters, of which {living} are intact and running"


def _wrong_groups(cluster: NodeCluster) -> Iterator[str]:
    census = cluster.census
    if len(census.joined) != census.table.policy.groups or not census.coordinators:
        yield f"groups {census.joined} and coordinators {census.coordinators} at scale {census.table.policy.groups}"
    if len(census.coordinators) < coordinators_for(len(census.joined)) and not cluster.scenario.nodes.replicas_max:
        yield f"coordinators {census.coordinators} for groups {census.joined}"
    for group, state in census.table.groups.values():
        if state is not GroupState.ACTIVE and (state is not GroupState.ENDED or group.role == SHARDKV):
            yield f"{group} is {state.name.lower()}"


def _leftovers(cluster: NodeCluster) -> Iterator[str]:
    table = cluster.census.table
    for row in table.assignments.values():
        if row.state is not AssignmentState.ACTIVE:
            yield f"{row.directory} on {table.nodes[row.node]} is {row.state.name.lower()}"
    present = set()
    for machine in cluster.machines:
        node = machine.node
        if node is None or node.file.id not in table.nodes:
            yield f"the node of {machine} is not running, or not registered"
            continue
        present.add(node.file.id)
        assigned = sorted(row.directory for row in table.of_node(node.file.id))
        if (running := sorted(child.directory for child in machine.children)) != assigned:
            yield f"{machine} runs {running}, but has the assignments {assigned}"
        names = [name for name in machine.volume.data.entries if not name.endswith(DAMAGED_SUFFIX)]
        known = {*assigned, *cluster.census.abandoned}
        if stray := [name for name in names if name in machine.volume.launches and name not in known]:
            yield f"{machine} still has {stray}"
    for each in table.nodes.values():
        if each.state is not NodeState.REMOVED and (each.state is not NodeState.ACTIVE or each.id not in present):
            yield f"node {each} ({each.id.hex()}) is {each.state.name.lower()}"


def _growth(cluster: NodeCluster) -> Iterator[str]:
    """A process that runs for years must forget the replicas and groups that are gone."""
    table = cluster.census.table
    for machine in cluster.machines:
        if machine.node is not None and (gone := machine.node._warned.keys() & machine.volume.launches.keys()):
            yield f"the node of {machine} remembers {sorted(gone)}"
    for child in cluster.children:
        if (reconciler := child.reconciler) is not None:
            restarts = () if reconciler._observer is None else reconciler._observer._restarts
            if stale := [*(reconciler._refusals.keys() - table.groups.keys()), *set(restarts) - set(table.assignments)]:
                yield f"the reconciler on {child.host} remembers {stale}"


def _imbalances(cluster: NodeCluster) -> Iterator[str]:
    """Each zone holds a replica of every group, so only the nodes of one zone are comparable."""
    table, children = cluster.census.table, cluster.children
    active = [node for node in table.nodes.values() if node.state is NodeState.ACTIVE]
    zones = sorted({node.zone.lower() for node in active})
    is_zoned = len(zones) >= 2 and table.policy.replicas >= 3
    if is_zoned:
        for (group, zone), count in Counter((child.group, child.machine.zone) for child in children).items():
            if count > (table.policy.replicas // 2 if len(zones) >= 3 else table.policy.replicas - 1):
                yield f"zone {zone} has {count} replicas of {group}"
    kinds: dict[str, list[ChildProcess]] = {
        "replicas": children,
        "shardkv replicas": [child for child in children if child.group.role == SHARDKV],
        "leaders": [child for child in children if child.replica is not None and child.replica.is_leader],
    }
    for kind, counted in kinds.items():
        counts = Counter(child.machine.address for child in counted)
        for zone in zones if is_zoned else [""]:
            peers = {node.address: counts[node.address] for node in active if zone in ("", node.zone.lower())}
            if max(peers.values()) - min(peers.values()) > 1:
                yield f"the numbers of {kind} are {peers}"
