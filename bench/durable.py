"""Measure durable writes and linearizable reads on one group of three replicas, using the native protocol.

    python -m bench.durable [--connections 1,64,256] [--seconds 5] [--profile]

Starts a cluster on loopback and runs a closed loop (one request in flight per connection, 100-byte values, uniform
keys). Prints throughput, latency, and the three replicas' CPU time per operation next to its budget (see
docs/reference/performance.md). `--profile` samples the leader with py-spy and prints the profile. Absolute figures
depend on the machine; compare only ratios within one run.
"""

from __future__ import annotations

from bench.common import (
    parser_of,
    sampling,
    temporary_cluster,
)
from bench.native import Workload


def main() -> None:
    parser = parser_of(__doc__)
    parser.add_argument("--connections", default="1,64,256")
    parser.add_argument("--seconds", type=float, default=5.0)
    parser.add_argument("--keys", type=int, default=10_000)
    parser.add_argument("--operations", default="put,get")
    parser.add_argument("--profile", action="store_true")
    arguments = parser.parse_args()
    with temporary_cluster(arguments.data_dir) as cluster:
        workload, operations = Workload(cluster, arguments.keys), arguments.operations.split(",")
        for operation in operations:
            for connections in map(int, arguments.connections.split(",")):
                print(workload.measure(operation, connections, arguments.seconds, warm_up=False).text(), flush=True)
        if arguments.profile:
            for operation in operations:
                with sampling(cluster.leader(1)):
                    print(workload.measure(operation, 64, arguments.seconds, warm_up=False).text())


if __name__ == "__main__":
    main()
