"""Runs the watchers, writers and lock contenders in a cluster's client processes.

After the faults the writers stop, and all groups may leave and return for a restore. Then every watcher must catch up.
"""

from __future__ import annotations

import asyncio
import math
import random
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING, Final

from raftkv.backup.clocks import GAP_MS
from raftkv.backup.requests import BackupClient
from raftkv.backup.restoring import Restoring
from raftkv.backup.throttle import Throttle
from raftkv.client.kv import RaftKV
from raftkv.daemons.shardkv.role import ShardKvRole
from raftkv.machines.records import Pair
from raftkv.machines.slots import shard_of
from raftkv.sim.process import DaemonProcess
from raftkv.sim.watch.contenders import Contenders
from raftkv.sim.watch.oracle import Oracle
from raftkv.sim.watch.watchers import SELECTIONS, Watcher
from raftkv.sim.watch.writers import KEYS, Writer
from raftkv.sim.workloads.actions import OPERATOR_TIMEOUT_S, repeat

if TYPE_CHECKING:
    from raftkv.sim.cluster import Cluster

BLOCKED: Final = "progress blocked by a prepared transaction"
MAP_SETTLED_S: Final = 5.0
"""After this time, no change of the shard map by the nemesis is in flight."""
STEP_S: Final = 1.0
"""The pause between the steps of a discard, in which all groups apply the step and watchers react."""


class WatchWorkload:
    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._plan = plan = cluster.scenario.watch
        self._oracle = oracle = Oracle(cluster, SELECTIONS)
        self._contenders = Contenders(cluster, oracle)
        self._ended_s = math.inf
        """When the last write ended."""
        self._discards = cluster.world.rng("discard").random() < plan.discards
        self._is_ending = False
        self._writing: dict[int, int] = {}
        """By client process: how many of its writers and contenders haven't stopped."""
        self._watchers = [
            [Watcher(cluster, oracle, process, number, lambda: self._ended_s) for number in range(plan.watchers)]
            for process in cluster.workload.processes
        ]
        cluster.workload.more_users.append(self._run_users)
        cluster.world.after_command.append(oracle.after_command)

    async def _run_users(self, number: int, kv: RaftKV) -> None:
        process, plan = self._cluster.workload.processes[number], self._plan
        users = [watcher.main() for watcher in self._watchers[number]]
        self._writing[number] = plan.writers + plan.contenders
        for user in range(self._writing[number]):
            name = f"{process.host}.{process.incarnation}.{user}"
            rng = self._cluster.world.rng(name)
            hold = partial(self._contenders.hold, kv, rng)
            act = Writer(name, kv, self._oracle, rng).act if user < plan.writers else hold
            users.append(self._repeat(number, act, rng))
        await asyncio.gather(*users)

    async def _repeat(self, number: int, act: Callable[[], Awaitable[None]], rng: random.Random) -> None:
        await repeat(self._cluster, act, rng, self._plan.think_s)
        self._writing[number] -= 1

    def flushes(self, key: bytes) -> int:
        """Return how many large flushes the key's shard has had."""
        shard, groups = shard_of(key, self._oracle.shards), self._oracle.groups.values()
        return sum(each.cause == "flush" and each.shard == shard for group in groups for each in group.breaks)

    def probe(self, process: DaemonProcess) -> None:
        role = None if process.daemon is None else process.daemon.role
        if type(role) is ShardKvRole and role.watches.progress.prepared and BLOCKED not in self._cluster.probes.hits:
            progress, parked = role.watches.progress, role.watches.polls.parked.all()
            if any(poll.ticket <= progress.passed and progress.is_in_doubt(poll.ticket, poll.query) for poll in parked):
                self._cluster.probes.hit(BLOCKED)

    def trouble(self) -> str | None:
        """Say what is still wrong after the faults; None if nothing is. Call this whenever the cluster has settled."""
        if any(self._writing.values()):
            return "writers still wait for their last operations"
        if not self._is_ending:
            self._is_ending = True
            self._cluster.stranger(self._end)
        behind = [watcher.name for watchers in self._watchers for watcher in watchers if not watcher.is_done]
        return f"WatchersCatchUp: {behind[0]} hasn't caught up" if behind else None

    async def _end(self) -> None:
        if self._discards:
            await self._discard_and_restore(self._cluster.world.rng("discard and restore"))
        self._ended_s = self._cluster.world.scheduler.now

    async def _discard_and_restore(self, rng: random.Random) -> None:
        cluster = self._cluster
        async with (
            cluster.operator(OPERATOR_TIMEOUT_S, rng) as controllers,
            BackupClient(cluster.present_controllers(), rng=rng) as backups,
            RaftKV(cluster.present_controllers(), timeout_s=OPERATOR_TIMEOUT_S, rng=rng) as kv,
        ):
            await asyncio.sleep(MAP_SETTLED_S)
            for shard in range(self._oracle.shards):
                await kv.clear_shard(shard, b"", all=True)
            await controllers.leave(list((await controllers.query()).groups))
            await asyncio.sleep(STEP_S)
            groups = rng.sample(cluster.serving_groups, rng.randint(1, len(cluster.serving_groups)))
            await controllers.join({group.gid: group.present_addresses for group in groups})
            await asyncio.sleep(STEP_S)
            restoring = await Restoring.begin(backups, b"w" * 16, GAP_MS)
            await restoring.fill([(0, Pair(key, b"restored", 0)) for key in sorted(KEYS)], Throttle(), lambda _: None)
            await restoring.complete()
            await self._contenders.hold(kv, rng)

    def check_final_data(self) -> None:
        self._oracle.check_final_data(self._cluster.served_shards())
