"""Measure latency during rebalancing from 3 to 6 to 2 groups, under an open-loop load at 30 % of capacity.

    python -m bench.resharding [--seconds 10] [--replicas 3] [--megabytes 24] [-o chart.png]

Starts and fills a cluster on loopback (six groups, three of them joined). A closed loop measures the capacity. An open
loop then starts operations at fixed times, cycling through the shards. Latency counts from the scheduled start, which
avoids coordinated omission. An operation with an unknown outcome is counted separately, never as successful. Three more
groups join, then all but two leave. `--seconds` is the length of each steady period between the changes.

For shards that don't migrate, it prints p50 and p99 next to those of the preceding steady period. For migrating shards,
it prints the longest gap between successful operations. All groups, the migrations and this script share one machine's
CPUs, so the ratios are more meaningful than the absolute figures. With few cores, `--replicas 1` shows the cost of
replication. "Processors busy" counts only the daemons, not this script.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import math
import random
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from typing import NamedTuple

import uvloop

from bench.common import (
    cpu_s,
    parser_of,
)
from bench.timeline import Done, Latency, Timeline, gc_paused, longest_gap_s, recording
from raftkv.bench.generator import Schedule
from raftkv.client.admin.controllers import Controllers
from raftkv.client.kv import RaftKV
from raftkv.client.tasks import gather_ordered
from raftkv.machines.slots import shard_of
from tests.system.cluster import Cluster, running, status_of

SHARDS = 12
VALUE_BYTES = 1_000
WRITE_SHARE = 0.5
CLOSED_LOOP_USERS = 32
LOAD_SHARE = 0.3
TIMEOUT_S = 10.0
ARRIVAL_TIMEOUT_S = 300.0
LOOK_S = 0.2
BAR = 2.0
"""p99 of the shards that don't move, over the quiet p99."""


class Calm(NamedTuple):
    """A time in which nothing moved; how many processors the daemons kept busy."""

    start_s: float
    end_s: float
    busy: float


@dataclass
class Change:
    """A change of the map: from when, until every shard had arrived; which moved; how many processors were busy with it
    and with the load."""

    text: str
    start_s: float
    end_s: float
    moved: frozenset[int]
    busy: float


def keys_by_shard(count: int) -> list[list[bytes]]:
    keys: list[list[bytes]] = [[] for _ in range(SHARDS)]
    for number in range(count):
        key = b"key%08d" % number
        keys[shard_of(key, SHARDS)].append(key)
    return keys


async def calm_of(cluster: Cluster, seconds: float) -> Calm:
    start_s, used_s = time.monotonic(), cpu_s(cluster.processes)
    await asyncio.sleep(seconds)
    took_s = time.monotonic() - start_s
    return Calm(start_s, start_s + took_s, (cpu_s(cluster.processes) - used_s) / took_s)


async def change(
    cluster: Cluster, controllers: Controllers, text: str, *, join: Sequence[int] = (), leave: Sequence[int] = ()
) -> Change:
    """Change the map, and wait until its shards have arrived and are released where they were."""
    before = await controllers.query()
    start_s, used_s = time.monotonic(), cpu_s(cluster.processes)
    if join:
        await controllers.join({gid: [process.address for process in cluster.groups[gid]] for gid in join})
    if leave:
        await controllers.leave(leave)
    after = await controllers.query()
    moved = frozenset(shard for shard in range(SHARDS) if before.owner(shard) != after.owner(shard))
    while time.monotonic() < start_s + ARRIVAL_TIMEOUT_S:
        reports = await asyncio.gather(*(status_of(group[0].address) for group in cluster.groups.values()))
        if all(report["shards"] == [[s, "serving"] for s in after.shards_of(report["gid"])] for report in reports):
            took_s = time.monotonic() - start_s
            return Change(text, start_s, start_s + took_s, moved, (cpu_s(cluster.processes) - used_s) / took_s)
        await asyncio.sleep(LOOK_S)
    raise AssertionError(f"{text}: the migrations did not finish within {ARRIVAL_TIMEOUT_S:g} s")


def report(timeline: Timeline, changes: Sequence[Change], calms: Sequence[Calm]) -> Iterator[str]:
    """Yield the figures as lines. The tag of a request is its shard."""

    def gap_ms(shard: int, during: Calm | Change) -> float:
        return 1000 * longest_gap_s((one for one in timeline if one.tag == shard), during.start_s, during.end_s)

    def shown(latency: Latency) -> str:
        return f"{latency.requests} operations, p50 {latency.p50_ms:.1f} ms, p99 {latency.p99_ms:.1f} ms"

    for each, calm in zip(changes, calms, strict=True):
        quiet = Latency.of(timeline.due((calm.start_s, calm.end_s)))
        longest_ms = max(gap_ms(shard, calm) for shard in range(SHARDS))
        yield f"quiet: {shown(quiet)}; longest gap of a shard {longest_ms:.0f} ms; {calm.busy:.2f} processors busy"
        yield (
            f"{each.text}: {len(each.moved)} of {SHARDS} shards move, all there after "
            f"{each.end_s - each.start_s:.1f} s; {each.busy:.2f} processors busy"
        )
        inside = timeline.due((each.start_s, each.end_s))
        still = Latency.of(one for one in inside if one.tag not in each.moved)
        ratio = still.p99_ms / quiet.p99_ms
        verdict = "met" if ratio <= BAR else "missed"
        yield f"  those that stay: {shown(still)}, {ratio:.2f} times quiet (the bar, {BAR:g}, is {verdict})"
        moving = Latency.of(one for one in inside if one.tag in each.moved)
        gaps = ", ".join(f"{shard}: {gap_ms(shard, each):.0f}" for shard in sorted(each.moved))
        yield f"  those that move: {shown(moving)}; longest gap of each, ms: {gaps}"


def draw(path: Path, done: Timeline, changes: Sequence[Change], start_s: float, title: str) -> None:
    """Latency over time as PNG: a dot for each operation, the p99 of each second, the changes of the map."""
    import matplotlib

    matplotlib.use("Agg")
    from matplotlib import pyplot

    def is_moving(one: Done) -> bool:
        return any(one.tag in each.moved and each.start_s <= one.due_s < each.end_s for each in changes)

    figure, axes = pyplot.subplots(figsize=(9, 4))
    for moving, color, label in ((False, "#7a9cc6", "shards that stay"), (True, "#d9822b", "shards on their way")):
        dots = [one for one in done if is_moving(one) is moving]
        x, y = [one.due_s - start_s for one in dots], [one.latency_s * 1000 for one in dots]
        axes.plot(x, y, ".", markersize=2, alpha=0.4, color=color, label=label, rasterized=True)
    by_second: dict[int, list[Done]] = {}
    for one in done:
        if not is_moving(one):
            by_second.setdefault(int(one.due_s - start_s), []).append(one)
    seconds = sorted(by_second)
    p99s_ms = [Latency.of(by_second[second]).p99_ms for second in seconds]
    axes.plot(
        [second + 0.5 for second in seconds], p99s_ms, color="#1f3a5f", label="p99 of those that stay, each second"
    )
    for each in changes:
        axes.axvspan(each.start_s - start_s, each.end_s - start_s, color="#f2e3cf", zorder=0)
        axes.text(each.start_s - start_s, 0.98, each.text, transform=axes.get_xaxis_transform(), va="top", fontsize=8)
    axes.set(yscale="log", xlabel="seconds", ylabel="latency, ms", title=title)
    axes.legend(loc="upper right", fontsize=8, markerscale=4)
    figure.tight_layout()
    figure.savefig(path, dpi=80)
    pyplot.close(figure)


async def measure(cluster: Cluster, arguments: argparse.Namespace) -> None:
    rng = random.Random(1)
    keys = keys_by_shard(arguments.megabytes * 1_000_000 // VALUE_BYTES)

    async def operate(shards: Iterator[int]) -> int:
        key = rng.choice(keys[shard := next(shards)])
        await (kv.put(key, rng.randbytes(VALUE_BYTES)) if rng.random() < WRITE_SHARE else kv.get(key))
        return shard

    async def closed_loop(seconds: float) -> Timeline:
        at_random = (rng.randrange(SHARDS) for _ in itertools.count())
        async with recording([at_random] * CLOSED_LOOP_USERS, operate) as timeline:
            await asyncio.sleep(seconds)
        return timeline

    async with (
        RaftKV(cluster.controller_addresses, timeout_s=TIMEOUT_S) as kv,
        Controllers(cluster.controller_addresses, timeout_s=30) as controllers,
    ):
        await controllers.join({gid: [process.address for process in cluster.groups[gid]] for gid in (1, 2, 3)})
        puts = (kv.put(key, rng.randbytes(VALUE_BYTES)) for key in itertools.chain(*keys))
        await gather_ordered(puts, CLOSED_LOOP_USERS)
        warm_up, closed = await closed_loop(min(2.0, arguments.seconds)), await closed_loop(arguments.seconds)
        capacity = len(closed) / arguments.seconds
        rate = LOAD_SHARE * capacity
        print(f"capacity: {capacity:,.0f}/s; the load is {rate:,.0f}/s, {WRITE_SHARE:.0%} of it writes", flush=True)
        # With this many clients an operation times out before another would have to wait for a client.
        in_turn = [itertools.cycle(range(SHARDS))] * math.ceil(rate * TIMEOUT_S)
        start_s = time.monotonic()
        async with recording(in_turn, operate, Schedule(itertools.count(start_s, 1 / rate), rate)) as timeline:
            await asyncio.sleep(1.0)
            calms = [await calm_of(cluster, arguments.seconds)]
            changes = [await change(cluster, controllers, "groups 4, 5, 6 join", join=(4, 5, 6))]
            calms.append(await calm_of(cluster, arguments.seconds))
            changes.append(await change(cluster, controllers, "groups 3, 4, 5, 6 leave", leave=(3, 4, 5, 6)))
            await asyncio.sleep(arguments.seconds)
    for line in report(timeline, changes, calms):
        print(line)
    print(f"not done: {dict(warm_up.errors + closed.errors + timeline.errors) or 'nothing'}")
    if arguments.output is not None:
        title = f"3 → 6 → 2 groups of {arguments.replicas}, {arguments.megabytes} MB, {rate:,.0f} operations/s"
        draw(arguments.output, timeline, changes, start_s, title)


def main() -> None:
    parser = parser_of(__doc__)
    parser.add_argument(
        "--seconds", type=float, default=10.0, help="duration of each steady period and of the capacity run"
    )
    parser.add_argument("--replicas", type=int, default=3, help="replicas per group")
    parser.add_argument("--megabytes", type=int, default=24, help="of data")
    parser.add_argument("--move-bytes-per-s", type=int, help="migration rate limit, passed to the daemons")
    parser.add_argument(
        "-o", "--output", type=Path, metavar="PNG", help="write a chart of latency over time to this file"
    )
    arguments = parser.parse_args()
    if arguments.output is not None and find_spec("matplotlib") is None:
        sys.exit("bench.resharding: a chart needs matplotlib: pip install 'raftkv[chart]'")
    began_s = time.monotonic()
    with tempfile.TemporaryDirectory(dir=arguments.data_dir) as folder:
        cluster = Cluster(Path(folder) / "cluster", groups=6, replicas=arguments.replicas, shards=SHARDS)
        if arguments.move_bytes_per_s is not None:
            for process in (process for group in cluster.groups.values() for process in group):
                process.arguments += ["--move-bytes-per-s", str(arguments.move_bytes_per_s)]
        with running(cluster, join=False), gc_paused():
            uvloop.run(measure(cluster, arguments))
    print(f"took {time.monotonic() - began_s:.0f} s")


if __name__ == "__main__":
    main()
