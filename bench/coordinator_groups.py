"""Compare the CPU per cross-group transaction of real daemons with one coordinator group, and with two.

    python -m bench.coordinator_groups [--rounds 5] [--seconds 3]

Two clusters of four single-replica groups take turns under the transactions of `bench.simulated_cores`. With few cores
the rate can't grow, so the figure is the CPU of the busiest process, which limits a cluster with a core for each.
Ratios are medians of the per-round ratios.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial

import uvloop

from bench.common import cpu_s, map_of, parser_of, temporary_cluster
from bench.releases import CONNECTIONS, summary
from bench.simulated_cores import tags_by_group, two_keys, update
from raftkv.client.kv import RaftKV
from tests.ports import free_port
from tests.system.cluster import Cluster, Process
from tests.waiting import wait_until

GROUPS = 4


@contextmanager
def cluster_with(coordinator_groups: int, data_dir: str | None) -> Iterator[Cluster]:
    with temporary_cluster(data_dir, groups=GROUPS, replicas=1, controllers=1, coordinators=1, shards=16) as cluster:
        for gid in range(2, coordinator_groups + 1):
            address = f"127.0.0.1:{free_port()}"
            arguments = ["coordinator", "--gid", str(gid), "--id", "0", "--listen", address, "--peers", f"0={address}"]
            arguments += ["--controllers", cluster.addresses]
            cluster.coordinators.append(Process(f"coordinator{gid}", arguments, address, cluster.folder))
            cluster.coordinators[-1].start()
        with cluster.admin() as admin:
            wait_until(lambda: len(admin.coordinators()) == coordinator_groups)
        yield cluster


async def load(cluster: Cluster, tags: dict[int, list[bytes]], seconds: float) -> int:
    """Return the number of commits."""
    deadline_s = time.monotonic() + seconds

    async def user(number: int) -> int:
        rng, commits = random.Random(), 0
        while time.monotonic() < deadline_s:
            await kv.run_transaction(partial(update, two_keys(tags, str(number), rng)))
            commits += 1
        return commits

    async with RaftKV(cluster.controller_addresses) as kv:
        return sum(await asyncio.gather(*map(user, range(CONNECTIONS))))


def burst(cluster: Cluster, seconds: float) -> tuple[float, float]:
    """Return the CPU per transaction in µs: of the busiest process, and of all."""
    before_s = [cpu_s([each]) for each in cluster.processes]
    commits = uvloop.run(load(cluster, tags_by_group(map_of(cluster)), seconds))
    used_s = [cpu_s([each]) - first_s for each, first_s in zip(cluster.processes, before_s, strict=True)]
    return 1e6 * max(used_s) / commits, 1e6 * sum(used_s) / commits


def main() -> None:
    parser = parser_of(__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=3.0)
    arguments = parser.parse_args()
    with ExitStack() as stack:
        clusters = [stack.enter_context(cluster_with(count, arguments.data_dir)) for count in (1, 2)]
        rounds = [[burst(cluster, arguments.seconds) for cluster in clusters] for _ in range(arguments.rounds)]
    for column, name in enumerate(("busiest process", "all processes")):
        one, two = ([each[position][column] for each in rounds] for position in range(2))
        print(f"{name:16} one group:{summary(one, one, ' µs')} two:{summary(two, one, ' µs')}")


if __name__ == "__main__":
    main()
