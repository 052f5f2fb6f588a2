"""Loses a group with all its disks, if possible just after a shard has arrived there, so that its source thaws it.

That loses acknowledged writes, so it must come after all checks of the other workloads.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from contextlib import suppress

from raftkv.client.admin.controllers import Controllers
from raftkv.protocol.errors import RaftKVError
from raftkv.sim.cluster import Cluster, shards_of
from raftkv.sim.nemesis.moves import HANDOVER_LOOK_S, about_to_install
from raftkv.sim.network import cut_between

TIMEOUT_S = 5.0
HANDOVER_S_MAX = 3.0
SERVED_S = (1.0, 2.0)
"""How long the group serves the shard, while it can't tell the source to delete its copy."""


async def lose_group(cluster: Cluster, rng: random.Random, on_moving: Callable[[int], None]) -> None:
    """The cluster must be settled. `on_moving` gets the shard that is about to migrate."""
    source = rng.choice([group for group in cluster.serving_groups if shards_of(group.processes[0]).shards.serving])
    victim = rng.choice([group for group in cluster.serving_groups if group is not source])
    shard = rng.choice(sorted(shards_of(source.processes[0]).shards.serving))
    async with cluster.operator(TIMEOUT_S, rng) as controllers:
        on_moving(shard)
        if victim.gid not in (await controllers.query()).groups:
            await controllers.join({victim.gid: victim.present_addresses})
        if (await controllers.query()).owners[shard] != victim.gid:
            await controllers.move(shard, victim.gid)
        for _ in range(round(HANDOVER_S_MAX / HANDOVER_LOOK_S)):
            if any(map(about_to_install, victim.processes)):
                break
            await asyncio.sleep(HANDOVER_LOOK_S)
        cut_between(cluster.world.network, source.hosts, victim.hosts)
        await asyncio.sleep(rng.uniform(*SERVED_S))
        cluster.events.append((cluster.world.scheduler.now, f"{victim.name} is lost"))
        cluster.lose(victim)
        await _declare_lost(controllers, victim.gid)
    cluster.probes.hit("follower: group lost")


async def _declare_lost(controllers: Controllers, gid: int) -> None:
    while True:
        with suppress(RaftKVError):
            if gid not in (await controllers.query()).groups:
                return
            await controllers.give_up_lost(await controllers.foresee_loss([gid]))
        await asyncio.sleep(0.1)
