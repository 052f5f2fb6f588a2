"""Measure how long a migrating shard is unavailable. It is frozen only for its final changes, regardless of its size.

    python -m bench.stall [MEGABYTES …]      up to five sizes; 20 and 80 by default

One writer and one reader use the shard continuously while it migrates between real processes. The result is the longest
gap between successful writes (or reads). It includes the client's time to find the new owner, and any other activity on
the machine. The limit is 1 s, and the goal is 0.2 s.
"""

from __future__ import annotations

import asyncio
import itertools
import random
import time
from typing import NamedTuple

from bench.common import (
    map_of,
    parser_of,
    temporary_cluster,
)
from bench.timeline import longest_gap_s, recording
from raftkv.client.admin.controllers import Controllers
from raftkv.client.kv import RaftKV
from raftkv.client.tasks import gather_ordered
from raftkv.machines.slots import shard_of
from tests.system.cluster import Cluster, status_of

VALUE_BYTES = 10_000
SHARDS = 10
QUIET_S = 2.0
"""How long the same load runs before and after the move."""


class Stall(NamedTuple):
    """The longest gaps between successes: of writes while nothing moves, and of writes and reads during the move."""

    megabytes: int
    quiet_s: float
    write_s: float
    read_s: float
    move_s: float
    writes: int

    def __str__(self) -> str:
        return (
            f"{self.megabytes:4} MB: moved in {self.move_s:5.1f} s, {self.writes} writes meanwhile; longest gap "
            f"between writes {1000 * self.write_s:4.0f} ms, reads {1000 * self.read_s:4.0f} ms "
            f"(quiet: {1000 * self.quiet_s:.0f} ms)"
        )


def keys_of(shard: int, count: int) -> list[bytes]:
    tag = next(b"{%d}" % number for number in itertools.count() if shard_of(b"{%d}" % number, SHARDS) == shard)
    return [tag + b"%d" % number for number in range(count)]


async def at_home(cluster: Cluster, gid: int, shard: int) -> None:
    """Wait until group `gid` serves the shard and has confirmed that to the source."""
    while True:
        reports = [await status_of(process.address) for process in cluster.groups[gid]]
        if all([shard, "serving"] in report["shards"] and not report["migrations"] for report in reports):
            return
        await asyncio.sleep(0.1)


async def stall_of(cluster: Cluster, shard: int, megabytes: int, writers: int = 1) -> Stall:
    """Fill the shard, and move it to group 2 under load."""
    rng = random.Random(megabytes)
    keys = keys_of(shard, megabytes * 1_000_000 // VALUE_BYTES)

    async def write(kv: RaftKV) -> None:
        await kv.put(rng.choice(keys), rng.randbytes(VALUE_BYTES))

    async def read(kv: RaftKV) -> None:
        assert await kv.get(rng.choice(keys)) is not None

    async with RaftKV(cluster.controller_addresses, timeout_s=30) as kv:
        await gather_ordered((kv.put(key, rng.randbytes(VALUE_BYTES)) for key in keys), 32)
        async with recording([kv] * writers, write) as writes, recording([kv], read) as reads:
            await asyncio.sleep(QUIET_S)
            start_s = time.monotonic()
            async with Controllers(cluster.controller_addresses, timeout_s=30) as controllers:
                await controllers.move(shard, 2)
            await at_home(cluster, 2, shard)
            end_s = time.monotonic()
            await asyncio.sleep(QUIET_S)
    assert not writes.errors + reads.errors, writes.errors + reads.errors
    return Stall(
        megabytes,
        longest_gap_s(writes, start_s - QUIET_S + 0.1, start_s),
        longest_gap_s(writes, start_s, end_s + QUIET_S / 2),
        longest_gap_s(reads, start_s, end_s + QUIET_S / 2),
        end_s - start_s,
        sum(start_s < one.ended_s < end_s for one in writes),
    )


def main() -> None:
    parser = parser_of(__doc__)
    parser.add_argument(
        "megabytes", type=int, nargs="*", default=[20, 80], help="shard sizes; each size migrates a different shard"
    )
    arguments = parser.parse_args()
    with temporary_cluster(arguments.data_dir, groups=2, shards=SHARDS) as cluster:
        for shard, megabytes in zip(map_of(cluster).shards_of(1), arguments.megabytes, strict=False):
            print(asyncio.run(stall_of(cluster, shard, megabytes)), flush=True)


if __name__ == "__main__":
    main()
