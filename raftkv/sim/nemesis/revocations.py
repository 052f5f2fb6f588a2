"""Faults that keep a revocation from some replicas, or make them lose it. They need a scenario with `[auth]`."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from contextlib import suppress

from raftkv.protocol.errors import RaftKVError
from raftkv.sim.auth import admin
from raftkv.sim.cluster import shards_of
from raftkv.sim.nemesis.moves import come_back
from raftkv.sim.nemesis.nemesis import Nemesis
from raftkv.sim.nemesis.table import Undo, fault, lasting, long_enough
from raftkv.sim.network import cut_between
from raftkv.sim.scenario import draw

DOWN_S = (0.02, 0.3)
SLOW_DISK_S = (0.01, 0.2)
SLOW_FOR_S = 2.0
PROBE_AFTER_S = 0.3
AWAY_S = (1.5, 4.0)
LOOK_S = 0.001
TIMEOUT_S = 3.0


@fault
def cut_admin(nemesis: Nemesis) -> Undo | None:
    """The admin doesn't reach one replica."""
    host = nemesis.rng.choice(nemesis.cluster.daemons).host
    nemesis.say(f"cut the admin from {host}")
    return cut_between(nemesis.cluster.world.network, [admin.HOST], [host])


@lasting(long_enough)
def power_after_revocation(nemesis: Nemesis) -> Undo | None:
    """Right after the next revocation, a group loses its power. It restarts with slow disks, so it catches up late."""
    auth, group = nemesis.cluster.auth, nemesis.some_group()
    if auth is None:
        return None
    processes, watchers = list(group.processes), auth.revocations.watchers

    def set_slowness(slow_s: float) -> None:
        for process in processes:
            process.media.slow_s = slow_s

    def strike() -> None:
        nemesis.say(f"power loss of all of {group.name}, after a revocation")
        for process in processes:
            process.lose_power()
        set_slowness(draw(nemesis.rng, SLOW_DISK_S))
        down_s = draw(nemesis.rng, DOWN_S)
        nemesis.later(down_s, lambda: nemesis.start_all(processes))
        nemesis.later(down_s + PROBE_AFTER_S, auth.wake_probers)
        nemesis.later(SLOW_FOR_S, lambda: set_slowness(0.0))

    def revoked(_: str) -> None:
        stop_watching()
        nemesis.later(0.0, strike)

    def stop_watching() -> None:
        if revoked in watchers:
            watchers.remove(revoked)

    watchers.append(revoked)
    return stop_watching


@lasting(long_enough)
def stale_group(nemesis: Nemesis) -> Undo | None:
    """A group leaves, is cut off from the controllers while users change, and joins again.

    It then reaches the controllers only until it has received the new configuration.
    """
    cluster = nemesis.cluster
    if cluster.auth is None or not cluster.joined or len(cluster.serving_groups) < 2:
        return None
    group, wake_probers = nemesis.rng.choice(cluster.serving_groups), cluster.auth.wake_probers
    cuts: list[Undo] = []
    is_over = False

    def cut() -> None:
        if not is_over:
            nemesis.say(f"cut {group.name} from the controllers")
            cuts.append(cut_between(cluster.world.network, group.hosts, cluster.groups[0].hosts))

    def reconnect() -> None:
        while cuts:
            cuts.pop()()

    def config_num() -> int:
        leader = group.leader()
        return 0 if leader is None else shards_of(leader).config_num

    async def until(condition: Callable[[], bool]) -> None:
        while not is_over and not condition():  # noqa: ASYNC110 - it watches other processes
            await asyncio.sleep(LOOK_S)

    async def main() -> None:
        async with cluster.operator(TIMEOUT_S, random.Random(nemesis.rng.getrandbits(64))) as client:
            with suppress(RaftKVError):
                nemesis.say(f"{group.name} leaves")
                cluster.outgoing.update(group.hosts)
                left = await client.leave([group.gid])
                await until(lambda: config_num() >= left)
                cut()
                await asyncio.sleep(0 if is_over else draw(nemesis.rng, AWAY_S))
                nemesis.say(f"{group.name} joins again")
                joined = await client.join({group.gid: group.present_addresses})
                reconnect()
                await until(lambda: config_num() >= joined)
                cut()
                nemesis.later(PROBE_AFTER_S, wake_probers)
                cluster.probes.hit("group rejoined after missing changes")
            await come_back(cluster, client, {group.gid: tuple(group.present_addresses)})

    def undo() -> None:
        nonlocal is_over
        is_over = True
        reconnect()

    cluster.stranger(main)
    return undo
