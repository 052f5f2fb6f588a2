"""Client faults: a client is killed, or is given a shard map that never existed."""

from __future__ import annotations

from raftkv.machines.shard_map import ShardMap
from raftkv.sim.nemesis.nemesis import Nemesis
from raftkv.sim.nemesis.table import Undo, an_instant, lasting, nothing
from raftkv.sim.scenario import draw

CLIENT_DOWN_S = (0.1, 2.0)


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
