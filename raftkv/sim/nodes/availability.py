"""Which groups of a cluster of nodes must serve requests: those with a majority on healthy machines."""

from __future__ import annotations

from raftkv.machines.nodes.facts import FREE_BYTES_MIN
from raftkv.sim.availability import Working
from raftkv.sim.nodes.cluster import NodeCluster
from raftkv.sim.nodes.machine import Machine


def working_groups(cluster: NodeCluster, is_hasty: bool) -> Working:
    """A hasty client is served only while all machines are healthy or off: a slow one may keep a leadership."""
    census, children = cluster.census, cluster.children
    healthy = [child for child in children if _is_healthy(child.machine) and child.store not in census.lost]
    if is_hasty and len(healthy) < len(children):
        return {}
    working = {}
    for group_id in census.table.groups:
        voters = census.group(group_id).voters
        replicas = [child.replica for child in healthy if child.store in voters and child.replica is not None]
        if 2 * len(replicas) > len(voters):
            working[group_id] = max(replicas, key=lambda replica: replica.applied_index)
    return working


def _is_healthy(machine: Machine) -> bool:
    volume = machine.volume
    return not machine.ailments and volume.media.capacity_bytes is None and volume.free_bytes >= FREE_BYTES_MIN
