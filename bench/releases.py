"""Compare the rate and server CPU of put and get between releases, or between installations.

    python -m bench.releases [--bursts 10] [--seconds 2] [--limit 5] [--transactions] [VENV ...]

Each candidate gets a cluster on loopback, and the clusters take turns under short bursts of load. Without arguments,
the candidates are this source and release 0.6.0 from git's history. Otherwise they are the installations in the given
virtual environments, for example one for each Python version. The first candidate runs twice: the difference between
its two clusters is the noise. Ratios are medians of the per-round ratios to the first candidate. The last
column counts the rounds whose CPU per operation exceeds the first candidate's by more than `--limit` percent.

`put` and `get` use the native protocol. `SET` and `GET` use the Redis gateway, and need redis-benchmark. With
`--transactions`, the clusters have two groups and coordinators, and the load is `raftkv bench --scenario txn`.
"""

from __future__ import annotations

import asyncio
import shutil
import statistics
import tempfile
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from unittest.mock import patch

from bench.common import cpu_s, parser_of
from bench.compare.loads import redis_test
from bench.compare.measurements import Cell
from bench.compare.sdk_loads import GROUPS, raftkv_bench
from bench.native import Workload
from tests.compatibility.old_release import VERSION, old_environment
from tests.system.cluster import Cluster, running

CONNECTIONS = 64
KEYS = 10_000
REDIS_RATES = {"SET": 15_000, "GET": 30_000}
"""Typical requests per second: redis-benchmark takes a count, not a duration."""


def burst(cluster: Cluster, operation: str, seconds: float) -> tuple[float, float]:
    """Return the operations per second, and the CPU of all replicas and coordinators per operation in µs."""
    if operation == "txn":
        servers = [each.pid for group in (cluster.coordinators, *cluster.groups.values()) for each in group]
        load = raftkv_bench(tuple(cluster.controller_addresses), servers, Cell("txn", CONNECTIONS, 0), 0, seconds)
        figures, servers_s, _ = asyncio.run(load)
        return figures.rate, servers_s / (figures.rate * seconds) * 1e6
    if operation in REDIS_RATES:
        port, requests = cluster.leader(1).redis_port, int(seconds * REDIS_RATES[operation])
        before_s = cpu_s(cluster.groups[1])
        rate = redis_test(port, operation.lower(), CONNECTIONS, requests, KEYS).rate
        return rate, (cpu_s(cluster.groups[1]) - before_s) / requests * 1e6
    result = Workload(cluster, KEYS).measure(operation, CONNECTIONS, seconds, warm_up=False)
    assert not result.errors, result.errors
    return result.rate, result.cpu_us


def start(stack: ExitStack, candidate: str | Path, data_dir: str | None, has_coordinators: bool) -> Cluster:
    """Start a cluster of a virtual environment, of "this" source or of the baseline release."""
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=data_dir)))
    cluster = Cluster(folder, groups=GROUPS, coordinators=3) if has_coordinators else Cluster(folder, redis="plain")
    if isinstance(candidate, Path):
        with patch("tests.system.cluster._DAEMON", [str(candidate / "bin/python"), "-P"]):
            return stack.enter_context(running(cluster))
    return stack.enter_context(running(cluster, environment=old_environment() if candidate == VERSION else None))


def summary(values: Sequence[float], baseline: Sequence[float], unit: str) -> str:
    ratio = statistics.median(value / base for value, base in zip(values, baseline, strict=True))
    spread = f"({min(values):,.0f} … {max(values):,.0f})"
    return f"{statistics.median(values):8,.0f}{unit} ×{ratio:.2f} {spread:19}"


def main() -> None:
    parser = parser_of(__doc__)
    parser.add_argument("--bursts", type=int, default=10)
    parser.add_argument("--seconds", type=float, default=2.0)
    parser.add_argument("--limit", type=float, default=5.0, metavar="PERCENT")
    parser.add_argument("--transactions", action="store_true")
    parser.add_argument("venvs", metavar="VENV", type=Path, nargs="*")
    arguments = parser.parse_args()
    candidates = arguments.venvs or ["this", VERSION]
    named = [*((str(candidate), candidate) for candidate in candidates), (f"{candidates[0]} again", candidates[0])]
    width = max(len(name) for name, _ in named)
    single_key = ("put", "get", *(REDIS_RATES if shutil.which("redis-benchmark") else ()))
    with ExitStack() as stack:
        clusters = {name: start(stack, each, arguments.data_dir, arguments.transactions) for name, each in named}
        for operation in ("txn",) if arguments.transactions else single_key:
            found: dict[str, list[tuple[float, float]]] = {name: [] for name in clusters}
            for number in range(arguments.bursts + 1):
                for name, cluster in list(clusters.items())[:: 1 if number % 2 else -1]:
                    result = burst(cluster, operation, arguments.seconds)
                    if number:  # the first one warms up
                        found[name].append(result)
            first_rates, first_cpu_us = zip(*found[named[0][0]], strict=True)
            for name, results in found.items():
                rates, cpu_us = zip(*results, strict=True)
                rate, cpu = summary(rates, first_rates, "/s"), summary(cpu_us, first_cpu_us, " µs CPU")
                over = sum(100 * (a / b - 1) > arguments.limit for a, b in zip(cpu_us, first_cpu_us, strict=True))
                print(f"{operation}  {name:{width}} {rate} {cpu} {over} over the limit", flush=True)


if __name__ == "__main__":
    main()
