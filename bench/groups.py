"""Measure throughput and CPU time per operation with one, two and four groups of three replicas.

    python -m bench.groups [--groups 1,2,4] [--connections 64] [--seconds 6] [--keys 10000] [--operations put,get]

For each group count it starts a cluster on loopback and loads all groups concurrently in a closed loop: `--connections`
to each leader, 100-byte values, uniform keys from the group's shards, two load processes per group. Prints throughput,
latency, and the CPU time per operation of all replicas and controllers, with the leaders' share in brackets.

One group and its load saturate two cores. On a two-core machine, more groups therefore can't raise throughput, and
latency grows with the number of connections. The relevant figure is CPU time per operation. It must not grow with the
number of groups, so that throughput scales when each group has its own machines.
"""

from __future__ import annotations

from bench.common import (
    fill,
    parser_of,
    temporary_cluster,
    wait_idle,
)
from bench.native import Result, Workload
from raftkv.protocol.runtime.cpus import usable_cpus

SHARDS = 12
"""Which one, two and four groups divide evenly."""
PROCESSES = 2
"""Of load, for each group."""


def main() -> None:
    parser = parser_of(__doc__)
    parser.add_argument("--groups", default="1,2,4")
    parser.add_argument("--connections", type=int, default=64, help=f"connections per group; a multiple of {PROCESSES}")
    parser.add_argument("--operations", default="put,get")
    parser.add_argument("--seconds", type=float, default=6.0, help="duration of each run; warm-up adds 25 %%")
    parser.add_argument("--keys", type=int, default=10_000)
    arguments = parser.parse_args()
    print(f"{usable_cpus()} processors for the servers and the load", flush=True)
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
