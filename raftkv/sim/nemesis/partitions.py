"""Network partitions, both one-way and two-way."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftkv.sim.nemesis.nemesis import Nemesis
from raftkv.sim.nemesis.table import Undo, fault
from raftkv.sim.network import cut_between

if TYPE_CHECKING:
    from raftkv.sim.cluster import Cluster


@fault
def isolate(nemesis: Nemesis) -> Undo | None:
    """A replica is cut off from all hosts, or from its group only."""
    process = nemesis.some_process()
    if process is None:
        return None
    group = nemesis.cluster.group_of(process)
    others = group.hosts if nemesis.rng.random() < 0.5 else nemesis.cluster.all_hosts
    one_way = nemesis.rng.random() < 0.4
    inward = nemesis.rng.random() < 0.5
    nemesis.say(f"isolate {process.host}{' one way' if one_way else ''}")
    left, right = ([process.host], others) if not inward else (others, [process.host])
    return cut_between(nemesis.cluster.world.network, left, right, one_way=one_way)


@fault
def isolate_leader(nemesis: Nemesis) -> Undo | None:
    """The leader is cut off from its group; the clients still reach it."""
    group = nemesis.some_group()
    leader = group.leader()
    if leader is None:
        return None
    nemesis.say(f"isolate the leader {leader.host}")
    return cut_between(nemesis.cluster.world.network, [leader.host], group.hosts)


@fault
def isolate_follower(nemesis: Nemesis) -> Undo | None:
    """A follower is cut off from its group; clients and other groups still reach it."""
    group = nemesis.some_group()
    followers = [process for process in group.processes if process is not group.leader()]
    if not followers:
        return None
    host = nemesis.rng.choice(followers).host
    nemesis.say(f"isolate the follower {host}")
    return cut_between(nemesis.cluster.world.network, [host], group.hosts)


@fault
def partial_partition(nemesis: Nemesis) -> Undo | None:
    """Two replicas of a group don't hear each other, and both hear the others."""
    group = nemesis.some_group()
    if len(group.processes) < 2:
        return None
    one, other = nemesis.rng.sample(group.hosts, 2)
    one_way = nemesis.rng.random() < 0.4
    nemesis.say(f"cut {one} from {other}{' one way' if one_way else ''}")
    return cut_between(nemesis.cluster.world.network, [one], [other], one_way=one_way)


@fault
def split(nemesis: Nemesis) -> Undo | None:
    """All hosts, clients included, fall into two halves at random."""
    hosts = nemesis.cluster.all_hosts
    left = [host for host in hosts if nemesis.rng.random() < 0.5]
    right = [host for host in hosts if host not in left]
    nemesis.say(f"split {', '.join(left)} from the others")
    return cut_between(nemesis.cluster.world.network, left, right)


@fault
def ring(nemesis: Nemesis) -> Undo | None:
    """The replicas of a group are cut off from those opposite in a ring: all reach a majority, but no two the same."""
    group = nemesis.some_group()
    hosts = group.hosts
    count = len(hosts)
    if count < 4:
        return None
    nemesis.say(f"majority ring in {group.name}")
    undos = [
        cut_between(nemesis.cluster.world.network, [hosts[i]], [hosts[(i + count // 2) % count]]) for i in range(count)
    ]

    def undo() -> None:
        for each in undos:
            each()

    return undo


@fault
def cut_controllers(nemesis: Nemesis) -> Undo | None:
    """The controllers are cut off from all other hosts, or from the groups only."""
    cluster = nemesis.cluster
    controllers = cluster.groups[0].hosts
    others = [host for host in cluster.all_hosts if host not in controllers]
    if nemesis.rng.random() < 0.5:
        others = [host for host in others if host.startswith("g")]
    nemesis.say("cut the controllers off")
    return cut_between(cluster.world.network, controllers, others)


@fault
def cut_group_from_controllers(nemesis: Nemesis) -> Undo | None:
    controllers, *others = nemesis.cluster.groups
    if not others:
        return None
    group = nemesis.rng.choice(others)
    nemesis.say(f"cut {group.name} from the controllers")
    return cut_between(nemesis.cluster.world.network, group.hosts, controllers.hosts)


@fault
def cut_client(nemesis: Nemesis) -> Undo | None:
    cluster = nemesis.cluster
    client = nemesis.rng.choice(cluster.workload.processes).host
    one_way = nemesis.rng.random() < 0.5
    nemesis.say(f"cut client {client}{' one way' if one_way else ''}")
    return cut_between(cluster.world.network, [client], [d.host for d in cluster.daemons], one_way=one_way)


@fault
def lost_replies(nemesis: Nemesis) -> Undo | None:
    """A client's requests reach a group on the open connections, but no reply comes back."""
    cluster = nemesis.cluster
    if not cluster.serving_groups:
        return None
    client = nemesis.rng.choice(cluster.workload.processes).host
    group = nemesis.rng.choice(cluster.serving_groups)
    nemesis.say(f"replies of {group.name} to {client} are lost")
    return cut_between(cluster.world.network, group.hosts, [client], one_way=True)


def machine(cluster: Cluster, number: int) -> list[str]:
    """The hosts of replica `number` of every group: together they stand for one machine with several daemons."""
    return [group.hosts[number] for group in cluster.groups if number < len(group.hosts)]


@fault
def cut_machines(nemesis: Nemesis) -> Undo | None:
    """Two machines (see `machine`) don't reach each other. Both reach all others, so every group keeps its majority."""
    cluster = nemesis.cluster
    one, other = nemesis.rng.sample(range(len(cluster.groups[0].hosts)), 2)
    nemesis.say(f"cut machine {one} from machine {other}")
    return cut_between(cluster.world.network, machine(cluster, one), machine(cluster, other))


@fault
def cut_machine_from_clients(nemesis: Nemesis) -> Undo | None:
    """The clients don't reach one machine, while the other machines do."""
    cluster = nemesis.cluster
    number = nemesis.rng.randrange(len(cluster.groups[0].hosts))
    nemesis.say(f"cut machine {number} from the clients")
    clients = [process.host for process in cluster.workload.processes]
    return cut_between(cluster.world.network, machine(cluster, number), clients)
