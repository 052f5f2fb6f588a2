"""Measure transactions between two healthy groups while clients keep trying a third one, which is dead.

    python -m bench.outage [--seconds 300] [--pause]

Eight clients commit to groups 1 and 2. During the outage another one starts 15 transactions per second that write to
group 3 and to the same keys of group 1. The healthy rate is compared with its mean before and after the outage. Finally
every attempt must be atomic and agree with its reply, and the coordinators must have no open transaction.
"""

from __future__ import annotations

import asyncio
import itertools
import random
import signal
import time
from collections import Counter

import uvloop

from bench.common import cpu_s, memory_of, parser_of, temporary_cluster
from raftkv import CommitUnknown, RaftKV, RaftKVError
from tests.system.cluster import Cluster

CLIENTS = 8
KEYS = 50
ATTEMPTS_PER_S = 15
PERIODS = 10


class Load:
    def __init__(self, cluster: Cluster, kv: RaftKV, tags: list[str]) -> None:
        self.cluster, self.kv, self.tags = cluster, kv, tags
        self.coordinator = cluster.leader_of(cluster.coordinators, "the coordinators")
        self.commits = 0
        self.replies: dict[int, str] = {}

    async def healthy(self, client: int) -> None:
        first, second, _ = self.tags
        for number in itertools.count():
            key = f"{client}:{number % KEYS}"
            try:
                await self.kv.commit_if({}, {first + key: "x", second + key: "x"})
                self.commits += 1
            except RaftKVError as error:
                print(f"a healthy transaction failed: {error}")

    async def attempt(self, number: int) -> None:
        first, _, third = self.tags
        keys = [f"{first}{random.randrange(CLIENTS)}:{random.randrange(KEYS)}", f"{first}{number}", f"{third}{number}"]
        try:
            async with self.kv.transaction() as txn:
                for key in keys:
                    await txn.put(key, "y")
            self.replies[number] = "committed"
        except RaftKVError as error:
            self.replies[number] = type(error).__name__

    async def insist(self, seconds: float) -> None:
        async with asyncio.TaskGroup() as attempts:
            for number in range(round(seconds * ATTEMPTS_PER_S)):
                attempts.create_task(self.attempt(number))
                await asyncio.sleep(1 / ATTEMPTS_PER_S)

    async def rate(self, name: str, seconds: float) -> float:
        began_s, commits, used_s = time.monotonic(), self.commits, cpu_s([self.coordinator])
        await asyncio.sleep(seconds)
        seconds = time.monotonic() - began_s
        rate, load = (self.commits - commits) / seconds, (cpu_s([self.coordinator]) - used_s) / seconds
        memory = memory_of(self.coordinator).resident_mb
        print(f"{name:8} {rate:5.0f} commits/s; coordinator: {load:4.0%} CPU, {memory:.1f} MB", flush=True)
        return rate

    async def check(self) -> None:
        first, _, third = self.tags
        found = await self.kv.existing(f"{tag}{number}" for number in self.replies for tag in (first, third))
        for number, reply in self.replies.items():
            (is_written,) = {f"{tag}{number}".encode() in found for tag in (first, third)}
            assert reply == CommitUnknown.__name__ or is_written == (reply == "committed"), (number, reply)


async def run(cluster: Cluster, tags: list[str], seconds: float, pauses: bool) -> Load:
    async with RaftKV(cluster.controller_addresses) as kv:
        load = await asyncio.to_thread(Load, cluster, kv, tags)
        clients = [asyncio.create_task(load.healthy(number)) for number in range(CLIENTS)]
        await asyncio.sleep(1)
        before = await load.rate("before", seconds / PERIODS)
        for process in cluster.groups[3]:
            process.signal(signal.SIGSTOP) if pauses else process.kill()
        insisting = asyncio.create_task(load.insist(seconds))
        during = [await load.rate("outage", seconds / PERIODS) for _ in range(PERIODS)]
        for process in cluster.groups[3]:
            process.signal(signal.SIGCONT) if pauses else process.start()
        await insisting
        await load.check()
        after = await load.rate("after", seconds / PERIODS)
        for client in clients:
            client.cancel()
        await asyncio.wait(clients)
    print(f"attempts: {dict(Counter(load.replies.values()))}")
    print(f"the healthy groups kept {sum(during) / PERIODS / ((before + after) / 2):.2f} of their rate")
    return load


def main() -> None:
    parser = parser_of(__doc__)
    parser.add_argument("--seconds", type=float, default=300.0)
    parser.add_argument("--pause", action="store_true", help="suspend the group instead, so that requests time out")
    options = parser.parse_args()
    with temporary_cluster(options.data_dir, groups=3, controllers=1, coordinators=3) as cluster:
        tags = [f"{{{cluster.key_of(gid).decode()}}}" for gid in (1, 2, 3)]
        load = uvloop.run(run(cluster, tags, options.seconds, options.pause))
        time.sleep(2)
        assert not load.coordinator.status()["in_progress"]
        assert not any(cluster.leader(gid).status()["prepared"] for gid in cluster.groups)


if __name__ == "__main__":
    main()
