"""Shard map changes, which migrate shards between groups, and faults during a migration."""

from __future__ import annotations

import asyncio
import random
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from raftkv.client.admin.controllers import Controllers
from raftkv.daemons.remote.group_calls import GroupCalls, named_client
from raftkv.machines.codec import GROUP_COMMANDS
from raftkv.machines.commands.migration import ImportInstall
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.protocol.errors import LastGroup, RaftKVError
from raftkv.protocol.messages import Hello
from raftkv.protocol.requests.migration import ShardRelease
from raftkv.raft.entry import EntryKind
from raftkv.sim.nemesis.nemesis import Nemesis
from raftkv.sim.nemesis.table import Undo, an_instant, lasting, long_enough, nothing
from raftkv.sim.process import DaemonProcess
from raftkv.sim.scenario import draw

if TYPE_CHECKING:
    from raftkv.sim.cluster import Cluster

MAP_TIMEOUT_S = 5.0
HANDOVER_LOOK_S = 0.001
"""How often `kill_at_handover` looks for a shard that is about to arrive."""
HANDOVER_SLOW_S = (0.02, 0.2)
HANDOVER_LASTS_S = (1.2, 2.0)
LATE_RELEASE_LOOK_S = 0.005
"""How often `late_release` looks for shards that a group asks their former owners to delete."""
LATE_RELEASE_S = (0.2, 5.0)


@lasting(an_instant)
def join(nemesis: Nemesis) -> Undo | None:
    """Some groups that aren't in the shard map join it."""
    return _change_map(nemesis, "join")


@lasting(an_instant)
def mistyped_join(nemesis: Nemesis) -> Undo | None:
    """A group joins with wrong ports, wrong hosts or another group's addresses. It may have joined already."""
    return _change_map(nemesis, "mistyped join")


@lasting(an_instant)
def corrected_join(nemesis: Nemesis) -> Undo | None:
    """A group in the shard map joins again with its members' addresses."""
    return _change_map(nemesis, "corrected join")


@lasting(an_instant)
def leave(nemesis: Nemesis) -> Undo | None:
    """Some groups leave the shard map. If no group is left in it, all join again."""
    return _change_map(nemesis, "leave")


@lasting(an_instant)
def move(nemesis: Nemesis) -> Undo | None:
    """Two groups give each other a shard. If one of them has none, it only gets one."""
    return _change_map(nemesis, "move")


def _change_map(nemesis: Nemesis, kind: str) -> Undo:
    cluster, rng = nemesis.cluster, random.Random(nemesis.rng.getrandbits(64))
    nemesis.say(f"the map changes: {kind}")

    async def main() -> None:
        controllers = cluster.operator(MAP_TIMEOUT_S, rng)
        try:
            await _apply_change(cluster, controllers, kind, rng)
            cluster.probes.hit(f"map changed by {kind}")
        except RaftKVError:
            cluster.probes.hit("map not changed")
        await controllers.close()

    cluster.stranger(main)
    return nothing


async def _apply_change(cluster: Cluster, controllers: Controllers, kind: str, rng: random.Random) -> None:
    latest = await controllers.query()
    members = list(latest.groups)
    absent = [group for group in cluster.groups if group.gid and group.gid not in latest.groups]
    if kind == "join" and absent:
        groups = rng.sample(absent, rng.randint(1, len(absent)))
        await controllers.join({group.gid: group.present_addresses for group in groups})
    elif kind == "mistyped join":
        group = rng.choice(absent or cluster.serving_groups)
        own, foreign = group.present_addresses, rng.choice(cluster.groups).present_addresses
        typos = [[f"{address[:-1]}9" for address in own], [f"x{address}" for address in own], foreign]
        await controllers.join({group.gid: rng.choice(typos)})
    elif kind == "corrected join" and members:
        group = rng.choice([group for group in cluster.serving_groups if group.gid in members])
        await controllers.join({group.gid: group.present_addresses})
    elif kind == "leave" and members:
        leaving = rng.sample(members, rng.randint(1, len(members)))
        cluster.outgoing.update(host for group in cluster.groups if group.gid in leaving for host in group.hosts)
        try:
            await controllers.leave(leaving)
        except LastGroup:
            cluster.probes.hit("last group stayed")
        finally:
            await come_back(cluster, controllers, {gid: latest.groups[gid] for gid in members})
    elif kind == "move" and len(members) > 1:
        one, other = rng.sample(members, 2)
        held = [latest.shards_of(one), latest.shards_of(other)]
        for shards, gid in zip(held, (other, one), strict=True):
            if shards:
                await controllers.move(rng.choice(shards), gid)


async def come_back(cluster: Cluster, controllers: Controllers, groups: dict[int, tuple[str, ...]]) -> None:
    """Let `groups` join again if the map has no group any more: clients would wait forever."""
    while True:
        try:
            if (await controllers.query()).groups:
                return
            await controllers.join(groups)
            cluster.probes.hit("last group came back")
        except RaftKVError:
            await asyncio.sleep(0.2)


@lasting(long_enough)
def kill_at_handover(nemesis: Nemesis) -> Undo | None:
    """For a while, whenever a shard is about to arrive, its new group's leader is killed before the group has agreed.

    By then, the log entry that brings the shard has just reached a follower. The followers' disks are slow, so the next
    leader begins while that entry is neither committed nor lost. One leader at a time is down.
    """
    cluster, rng = nemesis.cluster, random.Random(nemesis.rng.getrandbits(64))
    ends: list[Undo] = []
    over = False
    nemesis.say("leaders to whom a shard arrives are to die")

    def look() -> None:
        if over:
            return
        for group in cluster.serving_groups:
            leader = group.leader()
            others = [process for process in group.processes if process is not leader]
            if leader is not None and any(map(about_to_install, others)):
                strike(leader, others)
                return
        cluster.world.scheduler.after(HANDOVER_LOOK_S, look)

    def strike(leader: DaemonProcess, others: list[DaemonProcess]) -> None:
        slow_s = draw(rng, HANDOVER_SLOW_S)
        nemesis.say(f"kill {leader.host}, to which a shard arrives; the others' disks are {slow_s:.3f} s slower")
        leader.kill()
        for other in others:
            other.media.slow_s = slow_s

        def end() -> None:
            for other in others:
                other.media.slow_s = 0.0
            nemesis.start_process(leader)

        def end_and_look() -> None:
            if not over:
                ends.pop()()
                look()

        ends.append(end)
        nemesis.later(draw(rng, HANDOVER_LASTS_S), end_and_look)

    def undo() -> None:
        nonlocal over
        over = True
        for end in ends:
            end()

    look()
    return undo


def about_to_install(process: DaemonProcess) -> bool:
    """Whether the last entry in a replica's log brings a shard to the group, and isn't applied yet."""
    replica = process.replica if process.running else None
    if replica is None or replica.raft.last_index <= replica.applied_index:
        return False
    entry = replica.raft.state.log.entry_at(replica.raft.last_index)
    return entry.kind == EntryKind.COMMANDS and ImportInstall in map(type, GROUP_COMMANDS.decode_entry(entry.data))


@lasting(long_enough)
def late_release(nemesis: Nemesis) -> Undo | None:
    """For a while, every RELEASE that one group sends to another is sent a second time, seconds later.

    A RELEASE tells the former owner of a shard to delete it. One from a connection that hung may come so late. If the
    shard is back by then, it must stay.
    """
    cluster, rng = nemesis.cluster, random.Random(nemesis.rng.getrandbits(64))
    seen: set[tuple[int, int, int]] = set()
    over = False
    nemesis.say("releases of shards are heard twice")

    def look() -> None:
        if over:
            return
        for group in cluster.serving_groups:
            leader = group.leader()
            daemon = leader.daemon if leader is not None else None
            if daemon is None or daemon.replica is None:
                continue
            machine = daemon.replica.machine
            assert isinstance(machine, KvMachine)
            hello = named_client(daemon.options, daemon.store)()
            for shard, config_num, source in machine.imports.pending_releases():
                if (shard, config_num, group.gid) not in seen:
                    seen.add((shard, config_num, group.gid))
                    request = ShardRelease(shard, group.gid, config_num)
                    nemesis.later(draw(rng, LATE_RELEASE_S), partial(_ask_again, cluster, hello, source, request))
        cluster.world.scheduler.after(LATE_RELEASE_LOOK_S, look)

    def undo() -> None:
        nonlocal over
        over = True

    look()
    return undo


def _ask_again(cluster: Cluster, hello: Hello, gid: int, request: ShardRelease) -> None:
    """Send the request to group `gid` once more, in the name of the group that `hello` is from."""
    group = next(group for group in cluster.groups if group.gid == gid)

    async def main() -> None:
        calls = GroupCalls(lambda: hello)
        with suppress(RaftKVError):
            await calls.ask(gid, list(group.addresses.values()), request)
        calls.close()

    cluster.stranger(main)
