"""Measure the Redis gateway of one group of three replicas with redis-benchmark.

    python -m bench.redis_gateway [--connections 1,64,256] [--requests 50000] [--pipeline 16] [--profile]

Starts a cluster on loopback and runs redis-benchmark (Debian's redis-tools) against the leader: 100-byte values,
uniform keys, closed loop. One more run uses 64 connections with `--pipeline` requests in flight on each. Prints
throughput, latency, and the three replicas' CPU time per operation next to its budget (see docs/performance.md).
Pipelining must reach 3 times the rate of 64 unpipelined connections. `--profile` samples the leader with py-spy.
Absolute figures depend on the machine; compare only ratios within one run.
"""

from __future__ import annotations

import shutil
import sys

from bench.common import (
    cpu_s,
    parser_of,
    sampling,
    temporary_cluster,
)
from bench.compare.loads import redis_test
from bench.native import BUDGET_US
from tests.system.cluster import Cluster

BUDGET_OF = {"set": "put", "get": "get"}
PIPELINE_CONNECTIONS = 64
PIPELINE_BAR = 3.0


def measure(cluster: Cluster, operation: str, connections: int, requests: int, keys: int, pipeline: int) -> float:
    """Print a line of figures, and return the requests per second."""
    group = cluster.groups[1]
    leader = cluster.leader(1)
    before_s, leader_before_s = cpu_s(group), cpu_s([leader])
    figures = redis_test(leader.redis_port, operation, connections, requests, keys, pipeline)
    used_s, leader_s = cpu_s(group) - before_s, cpu_s([leader]) - leader_before_s
    budget = BUDGET_US.get((BUDGET_OF.get(operation, ""), connections), "") if pipeline == 1 else ""
    print(
        f"{operation:5} {connections:4} × {pipeline:2} {figures.rate:9,.0f}/s  "
        f"mean {figures.mean_ms:6.2f} ms  p99 {figures.p99_ms:6.2f} ms  "
        f"CPU/op {used_s / requests * 1e6:6.1f} µs (leader {leader_s / requests * 1e6:5.1f})  {budget}",
        flush=True,
    )
    return figures.rate


def main() -> None:
    parser = parser_of(__doc__)
    parser.add_argument("--connections", default="1,64,256")
    parser.add_argument("--operations", default="set,get")
    parser.add_argument("--requests", type=int, default=50_000)
    parser.add_argument("--keys", type=int, default=10_000)
    parser.add_argument("--pipeline", type=int, default=16)
    parser.add_argument("--profile", action="store_true")
    arguments = parser.parse_args()
    if shutil.which("redis-benchmark") is None:
        sys.exit("bench.redis_gateway: redis-benchmark not found; on Debian and Ubuntu: apt-get install redis-tools")
    requests, keys = arguments.requests, arguments.keys
    with temporary_cluster(arguments.data_dir, redis="plain") as cluster:
        for operation in arguments.operations.split(","):
            rates = {
                connections: measure(cluster, operation, connections, min(requests, 2_000 * connections), keys, 1)
                for connections in map(int, arguments.connections.split(","))
            }
            pipelined = measure(cluster, operation, PIPELINE_CONNECTIONS, requests * 2, keys, arguments.pipeline)
            if PIPELINE_CONNECTIONS in rates:
                ratio = pipelined / rates[PIPELINE_CONNECTIONS]
                verdict = "met" if ratio >= PIPELINE_BAR else "missed"
                print(f"{operation:5} pipelined: {ratio:.2f} × the rate (≥ {PIPELINE_BAR:g}: {verdict})", flush=True)
        if arguments.profile:
            for operation in arguments.operations.split(","):
                with sampling(cluster.leader(1)):
                    measure(cluster, operation, 64, requests, keys, 1)


if __name__ == "__main__":
    main()
