"""Measure how long planning and operators' commands block the controllers' leader, up to the largest cluster.

    python -m bench.planner [NODES/GROUPS …]

Prints the least CPU time of three calls, in milliseconds, for settled clusters with three replicas in three zones.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from dataclasses import replace

import msgpack

from raftkv.machines.nodes import operations
from raftkv.machines.nodes.planner import plan
from raftkv.protocol.replies.nodes import Departure, Repair, Report
from raftkv.protocol.typed import unpack
from tests.machines.nodes.large import LargeCluster

SIZES = ("16/16", "32/32", "64/64", "128/256", "128/1024")
GROWING_GROUPS_MAX = 768
"""More groups don't fit with five replicas."""


def cpu_ms(work: Callable[[], object]) -> float:
    times = []
    for _ in range(3):
        began_s = time.thread_time()
        work()
        times.append(time.thread_time() - began_s)
    return 1000 * min(times)


def costs(nodes: int, groups: int) -> dict[str, float]:
    cluster, empty = LargeCluster(nodes, groups, zones="abc"), LargeCluster(nodes, 1, zones="abc").facts()
    facts, reports = cluster.facts(), [msgpack.packb(report) for report in cluster.reports()]
    first, *others = (node.address for node in cluster.nodes[: nodes // 8])
    found = {
        "decoding one second of reports": cpu_ms(lambda: [unpack(Report, report) for report in reports]),
        "observing": cpu_ms(lambda: cluster.observer.observe(cluster.table, cluster.cluster, cluster.now_s)),
        "a plan": cpu_ms(lambda: plan(replace(facts, since_transfer_s=0.0))),
        "a plan with the search for leaders": cpu_ms(lambda: plan(facts)),
        "checking a scale to that size": cpu_ms(lambda: operations.scale(empty, groups)),
        "checking a decommission of an eighth": cpu_ms(
            lambda: operations.decommission(facts, Departure(first, False, tuple(others)))
        ),
    }
    cluster.apply(operations.set_repair(facts, Repair(True, 1000)))
    cluster.down = {node.id for node in cluster.nodes if node.zone == "c"}
    outage = cluster.run(30)
    found["a plan while a zone is down"] = cpu_ms(lambda: plan(outage))
    cluster = LargeCluster(nodes, min(groups, GROWING_GROUPS_MAX), zones="abc")
    facts = cluster.facts()
    found["checking --replicas 5"] = cpu_ms(lambda: operations.raise_replicas(facts, 5))
    cluster.apply(operations.raise_replicas(facts, 5))
    growing = cluster.facts()
    found["a plan while all groups grow"] = cpu_ms(lambda: plan(growing))
    return found


def main() -> None:
    sizes = sys.argv[1:] or SIZES
    columns = [costs(*map(int, size.split("/"))) for size in sizes]
    print(f"{'nodes/groups':40}", *(f"{size:>9}" for size in sizes))
    for name in columns[0]:
        print(f"{name:40}", *(f"{column[name]:9.0f}" for column in columns))


if __name__ == "__main__":
    main()
