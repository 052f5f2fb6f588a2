"""Checks that a new client can write every shard, for as long as every group has a majority on healthy machines."""

from __future__ import annotations

import asyncio
from itertools import count
from typing import TYPE_CHECKING

from raftkv.client.kv import RaftKV
from raftkv.machines.nodes.facts import FREE_BYTES_MIN
from raftkv.machines.slots import shard_of
from raftkv.protocol.errors import RaftKVError
from raftkv.protocol.node_records import GroupState

if TYPE_CHECKING:
    from raftkv.sim.nodes.cluster import NodeCluster
    from raftkv.sim.nodes.machine import Machine

LOOK_S = 0.25
PAUSE_S = 3.0
TIMEOUT_S = 8.0


class Availability:
    def __init__(self, cluster: NodeCluster) -> None:
        self._cluster = cluster
        self._scheduler = cluster.world.scheduler
        self._rng = cluster.world.rng("availability")
        self._owed_since_s = self._scheduler.now
        self._error = "no attempt has ended"
        names = (b"probe/%d" % number for number in count())
        shards = cluster.scenario.cluster.shards
        self._keys = [next(name for name in names if shard_of(name, shards) == shard) for shard in range(shards)]

    async def run(self) -> None:
        cluster = self._cluster
        self._look()
        while not cluster.workload.stopping:
            await self._write()
            await asyncio.sleep(PAUSE_S)

    async def _write(self) -> None:
        """Write each shard alone, and then all in one transaction, which needs the coordinators."""
        cluster = self._cluster
        addresses = cluster.present_controllers()
        try:
            async with RaftKV(addresses, timeout_s=TIMEOUT_S, rng=self._rng, cluster_key=cluster.key) as kv:
                for key in self._keys:
                    await kv.put(key, b"")
                async with kv.transaction() as txn:
                    for key in self._keys:
                        await txn.put(key, b"")
        except RaftKVError as error:
            self._error = str(error)
        else:
            self._owed_since_s = self._scheduler.now

    def _look(self) -> None:
        cluster, limit_s = self._cluster, self._cluster.scenario.nodes.writable_within_s
        if cluster.workload.stopping:
            return
        if not self._has_majorities():
            self._owed_since_s = self._scheduler.now
        if self._scheduler.now - self._owed_since_s > limit_s:
            cluster.violate(f"KeysAreWritable: no new client could write for {limit_s:g} s: {self._error}")
        else:
            self._scheduler.after(LOOK_S, self._look)

    def _has_majorities(self) -> bool:
        census = self._cluster.census
        healthy = {child.store for child in self._cluster.children if _is_healthy(child.machine)} - census.lost
        states = GroupState.ACTIVE, GroupState.LEAVING
        groups = [census.group(group.id) for group in census.table.groups.values() if group.state in states]
        return bool(census.joined and census.coordinators) and all(
            2 * len(healthy.intersection(group.voters)) > len(group.voters) for group in groups
        )


def _is_healthy(machine: Machine) -> bool:
    volume = machine.volume
    return not machine.ailments and volume.media.capacity_bytes is None and volume.free_bytes >= FREE_BYTES_MIN
