"""Client faults: a client is killed, paused or cut off, or is given a shard map that never existed."""

from __future__ import annotations

from raftkv.machines.shard_map import ShardMap
from raftkv.sim.nemesis.nemesis import Nemesis
from raftkv.sim.nemesis.table import Undo, an_instant, fault, lasting, nothing
from raftkv.sim.network import cut_between
from raftkv.sim.scenario import draw

CLIENT_DOWN_S = (0.1, 2.0)
LONG_CUT_S = (15.0, 25.0)


@lasting(an_instant)
def kill_client(nemesis: Nemesis) -> Undo | None:
    workload = nemesis.cluster.workload
    number = nemesis.rng.randrange(len(workload.processes))
    if not workload.processes[number].running:
        return None
    nemesis.say(f"kill client {workload.processes[number].host}")
    workload.kill(number)
    nemesis.cluster.world.scheduler.after(draw(nemesis.rng, CLIENT_DOWN_S), workload.start, number)
    return nothing


@fault
def pause_client(nemesis: Nemesis) -> Undo | None:
    process = nemesis.rng.choice(nemesis.cluster.workload.processes)
    if not process.running or process.paused:
        return None
    nemesis.say(f"pause client {process.host}")
    process.pause()
    return process.resume


@lasting(lambda rng: draw(rng, LONG_CUT_S))
def strand_client(nemesis: Nemesis) -> Undo | None:
    """A client is cut off from all daemons for longer than any of its timeouts."""
    cluster = nemesis.cluster
    host = nemesis.rng.choice(cluster.workload.processes).host
    nemesis.say(f"cut client {host} for a long time")
    return cut_between(cluster.world.network, [host], [process.host for process in cluster.daemons])


@lasting(an_instant)
def forged_map(nemesis: Nemesis) -> Undo | None:
    """A client gets a forged shard map, older than the true one, in which every shard belongs to another group."""
    workload = nemesis.cluster.workload
    number = nemesis.rng.randrange(len(workload.processes))
    kv = workload.clients.get(number)
    shard_map = None if kv is None else kv._cluster.router._map
    if shard_map is None or kv is None or len(shard_map.groups) < 2 or not workload.processes[number].running:
        return None
    gids = sorted(shard_map.groups)
    neighbour = dict(zip(gids, [*gids[1:], gids[0]], strict=True))
    owners = tuple(neighbour.get(gid, gid) for gid in shard_map.owners)
    nemesis.say(f"client {workload.processes[number].host} asks the wrong groups")
    kv._cluster.router._map = ShardMap(shard_map.num - 1, owners, shard_map.groups)
    return nothing
