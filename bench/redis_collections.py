"""Measure collections relative to SET, on one group of three replicas, with redis-benchmark.

    python -m bench.redis_collections [--rounds 5] [--elements 1000000] [--pops 10000000] [--only rates,aging,latencies]

`rates`: 64 connections to the leader, 100-byte values. Each round runs SET and then every workload; the ratios are
medians over the rounds. The large hash and sorted set have `--elements` members, and each ZADD changes a random score.
`aging`: pushes and pops on a queue that never drains, before and after `--pops` elements were popped in hundreds.
`latencies`: one connection; the deletion of a large hash, and the time from a push to a blocked client's reply.
"""

from __future__ import annotations

import random
import time
from concurrent.futures import ThreadPoolExecutor
from statistics import median

import redis

from bench.common import cpu_s, parser_of, temporary_cluster, wait_idle
from bench.compare.loads import redis_benchmark
from tests.system.cluster import Cluster

CONNECTIONS = 64
VALUE = "x" * 100
MEMBER = "element:__rand_int__"
FILLED_AT_ONCE = 2_000
QUEUE_LENGTH = 10_000
AGED_AT_ONCE = 100
SET = ("SET", "key:__rand_int__", VALUE)
PUSH, POP = ("LPUSH", "queue", VALUE), ("RPOP", "queue")
WORKLOADS = {
    "LPUSH, one key": (PUSH, 0.7),
    "RPOP, one key": (POP, 0.7),
    "HSET, one hot key": (("HSET", "hot", "field", VALUE), 0.7),
    "HSET, random field": (("HSET", "hash", MEMBER, VALUE), 0.35),
    "ZADD, random member": (("ZADD", "zset", "__rand_int__", MEMBER), 0.35),
}
"""Each command, and its target as a share of SET's rate."""


class Bench:
    def __init__(self, cluster: Cluster, elements: int, requests: int, rounds: int) -> None:
        self._cluster = cluster
        self._elements = elements
        self._requests = requests
        self._rounds = rounds

    def client(self) -> redis.Redis:
        return redis.Redis(port=self._cluster.leader(1).redis_port, socket_timeout=60)

    def run(self, command: tuple[str, ...], requests: int = 0, pipeline: int = 1) -> tuple[float, float]:
        """Return the rate, and the replicas' CPU time per request in µs."""
        group, requests = self._cluster.groups[1], requests or self._requests
        before_s, port = cpu_s(group), self._cluster.leader(1).redis_port
        keys = 10_000 if command is SET else self._elements
        figures = redis_benchmark(port, CONNECTIONS, requests, "-r", keys, "-P", pipeline, *command)
        return figures.rate, (cpu_s(group) - before_s) / requests * 1e6

    def fill(self, *, sorted_set: bool) -> None:
        client, rng = self.client(), random.Random(1)
        for start in range(0, self._elements, FILLED_AT_ONCE):
            members = [f"element:{number:012}" for number in range(start, min(start + FILLED_AT_ONCE, self._elements))]
            client.hset("hash", mapping=dict.fromkeys(members, VALUE))
            if sorted_set:
                client.zadd("zset", {member: rng.randrange(self._elements) for member in members})
        wait_idle(self._cluster.groups[1])

    def rates(self) -> None:
        self.fill(sorted_set=True)
        runs: dict[str, list[tuple[float, float, float]]] = {}
        for _ in range(self._rounds):
            wait_idle(self._cluster.groups[1])
            base, base_us = self.run(SET)
            runs.setdefault("SET", []).append((base, 1.0, base_us))
            for name, (command, target) in WORKLOADS.items():
                rate, cpu_us = self.run(command, round(self._requests * target))
                runs.setdefault(name, []).append((rate, rate / base, cpu_us))
        for name, figures in runs.items():
            rate, ratio, cpu_us = map(median, zip(*figures, strict=True))
            target = WORKLOADS[name][1] if name in WORKLOADS else 0
            verdict = f"  (≥ {target:g}: {'met' if ratio >= target else 'missed'})" if target else ""
            print(f"{name:20} {rate:8,.0f}/s  {ratio:.2f} × SET  CPU/op {cpu_us:6.1f} µs{verdict}", flush=True)

    def aging(self, pops: int) -> None:
        self.client().delete("queue")
        self.client().lpush("queue", *[VALUE] * QUEUE_LENGTH)
        before = self._queue_ratio()
        step = min(pops, 500_000)
        for _ in range(pops // step):
            self.run((*PUSH, *[VALUE] * (AGED_AT_ONCE - 1)), step // AGED_AT_ONCE)
            self.run((*POP, str(AGED_AT_ONCE)), step // AGED_AT_ONCE)
        after = self._queue_ratio()
        print(f"queue: {before:.2f} × SET, and {after:.2f} after {pops:,} pops: {after / before:.0%}", flush=True)

    def _queue_ratio(self) -> float:
        return median((self.run(PUSH)[0] + self.run(POP)[0]) / 2 / self.run(SET)[0] for _ in range(self._rounds))

    def latencies(self) -> None:
        client, waiter = self.client(), self.client()
        if not client.exists("hash"):
            self.fill(sorted_set=False)
        set_s = median(_timed(client.set, "key", VALUE) for _ in range(200))
        wakes_s = []
        with ThreadPoolExecutor(1) as pool:
            for _ in range(50):
                popped = pool.submit(waiter.blpop, "idle", 10)
                time.sleep(0.02)
                wakes_s.append(_timed(lambda popped=popped: (client.lpush("idle", VALUE), popped.result())))
        delete_s = _timed(client.delete, "hash")
        print(
            f"SET {set_s * 1000:.2f} ms; waking a waiter {median(wakes_s) / set_s:.1f} × that; "
            f"DEL of {self._elements:,} elements {delete_s / set_s:.1f} ×",
            flush=True,
        )


def _timed(function, *arguments) -> float:
    began_s = time.perf_counter()
    function(*arguments)
    return time.perf_counter() - began_s


def main() -> None:
    parser = parser_of(__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--requests", type=int, default=50_000)
    parser.add_argument("--elements", type=int, default=1_000_000)
    parser.add_argument("--pops", type=int, default=10_000_000)
    parser.add_argument("--only", default="rates,aging,latencies")
    arguments = parser.parse_args()
    with temporary_cluster(arguments.data_dir, redis="plain") as cluster:
        bench = Bench(cluster, arguments.elements, arguments.requests, arguments.rounds)
        phases = {"rates": bench.rates, "aging": lambda: bench.aging(arguments.pops), "latencies": bench.latencies}
        for name in arguments.only.split(","):
            phases[name]()


if __name__ == "__main__":
    main()
