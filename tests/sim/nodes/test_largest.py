"""A simulated cluster of 128 nodes and 128 groups loses a machine, and repairs it under one leader of the controllers.

`python -m tests.sim.nodes.test_largest` also charges each daemon its real CPU time, so that a slow planner would cause
an election. The test doesn't, because its verdict must not depend on the machine; `test_cost.py` counts calls instead.
"""

from __future__ import annotations

import gc
import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial

import pytest

from raftkv.client.admin import nodes
from raftkv.protocol.limits import COORDINATORS_MAX
from raftkv.protocol.node_records import CONTROLLERS, NODES_MAX
from raftkv.sim.nodes.cluster import NodeCluster
from raftkv.sim.nodes.convergence import missing_replicas
from raftkv.sim.probes import Probes, listening
from tests.sim.nodes.ablations import directed

GROUPS = 128
PHASE_S_MAX = 200


def run_until(cluster: NodeCluster, condition: Callable[[], object]) -> float:
    scheduler = cluster.world.scheduler
    began_s = scheduler.now
    while not condition():
        scheduler.run_until(scheduler.now + 0.5)
        assert not cluster.violations and scheduler.now < began_s + PHASE_S_MAX, cluster.events[-5:]
    return scheduler.now - began_s


def lose_a_machine(cpu_clock: Callable[[], float] | None = None) -> None:
    scenario = directed(machines=NODES_MAX, repair_after_s=8)
    plan = replace(scenario.cluster, shards=4 * GROUPS, snapshot_entries=(1e4, 1e4), snapshot_kib=(1024, 1024))
    cluster = NodeCluster("1", replace(scenario, cluster=plan), Probes())
    cluster.world.cpu_clock, census = cpu_clock, cluster.census

    def is_redundant() -> bool:
        return not any(missing_replicas(cluster))

    def controllers() -> list:
        return [child for child in cluster.children if child.group == CONTROLLERS and child.replica is not None]

    def term() -> int:
        return max(child.replica.raft.term for child in controllers())

    try:
        cluster.start()
        run_until(cluster, lambda: cluster.joined and len(census.table.nodes) == NODES_MAX)
        first_term = term()
        cluster.human.run(f"scale {GROUPS}", partial(nodes.scale, groups=GROUPS))
        took_s = run_until(cluster, lambda: len(census.coordinators) == COORDINATORS_MAX and is_redundant())
        print(f"{len(census.joined)} groups and {len(census.coordinators)} coordinator groups after {took_s:.0f} s")
        assert len(census.joined) == GROUPS
        run_until(cluster, lambda: cluster.probes.hits.get("nodes: leaders balanced"))
        machine = next(child.machine for child in controllers() if not child.replica.is_leader)
        lost = sorted(child.directory for child in machine.children)
        machine.power_off()
        census.lost.update(census.stores_on(machine.volume))
        cluster.machines.remove(machine)
        took_s = run_until(cluster, is_redundant)
        print(
            f"replaced {', '.join(lost)} after {took_s:.0f} s; the controllers' term was {first_term}, and is {term()}"
        )
        assert term() == first_term
    finally:
        cluster.dispose()


@pytest.mark.release
@pytest.mark.timeout(3600)
def test_lost_machine_is_repaired_without_an_election() -> None:
    with listening(Probes(), None):
        lose_a_machine()


if __name__ == "__main__":
    gc.disable()  # a collection of all daemons' objects would be charged to one of them
    with listening(Probes(), None):
        lose_a_machine(time.thread_time)
