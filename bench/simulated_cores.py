"""Measure puts and cross-group commits per second at 4, 16 and 64 groups, in the simulator.

    python -m bench.simulated_cores [--groups 4,16,64] [--replicas 3] [--coordinator-groups N] [--clients 64] [--runs 3]

Every daemon has a virtual core of its own, and each iteration of its event loop takes the CPU time that it really took.
Clients take none. The round trip is 0.5 ms, and an fsync takes 0.3 ms. The rates are per virtual second, and the
engine is in memory, so only their ratios carry over to real machines. Each is the median of the runs.

A transaction reads and writes two keys in different groups, without contention. There are as many coordinator groups as
nodes would run. The number of clients is fixed, so that a leader has as many connections, and requests in flight on
each, at every size. The last columns are the busiest core of each role: the one near 100 % is the ceiling.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import random
import statistics
import time
from collections import defaultdict
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from typing import NamedTuple

from bench.timeline import SPAWN
from raftkv.client.kv import RaftKV
from raftkv.client.txn.transaction import Transaction
from raftkv.machines.nodes.scaling import coordinators_for
from raftkv.machines.shard_map import ShardMap
from raftkv.machines.slots import shard_of
from raftkv.sim.cluster import Cluster
from raftkv.sim.probes import Probes, listening
from raftkv.sim.scenario import ClusterPlan, DiskPlan, NetworkPlan, Scenario, WorkPlan

SHARDS_PER_GROUP = 4
USERS_PER_GROUP = {"put": 128, "txn": 64}
ROUNDS = 8
"""Each user makes about this many requests during the measurement, and a quarter as many before."""
REQUESTS_MIN = 15_000
KEYS_PER_USER = 50
VALUE = bytes(100)
STEP_S = 0.002
ROLES = ("shardkv", "coordinator", "controller")


class Point(NamedTuple):
    rate: float
    busiest: dict[str, float]


class Load:
    def __init__(self, groups: int, replicas: int, coordinator_groups: int) -> None:
        plan = ClusterPlan(
            controllers=replicas,
            groups=groups,
            replicas=replicas,
            shards=SHARDS_PER_GROUP * groups,
            coordinators=replicas,
            coordinator_groups=coordinator_groups,
            snapshot_entries=(1e6, 1e6),
            snapshot_kib=(65_536, 65_536),
            wal_segment_kib=(1024, 1024),
        )
        network = NetworkPlan((0.25, 0.25), (0.05, 0.05), (0, 0), 0.0)
        disk = DiskPlan((0.3, 0.3), (0.05, 0.05), 0.0)
        scenario = Scenario(cluster=plan, workload=WorkPlan(clients=0), network=network, disk=disk)
        self.cluster = Cluster("1", scenario, Probes())
        self.cluster.world.cpu_clock = time.thread_time
        self.completed = 0
        self._tags: dict[int, list[bytes]] = {}
        for process in self.cluster.daemons:
            process.after_turn = lambda process: None  # the invariants aren't needed, and are slow
            process.start()
        self.cluster.stranger(self._join)
        while self.cluster.trouble() is not None:
            self.run(0.25)
        self.run(2.5)

    def run(self, seconds: float) -> None:
        scheduler = self.cluster.world.scheduler
        scheduler.run_until(scheduler.now + seconds)
        if self.cluster.violations:
            raise RuntimeError(self.cluster.violations[0])

    async def _join(self) -> None:
        cluster = self.cluster
        async with cluster.operator(30, random.Random(1)) as operator:
            await operator.join({group.gid: list(group.addresses.values()) for group in cluster.serving_groups})
            self._tags = tags_by_group(await operator.query())
        cluster.joined = True

    async def client(self, number: int, users: int, load: str) -> None:
        async with RaftKV(self.cluster.present_controllers(), rng=random.Random(number)) as kv:
            await asyncio.gather(*(self._user(kv, f"{number}/{each}", load) for each in range(users)))

    async def _user(self, kv: RaftKV, name: str, load: str) -> None:
        rng = random.Random(name)
        await asyncio.sleep(rng.random() * 0.01)
        while True:
            keys = two_keys(self._tags, name, rng)
            await (kv.put(keys[0], VALUE) if load == "put" else kv.run_transaction(partial(update, keys)))
            self.completed += 1

    def busy_s(self) -> list[float]:
        return [process.loop.busy_s for process in self.cluster.daemons]


def tags_by_group(config: ShardMap) -> dict[int, list[bytes]]:
    tags = defaultdict(list)
    for tag in (b"{%d}" % number for number in range(20 * config.shards)):
        tags[config.owner(shard_of(tag, config.shards))].append(tag)
    return tags


def two_keys(tags: dict[int, list[bytes]], user: str, rng: random.Random) -> list[bytes]:
    """Return keys of this user in two groups."""
    suffix = f"{user}/{rng.randrange(KEYS_PER_USER)}".encode()
    return [rng.choice(tags[gid]) + suffix for gid in rng.sample(list(tags), 2)]


async def update(keys: list[bytes], txn: Transaction) -> None:
    for key in keys:
        await txn.get(key)
        await txn.put(key, VALUE)


def measure(load: str, groups: int, replicas: int, coordinator_groups: int, clients: int) -> Point:
    gc.disable()  # a collection of all daemons' objects would be charged to one of them
    with listening(Probes(), None):
        running = Load(groups, replicas, coordinator_groups)
        scheduler, users = running.cluster.world.scheduler, groups * USERS_PER_GROUP[load]
        requests = ROUNDS * users
        for number in range(clients):
            running.cluster.stranger(partial(running.client, number, max(1, users // clients), load))
        while running.completed < max(requests // 4, 4 * groups * clients):  # until each client has reached each leader
            running.run(STEP_S)
        began_s, before, running.completed = scheduler.now, running.busy_s(), 0
        while running.completed < max(requests, REQUESTS_MIN):
            running.run(STEP_S)
        took_s, busiest = scheduler.now - began_s, dict.fromkeys(ROLES, 0.0)
        for process, first_s, last_s in zip(running.cluster.daemons, before, running.busy_s(), strict=True):
            busiest[process.options.role] = max(busiest[process.options.role], (last_s - first_s) / took_s)
        running.cluster.dispose()
        return Point(running.completed / took_s, busiest)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--groups", type=lambda text: text.split(","), default="4,16,64")
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--replicas", type=int, default=3)
    parser.add_argument("--coordinator-groups", type=int)
    parser.add_argument("--clients", type=int, default=64)
    parser.add_argument("--loads", default="put,txn")
    arguments = parser.parse_args()
    print("load  groups  coordinator groups  per second  ratio", *(f"{role:>12}" for role in ROLES))
    sizes = {int(groups): arguments.coordinator_groups or coordinators_for(int(groups)) for groups in arguments.groups}
    for load in arguments.loads.split(","):
        points: dict[int, list[Point]] = {groups: [] for groups in sizes}
        for groups in [*sizes] * arguments.runs:  # interleaved, because the machine's speed drifts
            with ProcessPoolExecutor(1, mp_context=SPAWN) as pool:
                shape = groups, arguments.replicas, sizes[groups], arguments.clients
                points[groups].append(pool.submit(measure, load, *shape).result())
        first_rate = 0.0
        for groups, each in points.items():
            rate, busiest = statistics.median_high(each)
            first_rate = first_rate or rate
            shares = (f"{busiest[role]:12.0%}" for role in ROLES)
            print(f"{load:4}{groups:8}{sizes[groups]:20}{rate:12,.0f}{rate / first_rate:7.1f}", *shares, flush=True)


if __name__ == "__main__":
    main()
