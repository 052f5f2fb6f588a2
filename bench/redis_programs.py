"""Measure Lua scripts, Pub/Sub and FLUSHDB on the Redis gateway of two groups of three replicas.

    python -m bench.redis_programs [--keys 1000000]

Starts a cluster on loopback. Requires redis-benchmark (Debian's redis-tools), which exits at the first error reply.
Absolute figures depend on the machine; compare only ratios within one run.
"""

from __future__ import annotations

import statistics
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import redis

from bench.common import (
    map_of,
    parser_of,
    temporary_cluster,
)
from bench.compare.loads import redis_benchmark
from raftkv.machines.slots import shard_of
from tests.system.resp import Resp

LIMITER = "local n = redis.call('incr', KEYS[1]) if n == 1 then redis.call('expire', KEYS[1], 3600) end return n"
NEIGHBOURS = {
    "no script": "",
    "endless scripts": "while true do redis.call('get', 'k') end",
    "greedy scripts": "local t = {} while true do t[#t + 1] = {#t} end",
}
ROUNDS = 5


def get_p99_ms(port: int, key: str, script: str) -> float:
    done = threading.Event()

    def disturb() -> None:
        with Resp(port) as resp:
            while script and not done.is_set():
                assert "Script killed" in str(resp.ask("eval", script, 0))

    with ThreadPoolExecutor() as pool:
        neighbour = pool.submit(disturb)
        try:
            return redis_benchmark(port, 16, 60_000, "get", key).p99_ms
        finally:
            done.set()
            neighbour.result()


def limiter(name: str, ports: list[int], key: str, requests: int = 10_000) -> None:
    with Resp(ports[0]) as resp, ThreadPoolExecutor(len(ports)) as pool:
        resp.ask("del", key)
        began_s = time.monotonic()
        share = 64 // len(ports), requests // len(ports)
        rows = list(pool.map(lambda port: redis_benchmark(port, *share, "eval", LIMITER, "1", key), ports))
        rate = requests / (time.monotonic() - began_s)
        assert int(resp.ask("get", key)) == requests
    longest_ms = max(row.max_ms for row in rows)
    print(f"64 clients at one limiter, {name}: {rate:,.0f}/s, longest {longest_ms:.0f} ms")


def lock(name: str, port: int, key: str, times: int = 500) -> None:
    with redis.Redis(port=port) as client:
        began_s = time.monotonic()
        for _ in range(times):
            with client.lock(key, timeout=10, blocking=False):
                pass
    print(f"a lock taken and released, {name}: {times / (time.monotonic() - began_s):,.0f}/s")


def flush(port: int, keys: int) -> None:
    with Resp(port) as resp:
        for first in range(0, keys, 2_000):
            pairs = ((f"{{{first}}}{number}", "v" * 100) for number in range(2_000))
            assert resp.ask("mset", *(word for pair in pairs for word in pair)) == b"OK"
        began_s = time.monotonic()
        assert resp.ask("flushdb") == b"OK"
        flushed_s = time.monotonic()
        assert resp.ask("dbsize") == 0
    print(
        f"FLUSHDB of {keys:,} keys: {flushed_s - began_s:.3f} s, DBSIZE after it {time.monotonic() - flushed_s:.3f} s"
    )


def main() -> None:
    parser = parser_of(__doc__)
    parser.add_argument("--keys", type=int, default=1_000_000)
    arguments = parser.parse_args()
    with temporary_cluster(arguments.data_dir, groups=2, controllers=1, coordinators=1, redis="plain") as cluster:
        owners = map_of(cluster).owners
        key = next(f"{{{n}}}" for n in range(100) if owners[shard_of(b"%d" % n, len(owners))] == 1)
        near, far = cluster.leader(1).redis_port, cluster.follower(2).redis_port
        for name, port in (("at its leader", near), ("from another group", far)):
            lock(name, port, f"{key}lock")
            limiter(name, [port], key)
        limiter("at four nodes", [near, far, cluster.follower(1).redis_port, cluster.leader(2).redis_port], key)
        for connections in (1, 64):
            rate = redis_benchmark(near, connections, 5_000, "publish", "news", "x").rate
            print(f"PUBLISH to six nodes, {connections} connections: {rate:,.0f}/s")
        rounds = [[get_p99_ms(near, key, script) for script in NEIGHBOURS.values()] for _ in range(ROUNDS)]
        for name, found in zip(NEIGHBOURS, zip(*rounds, strict=True), strict=True):
            print(f"p99 of GET beside {name}: {statistics.median(found):.2f} ms ({min(found):.2f} to {max(found):.2f})")
        flush(near, arguments.keys)


if __name__ == "__main__":
    main()
