"""Throughput and the CPU of each operation with one group of three replicas, two and four.

    python -m bench.groups [--groups 1,2,4] [--connections 64] [--seconds 6] [--keys 10000] [--operations put,get]

For each number of groups it starts a cluster of its own on loopback and loads all groups at once in a closed loop: so
many connections to the leader of each group, 100-byte values, uniform keys of the group's shards, from two processes a
group. Prints throughput, latency, and the CPU for each operation of all servers together: every group's replicas, and
the controllers; the leaders' part of it in brackets.

One group and its load keep two cores busy. On such a machine throughput can't grow with the groups, which take turns,
and latency grows with the connections; the CPU for each operation is what counts. It must not grow with the number of
groups: then groups on machines of their own add up.
"""

from __future__ import annotations

import os

from bench.common import (
    fill,
    parser_of,
    temporary_cluster,
    wait_idle,
)
from bench.native import Result, Workload

SHARDS = 12
"""Which one, two and four groups divide evenly."""
PROCESSES = 2
"""Of load, for each group."""


def main() -> None:
    parser = parser_of(__doc__)
    parser.add_argument("--groups", default="1,2,4")
    parser.add_argument("--connections", type=int, default=64, help=f"to each group; a multiple of {PROCESSES}")
    parser.add_argument("--operations", default="put,get")
    parser.add_argument("--seconds", type=float, default=6.0, help="for each of them, after a quarter of it to warm up")
    parser.add_argument("--keys", type=int, default=10_000)
    arguments = parser.parse_args()
    print(f"{os.cpu_count()} processors for the servers and the load", flush=True)
    first: dict[str, Result] = {}
    for groups in map(int, arguments.groups.split(",")):
        with temporary_cluster(arguments.data_dir, groups=groups, shards=SHARDS) as cluster:
            fill(cluster, arguments.keys)
            workload = Workload(cluster, arguments.keys, processes=PROCESSES)
            for operation in arguments.operations.split(","):
                wait_idle(cluster.processes)
                result = workload.measure(
                    operation, arguments.connections, arguments.seconds, servers=cluster.processes
                )
                one = first.setdefault(operation, result)
                print(
                    f"{groups} groups  {result.text(with_budget=False)}; "
                    f"beside the first: rate × {result.rate / one.rate:.2f}, CPU/op × {result.cpu_us / one.cpu_us:.2f}",
                    flush=True,
                )


if __name__ == "__main__":
    main()
