"""How long a shard is unavailable while it moves: for its last changes, whatever its size.

    python -m bench.stall [MEGABYTES …]      up to five sizes; 20 and 80 by default

One writer and one reader use the shard without a pause while it moves between real processes. What is measured is the
longest time without a successful write (or read), so it includes how the client finds the new owner, and whatever else
the machine does. The bar is a second, the goal a fifth of that.
"""

from __future__ import annotations

import asyncio
import itertools
import random
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from raftkv.client.controllers import Controllers
from raftkv.client.kv import RaftKV
from raftkv.client.tasks import gather_ordered
from raftkv.machines.slots import shard_of
from tests.system.cluster import Cluster, running, status_of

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


def longest_gap_s(times_s: Sequence[float], start_s: float, end_s: float) -> float:
    """Without a success, between `start_s` and `end_s`."""
    inside = [start_s, *(at for at in times_s if start_s < at < end_s), end_s]
    return max(after - before for before, after in itertools.pairwise(inside))


def keys_of(shard: int, count: int) -> list[bytes]:
    tag = next(b"{%d}" % number for number in itertools.count() if shard_of(b"{%d}" % number, SHARDS) == shard)
    return [tag + b"%d" % number for number in range(count)]


async def load(kv: RaftKV, keys: Sequence[bytes], rng: random.Random) -> None:
    for start in range(0, len(keys), 1_000):
        await gather_ordered([kv.put(key, rng.randbytes(VALUE_BYTES)) for key in keys[start : start + 1_000]], 32)


async def at_home(cluster: Cluster, gid: int, shard: int) -> None:
    """Until group `gid` serves the shard, and has told the source so."""
    while True:
        reports = [await status_of(process.address) for process in cluster.groups[gid]]
        if all([shard, "serving"] in report["shards"] and not report["migrations"] for report in reports):
            return
        await asyncio.sleep(0.1)


async def stall_of(cluster: Cluster, shard: int, megabytes: int) -> Stall:
    """Fill the shard, move it to group 2 under load, check some of it."""
    rng = random.Random(megabytes)
    keys = keys_of(shard, megabytes * 1_000_000 // VALUE_BYTES)
    written_s: list[float] = []
    read_s: list[float] = []
    stopped = False

    async def write(kv: RaftKV) -> None:
        while not stopped:
            await kv.put(rng.choice(keys), rng.randbytes(VALUE_BYTES))
            written_s.append(time.monotonic())

    async def read(kv: RaftKV) -> None:
        while not stopped:
            assert await kv.get(rng.choice(keys)) is not None
            read_s.append(time.monotonic())

    async def move() -> tuple[float, float]:
        nonlocal stopped
        try:
            await asyncio.sleep(QUIET_S)
            start_s = time.monotonic()
            async with Controllers(cluster.controller_addresses, timeout_s=30) as controllers:
                await controllers.move(shard, 2)
            await at_home(cluster, 2, shard)
            end_s = time.monotonic()
            await asyncio.sleep(QUIET_S)
            return start_s, end_s
        finally:
            stopped = True

    async with RaftKV(cluster.controller_addresses, timeout_s=30) as kv:
        await load(kv, keys, rng)
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(write(kv))
            tasks.create_task(read(kv))
            moved = tasks.create_task(move())
        start_s, end_s = moved.result()
    return Stall(
        megabytes,
        longest_gap_s(written_s, start_s - QUIET_S + 0.1, start_s),
        longest_gap_s(written_s, start_s, end_s + QUIET_S / 2),
        longest_gap_s(read_s, start_s, end_s + QUIET_S / 2),
        end_s - start_s,
        sum(start_s < at < end_s for at in written_s),
    )


def stalls_of(folder: Path, sizes: Sequence[int]) -> list[Stall]:
    """One move for each size, in megabytes, of another shard each time."""
    with running(Cluster(folder, groups=2, shards=SHARDS)) as cluster:

        async def measure() -> list[Stall]:
            async with Controllers(cluster.controller_addresses) as controllers:
                shards = (await controllers.query()).shards_of(1)
            return [await stall_of(cluster, shard, size) for shard, size in zip(shards, sizes, strict=False)]

        return asyncio.run(measure())


def main() -> None:
    with tempfile.TemporaryDirectory() as temporary:
        print(*stalls_of(Path(temporary), [int(word) for word in sys.argv[1:]] or [20, 80]), sep="\n")


if __name__ == "__main__":
    main()
