"""Run a group whose data is many times its memory on the real disk, and check every key. Needs root on Linux.

    python -m bench.beyond_memory --cgroup DIR [--gigabytes 8] [--memory-mib 1024] [--seconds 15]

DIR is a cgroup with the memory controller, in which the script creates one for each `shardkv` daemon. Its limit
includes the page cache. The phases: load one group of three replicas; run each workload with 64 clients; migrate half
of the shards to a second group beside a mix of them; scan all keys. Every value that is read is checked.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from pathlib import Path

import uvloop

from bench.common import KEY_BYTES, KEY_PREFIX, ctl, key_of, memory_of, parser_of, temporary_cluster, wait_idle
from bench.scale import TIMEOUT_S, Dataset
from raftkv.bench.histogram import Histogram
from raftkv.client.kv import RaftKV
from raftkv.client.txn.transaction import Transaction
from tests.system.cluster import Cluster, Process

CLIENTS = 64
MIGRATION_CLIENTS = 8
VALUE_BYTES = 1000


class Limit:
    """The cgroup of one daemon, of version 1 or 2."""

    def __init__(self, parent: Path, process: Process, limit_bytes: int) -> None:
        self._path = parent / f"raftkv-{process.pid}"
        self._path.mkdir()
        self._is_v2 = (self._path / "memory.max").exists()
        (self._path / ("memory.max" if self._is_v2 else "memory.limit_in_bytes")).write_text(str(limit_bytes))
        (self._path / "cgroup.procs").write_text(str(process.pid))

    @property
    def kills(self) -> int:
        lines = (self._path / ("memory.events" if self._is_v2 else "memory.oom_control")).read_text().splitlines()
        return int(dict(line.split() for line in lines)["oom_kill"])

    def remove(self) -> None:
        while (self._path / "cgroup.procs").read_text():  # a daemon's children end after it
            time.sleep(0.1)
        self._path.rmdir()


class Workloads:
    """Writes store a key's own value again, so that all reads can be checked."""

    def __init__(self, kv: RaftKV, dataset: Dataset) -> None:
        self.kv, self.dataset = kv, dataset

    def key(self) -> bytes:
        return key_of(random.randrange(self.dataset.keys - 10))

    def check(self, key: bytes, found: object) -> None:
        assert getattr(found, "value", None) == self.dataset.value_of(key), f"{key!r} is missing or has a wrong value"

    async def get(self) -> None:
        key = self.key()
        self.check(key, await self.kv.get(key))

    async def get_many(self) -> None:
        keys = [self.key() for _ in range(100)]
        found = await self.kv.get_many(keys, atomic=False)
        for key in keys:
            self.check(key, found.get(key))

    async def short_scan(self) -> None:
        pairs = [pair async for pair in self.kv.scan(KEY_PREFIX, start=self.key(), limit=10)]
        assert len(pairs) == 10
        for key, found in pairs:
            self.check(key, found)

    async def put_ttl(self) -> None:
        key = self.key()
        await self.kv.put(key, self.dataset.value_of(key), ttl_s=86_400)

    async def transaction(self) -> None:
        async def rewrite(txn: Transaction) -> None:
            for key in (self.key(), self.key()):
                self.check(key, await txn.get(key))
                await txn.put(key, self.dataset.value_of(key))

        await self.kv.run_transaction(rewrite)

    async def mix(self) -> None:
        await random.choice([self.get, self.get, self.short_scan, self.put_ttl, self.transaction])()


def read_bytes(process: Process) -> int:
    return int(
        dict(line.split(": ") for line in Path(f"/proc/{process.pid}/io").read_text().splitlines())["read_bytes"]
    )


async def measure(
    name: str, operate: Callable[[], Awaitable[None]], clients: int, until: Awaitable[object], leader: Process
) -> None:
    latencies = Histogram()
    end = asyncio.ensure_future(until)

    async def repeat() -> None:
        while not end.done():
            sent_ns = time.monotonic_ns()
            await operate()
            latencies.record(time.monotonic_ns() - sent_ns)

    began_s, before = time.monotonic(), read_bytes(leader)
    await asyncio.gather(end, *[repeat() for _ in range(clients)])
    took_s, count = time.monotonic() - began_s, latencies.count
    median, p99, longest = (latencies.percentile_ns(per_cent) / 1e6 for per_cent in (50, 99, 100))
    print(
        f"{name:12}{took_s:6.0f} s {count / took_s:8,.0f}/s  p50 {median:6.1f}, p99 {p99:6.1f}, max {longest:6.0f} ms  "
        f"the leader read {(read_bytes(leader) - before) / count / 1000:,.0f} kB each",
        flush=True,
    )


async def run_workloads(cluster: Cluster, dataset: Dataset, seconds: float, join: Callable[[], None]) -> None:
    leader = await asyncio.to_thread(cluster.leader, 1)
    async with RaftKV(dataset.controllers, timeout_s=TIMEOUT_S) as kv:
        work = Workloads(kv, dataset)
        for operate in (work.get, work.get_many, work.short_scan, work.put_ttl, work.transaction):
            await measure(operate.__name__, operate, CLIENTS, asyncio.sleep(seconds), leader)
        await measure("mix", work.mix, MIGRATION_CLIENTS, asyncio.sleep(seconds), leader)
        await measure("mix and join", work.mix, MIGRATION_CLIENTS, asyncio.to_thread(join), leader)


def timed(name: str, work: Callable[[], object], dataset: Dataset) -> None:
    began_s = time.monotonic()
    work()
    took_s = time.monotonic() - began_s
    print(f"{name:12}{took_s:6.0f} s {dataset.size_bytes / took_s / 1e6:8.1f} MB/s", flush=True)


def main() -> None:
    parser = parser_of(__doc__)
    parser.add_argument("--cgroup", type=Path, required=True)
    parser.add_argument("--gigabytes", type=float, default=8.0)
    parser.add_argument("--memory-mib", type=int, default=1024)
    parser.add_argument("--seconds", type=float, default=15.0)
    options = parser.parse_args()
    limits: dict[Process, Limit] = {}
    with ExitStack() as stack, temporary_cluster(options.data_dir, controllers=1, coordinators=1) as cluster:

        def confine(process: Process) -> None:
            limits[process] = Limit(options.cgroup, process, options.memory_mib << 20)
            stack.callback(limits[process].remove)

        def join() -> None:
            for process in cluster.add_group(2):
                process.start()
                confine(process)
            cluster.leader(2)
            ctl(cluster, "join", "2:" + ",".join(each.address for each in cluster.groups[2]), "--timeout", TIMEOUT_S)

        for process in cluster.groups[1]:
            confine(process)
        keys = -(-int(options.gigabytes * 1e9) // (KEY_BYTES + VALUE_BYTES))
        dataset = Dataset(cluster.controller_addresses, keys, VALUE_BYTES)
        timed("load", lambda: dataset.in_parts(dataset.load), dataset)
        print(f"idle after {wait_idle(cluster.groups[1]):.0f} s", flush=True)
        uvloop.run(run_workloads(cluster, dataset, options.seconds, join))
        timed("check", lambda: dataset.in_parts(dataset.check), dataset)
        for process, limit in limits.items():
            assert process.running and not limit.kills, f"{process.name} has exited, or was out of memory"
            elections = process.log().count(": leader in term")
            print(f"{process.name}: peak RSS {memory_of(process).peak_mb:.0f} MB, elected {elections} times")


if __name__ == "__main__":
    main()
