"""Measure failover time: the longest gap between successful writes when a group loses its leader.

    python -m bench.failover [--times 10]

A client writes in a closed loop. The leader receives SIGKILL (the followers must detect the crash) or SIGTERM (it
transfers leadership first). Prints every gap and the medians, next to the limits of 2 s and 0.5 s respectively.
"""

from __future__ import annotations

import asyncio
import itertools
import statistics
import time
from collections.abc import Callable

from bench.common import (
    parser_of,
    temporary_cluster,
)
from bench.timeline import Timeline, longest_gap_s, recording
from raftkv.client.blocking.clients import SyncRaftKV
from tests.system.cluster import Cluster

BOUND_S = {"SIGKILL": 2.0, "SIGTERM": 0.5}


async def write_during(kv: SyncRaftKV, end_leader: Callable[[], object]) -> Timeline:
    numbers = itertools.count()

    async def put(kv: SyncRaftKV) -> None:
        await asyncio.to_thread(kv.put, b"key%d" % (next(numbers) % 100), b"value")

    async with recording([kv], put) as timeline:
        await asyncio.sleep(1.0)
        await asyncio.to_thread(end_leader)
        await asyncio.sleep(3.0)
    return timeline


def gap_s(cluster: Cluster, how: str) -> float:
    """End the leader under load, and return the longest time between two acknowledgements."""
    leader = cluster.leader(1)
    leader.wait_ready()
    with cluster.client() as kv:
        timeline = asyncio.run(write_during(kv, leader.kill if how == "SIGKILL" else leader.terminate))
    assert not timeline.errors, timeline.errors
    leader.start()
    time.sleep(1.0)
    first, *_, last = timeline
    return longest_gap_s(timeline, first.ended_s, last.ended_s)


def main() -> None:
    parser = parser_of(__doc__)
    parser.add_argument("--times", type=int, default=10)
    arguments = parser.parse_args()
    with temporary_cluster(arguments.data_dir) as cluster:
        for how, bound_s in BOUND_S.items():
            gaps_s = [gap_s(cluster, how) for _ in range(arguments.times)]
            shown = " ".join(f"{gap:.3f}" for gap in gaps_s)
            median_s = statistics.median(gaps_s)
            print(f"{how}: median {median_s:.3f} s (bound {bound_s} s), longest {max(gaps_s):.3f} s; all: {shown}")


if __name__ == "__main__":
    main()
