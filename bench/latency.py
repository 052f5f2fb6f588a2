"""Measure bulk operations and single requests over links with a round-trip time, each against its target.

    python -m bench.latency [--rtt-ms 20] [--keys 100000] [--value-bytes 1000] [--only rebalance,freeze] [--disturbed]
    python -m bench.latency --rtt-ms 0 --keys 3000000 --value-bytes 100 --only count,rebalance,delete_prefix

Loads one group of three replicas with `put_many`, which is the yardstick for the other bulk operations. `rebalance`
joins a second group, which receives half of the data; all later lines run on both groups. Single requests are counted
in round-trip times. `freeze` is the longest gap between acknowledged writes to a migrating shard (`bench.stall`).

With `--disturbed`, another client puts in an open loop at a third of its measured capacity, and its p99 during each
operation is compared with that of the preceding seconds. The operation's own rate then has no target.

A round-trip time other than 0 needs root (`bench.delay`). A missed target is printed, and is not an error.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import random
import statistics
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from typing import NamedTuple

from bench.common import KEY_PREFIX, ctl, key_of, map_of, parser_of, start_group, temporary_cluster, wipe_follower
from bench.delay import delayed_loopback
from bench.stall import SHARDS, stall_of
from bench.timeline import Latency, Timeline, gc_paused, in_processes, recording
from raftkv.bench.generator import Schedule, poisson
from raftkv.client.blocking.clients import SyncRaftKV
from raftkv.client.kv import RaftKV
from tests.system.cluster import Cluster

LINES = (
    "scan", "count", "backup", "replace", "rebalance", "put", "get", "short_scan", "transfer", "one_shot_get",
    "one_shot_put", "delete_prefix", "freeze",
)  # fmt: skip
TIMEOUT_S = 600
REPETITIONS = 9
SMALL_VALUE_BYTES = 100
OTHER_CLIENTS = 256
OTHER_KEYS = 10_000
LOAD_SHARE = 1 / 3
FREEZE_MEGABYTES = 10


class Target(NamedTuple):
    """Upper limits for a figure."""

    required: float
    goal: float | None = None

    def verdict(self, figure: float) -> str:
        goal = "" if self.goal is None else f"; goal {self.goal:g}: {'met' if figure <= self.goal else 'missed'}"
        return f"(target {self.required:g}: {'met' if figure <= self.required else 'MISSED'}{goal})"


TIME_TARGETS = {
    "scan": Target(1),
    "backup": Target(2),
    "replace": Target(2),
    "rebalance": Target(1),  # half of the data at half of the rate
    "delete_prefix": Target(1),
}
SMALL_TIME_TARGETS = {"rebalance": Target(0.5, 0.15), "count": Target(0.1, 0.03), "delete_prefix": Target(0.5, 0.05)}
"""Time divided by loading time: in general, and for values of up to SMALL_VALUE_BYTES."""
ROUND_TRIP_TARGETS = {
    "put": Target(2.4),
    "get": Target(2.4),
    "short_scan": Target(2.5),
    "transfer": Target(5.6),
    "one_shot_get": Target(10),
    "one_shot_put": Target(10),
}
P99_TARGET = Target(3, 1.5)
FREEZE_TARGET_S = Target(1, 0.3)


@asynccontextmanager
async def other_puts(controllers: tuple[str, ...], rate: float | None) -> AsyncIterator[Timeline]:
    """Put small values outside KEY_PREFIX during the block: `rate` per second, or in a closed loop for None."""
    rng = random.Random(1)

    async def put(kv: RaftKV) -> None:
        await kv.put(b"other%d" % rng.randrange(OTHER_KEYS), bytes(SMALL_VALUE_BYTES))

    async with RaftKV(controllers, timeout_s=TIMEOUT_S) as kv:
        await put(kv)
        schedule = None if rate is None else Schedule(poisson(rng, time.monotonic(), rate), rate)
        with gc_paused():
            async with recording([kv] * OTHER_CLIENTS, put, schedule) as timeline:
                yield timeline


def seconds_of(work: Callable[[], object]) -> float:
    start_s = time.monotonic()
    work()
    return time.monotonic() - start_s


class Benchmark:
    """One run on one cluster. Each line is printed as soon as it is measured."""

    def __init__(self, cluster: Cluster, kv: SyncRaftKV, options: argparse.Namespace) -> None:
        self.cluster = cluster
        self.kv = kv
        self.options = options
        self.megabytes = options.keys * options.value_bytes / 1e6
        self.loading_s = 0.0
        self.other_rate: float | None = None
        self.rates: dict[str, float] = {}

    def run(self) -> None:
        kv, wanted = self.kv, self.options.only
        self.load()
        if self.options.disturbed:
            self.measure_capacity()
        self.bulk("scan", lambda: self.check_count(sum(1 for _ in kv.scan(KEY_PREFIX))))
        self.bulk("count", lambda: self.check_count(kv.count(KEY_PREFIX)))
        self.bulk("backup", partial(self.ctl, "backup", self.cluster.folder / "backup"))
        if "replace" in wanted:
            self.bulk("replace", partial(self.ctl, "replace", wipe_follower(self.cluster, 1)))
        if wanted & {"rebalance", "transfer", "freeze"}:
            self.rebalance()
        self.requests()
        self.bulk("delete_prefix", lambda: self.check_count(kv.delete_prefix(KEY_PREFIX)))
        if "freeze" in wanted:
            self.freeze()

    def ctl(self, *arguments: object) -> None:
        ctl(self.cluster, *arguments, "--timeout", TIMEOUT_S)

    def check_count(self, keys: int) -> None:
        assert keys == self.options.keys, f"found {keys} of {self.options.keys} keys"

    def load(self) -> None:
        pairs = ((key_of(number), os.urandom(self.options.value_bytes)) for number in range(self.options.keys))
        self.loading_s = seconds_of(lambda: self.kv.put_many(pairs))
        rates = f"{self.megabytes / self.loading_s:7.1f} MB/s, {self.options.keys / self.loading_s:,.0f} keys/s"
        show("put_many", f"{self.loading_s:7.3f} s {rates}")

    def measure_capacity(self) -> None:
        with in_processes(partial(other_puts, self.cluster.controller_addresses, None)) as timelines:
            time.sleep(self.options.seconds / 4)
            start_s = time.monotonic()
            time.sleep(self.options.seconds)
        capacity = len(timelines[0].due((start_s, start_s + self.options.seconds))) / self.options.seconds
        self.other_rate = LOAD_SHARE * capacity
        show("capacity", f"{capacity:7,.0f} puts/s; the other client sends {self.other_rate:,.0f}/s")

    def bulk(self, name: str, work: Callable[[], object], share: float = 1.0) -> None:
        """Measure an operation on this `share` of the data, if its line is wanted."""
        if name not in self.options.only:
            return
        if self.other_rate is None:
            took_s = seconds_of(work)
            is_small = self.options.value_bytes <= SMALL_VALUE_BYTES
            target = (SMALL_TIME_TARGETS if is_small else TIME_TARGETS).get(name)
            remark = target.verdict(took_s / self.loading_s) if target else ""
        else:
            took_s, remark = self.beside_other_client(work)
        self.rates[name] = rate = share * self.megabytes / took_s
        if name == "rebalance" and "replace" in self.rates:
            remark += f" {rate / self.rates['replace']:.2f} × the rate of replace (goal 1)"
        show(name, f"{took_s:7.3f} s {rate:7.1f} MB/s {took_s / self.loading_s:7.3f} × loading time {remark}")

    def beside_other_client(self, work: Callable[[], object]) -> tuple[float, str]:
        """Return the duration of `work`, and a description of its effect on the other client."""
        with in_processes(partial(other_puts, self.cluster.controller_addresses, self.other_rate)) as timelines:
            time.sleep(1.25 * self.options.seconds)
            start_s = time.monotonic()
            took_s = seconds_of(work)
        [puts] = timelines
        normal_ms = Latency.of(puts.due((start_s - self.options.seconds, start_s))).p99_ms
        during_ms = Latency.of(puts.due((start_s, start_s + took_s))).p99_ms
        ratio, errors = during_ms / normal_ms, f", errors {dict(puts.errors)}" if puts.errors else ""
        p99s = f"put p99 {during_ms:.1f} ms, normally {normal_ms:.1f}"
        return took_s, f"| {p99s}: {ratio:.2f} × {P99_TARGET.verdict(ratio)}{errors}"

    def rebalance(self) -> None:
        addresses = start_group(self.cluster, 2)

        def join() -> None:
            with self.cluster.admin() as admin:
                admin.join({2: addresses})
            self.ctl("wait")

        if "rebalance" in self.options.only:
            self.bulk("rebalance", join, share=0.5)
        else:
            join()

    def requests(self) -> None:
        kv, cluster = self.kv, self.cluster
        keys = [cluster.key_of(gid, "account") for gid in cluster.groups]
        key, other = keys[0], keys[-1]
        requests: dict[str, Callable[[], object]] = {
            "put": lambda: kv.put(key, b"1"),
            "get": lambda: kv.get(key),
            "short_scan": lambda: list(kv.scan(key_of(0)[:-2])),
            "transfer": lambda: kv.run_transaction(lambda txn: (txn.incr(key, -1), txn.incr(other, 1))),
            "one_shot_get": lambda: self.one_shot("get", key),
            "one_shot_put": lambda: self.one_shot("put", key, "1"),
        }
        kv.put(key, b"1")
        for name, request in requests.items():
            if name in self.options.only:
                median_ms = 1000 * statistics.median(seconds_of(request) for _ in range(REPETITIONS))
                remark = ""
                if self.options.rtt_ms:
                    trips = median_ms / self.options.rtt_ms
                    remark = f"{trips:6.1f} round trips {ROUND_TRIP_TARGETS[name].verdict(trips)}"
                show(name, f"{median_ms:7.2f} ms {remark}")

    def one_shot(self, *arguments: str | bytes) -> None:
        ran = self.cluster.kv(*arguments)
        assert ran.code == 0, ran

    def freeze(self) -> None:
        shard, *_ = map_of(self.cluster).shards_of(1)
        megabytes = max(1, min(FREEZE_MEGABYTES, round(self.megabytes / SHARDS)))
        stall = asyncio.run(stall_of(self.cluster, shard, megabytes, self.options.writers))
        show("freeze", f"{stall.write_s:7.3f} s {FREEZE_TARGET_S.verdict(stall.write_s)} {stall}")


def show(name: str, figures: str) -> None:
    print(f"{name:14}{figures}".rstrip(), flush=True)


def lines_of(text: str) -> frozenset[str]:
    names = frozenset(text.split(","))
    if unknown := names - {"put_many", *LINES}:
        raise argparse.ArgumentTypeError(f"unknown line {min(unknown)!r}; choose from {', '.join(LINES)}")
    return names


def main() -> None:
    parser = parser_of(__doc__)
    parser.add_argument("--rtt-ms", type=float, default=0.0, help="round-trip time; default: 0, plain loopback")
    parser.add_argument("--keys", type=int, default=100_000)
    parser.add_argument("--value-bytes", type=int, default=1_000)
    parser.add_argument("--only", type=lines_of, default=frozenset(LINES), help=f"some of {', '.join(LINES)}")
    parser.add_argument("--disturbed", action="store_true", help="measure another client's p99 during bulk operations")
    parser.add_argument("--seconds", type=float, default=5.0, help="duration of its capacity run and its quiet periods")
    parser.add_argument("--writers", type=int, default=16, help="concurrent writers to the shard of the freeze line")
    options = parser.parse_args()
    coordinators = 3 if "transfer" in options.only else 0
    with (
        delayed_loopback(options.rtt_ms / 1000),
        temporary_cluster(options.data_dir, shards=SHARDS, coordinators=coordinators) as cluster,
        cluster.client(TIMEOUT_S) as kv,
    ):
        print(f"{options.keys:,} keys of {options.value_bytes:,} bytes, round-trip time {options.rtt_ms:g} ms")
        Benchmark(cluster, kv, options).run()


if __name__ == "__main__":
    main()
