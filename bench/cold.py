"""Compare each path that reads, with and without a slow disk. Needs Linux and a C compiler.

    python -m bench.cold [--read-ms 1] [--keys 400000] [--rounds 3] [--seconds 3] [WORKLOAD…]

One group of three replicas has 8 MiB of block cache each, and the disk of `tests/system/slow_reads.py`. Each workload
runs in alternating rounds, *warm* without the disk's delay and *cold* with it. A line has the median rates and their
ratio, the disk reads per operation, the median latency of another client's gets of a cached key, the slowest STATUS of
the leader, and the elections.
"""

from __future__ import annotations

import asyncio
import os
import random
import statistics
import tempfile
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import Any, NamedTuple

import hiredis
import uvloop

import raftkv
from bench.common import KEY_PREFIX, ctl, key_of, map_of, parser_of, wait_idle
from raftkv.client.kv import RaftKV
from raftkv.client.tasks import gather_ordered
from raftkv.protocol.errors import ConnectFailed
from tests.system.cluster import Cluster, running, status_of
from tests.system.resp import packed
from tests.system.slow_reads import SlowReads

CLIENTS = 64
VALUE_BYTES = 1000
HASHES, FIELDS = 100, 1000
EXPIRING_KEYS = 10_000
SETTLE_S = 2.5
"""The unmeasured beginning of a round, in which the daemons notice the change."""
TIMEOUT_S = 120


class Redis:
    """One connection to the Redis port."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader, self._writer, self._parser = reader, writer, hiredis.Reader()

    async def ask(self, *arguments: bytes | str | int) -> Any:
        self._writer.write(packed(*arguments))
        while (reply := self._parser.gets()) is False:
            self._parser.feed(await self._reader.read(1 << 16))
        assert not isinstance(reply, hiredis.ReplyError), reply
        return reply


class Client(NamedTuple):
    """What one task works with. All tasks share `kv` and `snapshot`."""

    kv: RaftKV
    redis: Redis
    keys: int
    snapshot: Any = None

    def key(self) -> bytes:
        return key_of(random.randrange(self.keys))


async def swap(client: Client) -> None:
    async def body(txn: raftkv.Transaction) -> None:
        first, second = client.key(), client.key()
        first_found, second_found = await txn.get(first), await txn.get(second)
        await txn.put(first, second_found.value)
        await txn.put(second, first_found.value)

    await client.kv.run_transaction(body)


async def scan(source: Any, start: bytes, limit: int) -> None:
    async for _ in source.scan(KEY_PREFIX, start=start, limit=limit):
        pass


async def list_for_watch(client: Client) -> None:
    """Start a watch of 1,000 keys, and read its initial listing."""
    async with client.kv.watch(client.key()[:-3], initial=True) as watch:
        async for event in watch:
            if isinstance(event, raftkv.Synced):
                return


def field() -> tuple[str, int]:
    return f"hash{random.randrange(HASHES)}", random.randrange(FIELDS)


class Workload(NamedTuple):
    operate: Callable[[Client], Awaitable[object]]
    clients: int = CLIENTS
    has_snapshot: bool = False


WORKLOADS = {
    "get": Workload(lambda c: c.kv.get(c.key())),
    "get-alone": Workload(lambda c: c.kv.get(c.key()), 1),
    "get-many": Workload(lambda c: c.kv.get_many([c.key() for _ in range(100)], atomic=False)),
    "put-ttl": Workload(lambda c: c.kv.put(c.key(), os.urandom(VALUE_BYTES), ttl_s=3600)),
    "transaction": Workload(swap),
    "short-scan": Workload(lambda c: scan(c.kv, c.key(), 10)),
    "long-scan": Workload(lambda c: scan(c.kv, c.key(), 5000), 2),
    "snapshot-get": Workload(lambda c: c.snapshot.get(c.key()), has_snapshot=True),
    "snapshot-scan": Workload(lambda c: scan(c.snapshot, c.key(), 10), has_snapshot=True),
    "watch-listing": Workload(list_for_watch, 4),
    "redis-get": Workload(lambda c: c.redis.ask("GET", c.key())),
    "redis-mget": Workload(lambda c: c.redis.ask("MGET", *[c.key() for _ in range(20)])),
    "redis-setrange": Workload(lambda c: c.redis.ask("SETRANGE", c.key(), 0, "x")),
    "redis-hget": Workload(lambda c: c.redis.ask("HGET", *field())),
    "redis-hset": Workload(lambda c: c.redis.ask("HSET", *field(), os.urandom(VALUE_BYTES))),
}


class Round(NamedTuple):
    per_s: float
    reads_per_operation: float
    bystander_ms: float
    status_ms: float


class Bench:
    def __init__(self, cluster: Cluster, disk: SlowReads, kv: RaftKV, other: RaftKV, options: Any) -> None:
        self.cluster, self.disk, self.kv, self.other, self.options = cluster, disk, kv, other, options
        self.leader = cluster.groups[1][0]
        self.clients: list[Client] = []

    async def connect(self) -> None:
        self.leader = await asyncio.to_thread(self.cluster.leader, 1)
        connections = [await asyncio.open_connection("127.0.0.1", self.leader.redis_port) for _ in range(CLIENTS)]
        self.clients = [Client(self.kv, Redis(*streams), self.options.keys) for streams in connections]

    async def load(self) -> None:
        await self.kv.put_many((key_of(number), os.urandom(VALUE_BYTES)) for number in range(self.options.keys))
        for number in range(HASHES):
            for first in range(0, FIELDS, 100):
                pairs = [each for name in range(first, first + 100) for each in (name, os.urandom(VALUE_BYTES))]
                await self.clients[0].redis.ask("HSET", f"hash{number}", *pairs)
        await self.kv.put("cached", "x")

    async def observe(self, work: Callable[[], Awaitable[tuple[float, int]]]) -> Round:
        """Run `work`, which returns its duration and operations, beside a bystander and STATUS requests."""
        waits_ms: dict[str, list[float]] = {"get": [], "status": []}

        async def repeat(name: str, request: Callable[[], Awaitable[object]], pause_s: float) -> None:
            while True:
                began_s = time.monotonic()
                with suppress(ConnectFailed):  # which has taken a second
                    await request()
                waits_ms[name].append(1000 * (time.monotonic() - began_s))
                await asyncio.sleep(pause_s)

        misses = self.disk.misses
        async with asyncio.TaskGroup() as group:
            tasks = [
                group.create_task(repeat("get", lambda: self.other.get("cached"), 0.01)),
                group.create_task(repeat("status", lambda: status_of(self.leader.address), 0.25)),
            ]
            took_s, count = await work()
            for task in tasks:
                task.cancel()
        reads = (self.disk.misses - misses) / count
        return Round(count / took_s, reads, statistics.median(waits_ms["get"]), max(waits_ms["status"]))

    async def closed_loop(self, workload: Workload, seconds: float) -> tuple[float, int]:
        async def repeat(client: Client) -> int:
            count = 0
            while not count or time.monotonic() < began_s + seconds:
                await workload.operate(client)
                count += 1
            return count

        async with AsyncExitStack() as stack:
            snapshot = await stack.enter_async_context(self.kv.snapshot()) if workload.has_snapshot else None
            began_s = time.monotonic()
            tasks = [repeat(client._replace(snapshot=snapshot)) for client in self.clients[: workload.clients]]
            count = sum(await gather_ordered(tasks, CLIENTS))
            return time.monotonic() - began_s, count

    async def run_workload(self, workload: Workload) -> Round:
        await self.closed_loop(workload, SETTLE_S)
        return await self.observe(lambda: self.closed_loop(workload, self.options.seconds))

    async def expire(self, latency_ms: float) -> Round:
        """Time the purges of scattered keys that expire at once, after other writes have displaced them."""
        self.disk.set_latency(0)
        prefix, due_s = b"ttl%x:" % random.getrandbits(32), time.monotonic() + 15
        keys = [prefix + b"%d" % number for number in range(EXPIRING_KEYS)]
        random.shuffle(keys)
        for first in range(0, len(keys), 20):
            pairs = {key: os.urandom(VALUE_BYTES) for key in keys[first : first + 20]}
            await self.kv.put_many(pairs, ttl_s=due_s - time.monotonic())
        await self.kv.put_many((self.clients[0].key(), os.urandom(VALUE_BYTES)) for _ in range(70_000))
        self.disk.set_latency(latency_ms)

        async def purged() -> tuple[float, int]:
            left = EXPIRING_KEYS
            async for event in watch:
                left -= len(event.changes) if isinstance(event, raftkv.Changes) else 0
                if not left:
                    break
            return time.monotonic() - due_s, EXPIRING_KEYS

        async with self.kv.watch(prefix) as watch:
            assert time.monotonic() < due_s, "the machine is too slow for this workload"
            await asyncio.sleep(due_s - time.monotonic())
            return await self.observe(purged)

    async def migrate(self, shard: int) -> Round:
        """Time the migration of one shard to the second group, in keys."""

        async def moved() -> tuple[float, int]:
            began_s = time.monotonic()
            await asyncio.to_thread(ctl, self.cluster, "move", shard, 2)
            return time.monotonic() - began_s, self.options.keys // await self.kv.shard_count()

        return await self.observe(moved)

    async def compare(self, name: str, rounds: int, run: Callable[[float], Awaitable[Round]]) -> None:
        await self.connect()
        term = (await status_of(self.leader.address))["term"]
        results: dict[float, list[Round]] = {0: [], self.options.read_ms: []}
        for latency_ms in list(results) * rounds:
            self.disk.set_latency(latency_ms)
            results[latency_ms].append(await run(latency_ms))
        warm, cold = (Round(*map(statistics.median, zip(*each, strict=True))) for each in results.values())
        print(
            f"{name:15}{warm.per_s:8,.0f}{cold.per_s:8,.0f}{cold.per_s / warm.per_s:7.2f}"
            f"{cold.reads_per_operation:9.1f}{warm.bystander_ms:9.1f}{cold.bystander_ms:7.1f}"
            f"{max(each.status_ms for each in results[self.options.read_ms]):10.0f}"
            f"{(await status_of(self.leader.address))['term'] - term:11}",
            flush=True,
        )


async def measure(cluster: Cluster, disk: SlowReads, options: Any) -> None:
    names = options.workloads or [*WORKLOADS, "expiry", "migration"]
    addresses = cluster.controller_addresses
    async with RaftKV(addresses, timeout_s=TIMEOUT_S) as kv, RaftKV(addresses, timeout_s=TIMEOUT_S) as other:
        bench = Bench(cluster, disk, kv, other, options)
        await bench.connect()
        await bench.load()
        wait_idle(cluster.groups[1])
        print(f"{'':15}{'per second':>16}{'':7}{'disk':>9}{'bystander, ms':>16}{'STATUS':>10}")
        print(f"{'':15}{'warm':>8}{'cold':>8}{'ratio':>7}{'reads':>9}{'warm':>9}{'cold':>7}{'ms':>10}{'elections':>11}")
        for name in filter(WORKLOADS.__contains__, names):
            await bench.compare(name, options.rounds, lambda _, name=name: bench.run_workload(WORKLOADS[name]))
        if "expiry" in names:
            await bench.compare("expiry", 1, bench.expire)
        if "migration" in names:
            disk.set_latency(0)
            [process] = cluster.add_group(2, 1)
            process.start()
            process.wait_ready()
            await asyncio.to_thread(ctl, cluster, "join", f"2:{process.address}")
            owners = (await asyncio.to_thread(map_of, cluster)).owners
            shards = (shard for shard, gid in enumerate(owners) if gid == 1)
            await bench.compare("migration", 2, lambda _: bench.migrate(next(shards)))


def main() -> None:
    parser = parser_of(__doc__)
    parser.add_argument("--read-ms", type=float, default=1.0)
    parser.add_argument("--keys", type=int, default=400_000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=3.0)
    parser.add_argument("workloads", nargs="*", help=f"default: {', '.join(WORKLOADS)}, expiry, migration")
    options = parser.parse_args()
    if unknown := set(options.workloads) - {*WORKLOADS, "expiry", "migration"}:
        parser.error(f"unknown workloads: {', '.join(sorted(unknown))}")
    with tempfile.TemporaryDirectory(dir=options.data_dir) as folder:
        disk = SlowReads(Path(folder))
        cluster = Cluster(Path(folder), controllers=1, redis="plain")
        for process in cluster.groups[1]:
            process.arguments += ["--cache-bytes", str(8 << 20)]
        with running(cluster, environment=disk.environment):
            uvloop.run(measure(cluster, disk, options))


if __name__ == "__main__":
    main()
