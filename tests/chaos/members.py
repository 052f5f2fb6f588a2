"""Members change under load, as an operator changes them: by the commands of docs/operating/groups.md.

Every replica loses its directory once and is replaced. A group, then the controllers, move to other addresses. The
directories of whole groups are away for a while. Leaders are killed plainly too: no client may wait much longer for a
change of members than for their successors.
"""

from __future__ import annotations

import asyncio
import shutil
import time
from collections.abc import Sequence

from raftkv.client.kv import RaftKV
from tests.chaos.cluster import COORDINATORS, POLL_S, Daemon
from tests.chaos.faults import Scene
from tests.chaos.nemesis import AFTERMATH_S, Event, Nemesis
from tests.chaos.workload import Wait

ELECTION = "election"
LOST = "lost"
FIRST_S = 2.0
"""In this time each client, which knows one controller, hears of the others."""
ELECTIONS = 2
"""In each group before the changes, and as many after them."""
WAITING_TIMEOUT_S = 60.0
LOST_S = 3.0
"""So long the daemons of a group without its directories are watched."""
SLEEPERS_KEYS = 20
SLACK_FACTOR = 2.0
SLACK_S = 1.0
"""A busy machine has some elections take longer than others."""


async def change_members(nemesis: Nemesis) -> None:
    """All changes, one after the other. Raise AssertionError where a command or a daemon does something else."""
    cluster = nemesis.scene.cluster
    await asyncio.sleep(FIRST_S)
    await _elect(nemesis)
    for daemon in cluster.daemons:
        await nemesis.do(f"replace {cluster.replica_name_of(daemon)}", replace_in_place(nemesis.scene, daemon))
    served = [gid for gid in cluster.groups if gid]
    for gid in served:
        await nemesis.do(f"{LOST} {_name(nemesis, gid)}", _lose(nemesis, gid))
    async with RaftKV(cluster.controller_addresses) as sleeper:
        keys = [b"sleeper-%d" % number for number in range(SLEEPERS_KEYS)]
        for key in keys:
            await sleeper.put(key, key)
        for gid in (1, 0):
            for daemon in list(cluster.groups[gid]):
                await nemesis.do(f"move {cluster.replica_name_of(daemon)}", _move(nemesis.scene, daemon))
            for key in keys:
                found = await sleeper.get(key)
                assert found is not None and found.value == key, f"a client that slept meanwhile reads {found}"
    for gid in served:  # these daemons were told of controllers that are gone
        daemon = cluster.groups[gid][0]
        await nemesis.do(f"replace {cluster.replica_name_of(daemon)}", replace_in_place(nemesis.scene, daemon))
    await _elect(nemesis)


def replaceable_group(scene: Scene) -> int:
    """Operators can't name a group that has left, so the only data group that this picks is the one that stays."""
    return scene.rng.choice([0, COORDINATORS, scene.staying, scene.staying])


async def new_disk(scene: Scene) -> str:
    """A process fault."""
    return await replace_in_place(scene, scene.rng.choice(scene.cluster.groups[replaceable_group(scene)]))


async def new_machine(scene: Scene) -> str:
    """A process fault. Afterwards the operator updates the group's `--peers`."""
    group = scene.cluster.groups[scene.rng.choice([COORDINATORS, scene.staying, scene.staying])]
    number = scene.rng.randrange(len(group))
    old = group[number]
    text = await _move(scene, old)
    for daemon in group:
        daemon.arguments = [word.replace(old.public, group[number].public) for word in daemon.arguments]
    return text


REPLACEMENTS = {"new_disk": new_disk, "new_machine": new_machine}


def _name(nemesis: Nemesis, gid: int) -> str:
    cluster = nemesis.scene.cluster
    return cluster.replica_name_of(cluster.groups[gid][0]).partition("/")[0]


async def _elect(nemesis: Nemesis) -> None:
    for _ in range(ELECTIONS):
        for gid in nemesis.scene.cluster.groups:
            await nemesis.do(f"{ELECTION} {_name(nemesis, gid)}", _kill_leader(nemesis, gid))
            await asyncio.sleep(AFTERMATH_S)


async def _kill_leader(nemesis: Nemesis, gid: int) -> str:
    leader = await nemesis.scene.leader(gid)
    leader.kill()
    leader.start()
    await leader.ready()
    return f"SIGKILL {leader.name}"


async def replace_in_place(scene: Scene, daemon: Daemon) -> str:
    """Kill it, delete its directory, start it, and type the command."""
    cluster = scene.cluster
    led = await cluster.leader(next(gid for gid, group in cluster.groups.items() if daemon in group)) is daemon
    daemon.kill()
    shutil.rmtree(daemon.data_dir)
    daemon.start()
    await _until_it_waits(daemon, f"`raftkv-ctl replace {cluster.replica_name_of(daemon)}")
    took_s = await _type(scene, "replace", cluster.replica_name_of(daemon))
    return f"{daemon.name}{', the leader,' if led else ''} without its directory; the command took {took_s:.1f} s"


async def _move(scene: Scene, daemon: Daemon) -> str:
    """Start a successor at another address, and type the command. The old one ends by itself."""
    cluster = scene.cluster
    successor = await cluster.successor(daemon)
    successor.start()
    await successor.ready()
    daemon.wanted = False
    replica_name = cluster.replica_name_of(daemon)
    took_s = await _type(scene, "replace", replica_name, successor.public)
    cluster.succeed(daemon, successor)
    deadline_s = time.monotonic() + WAITING_TIMEOUT_S
    while daemon.running:
        assert time.monotonic() < deadline_s, f"{daemon.name} goes on though {successor.public} has taken its place"
        await asyncio.sleep(POLL_S)
    assert daemon.popen is not None
    status, log = daemon.popen.returncode, daemon.log_of_this_start()
    assert status == 78 and "removed or replaced" in log, f"{daemon.name} exits {status}: {log[-2000:]}"
    return f"{daemon.name} to {successor.public}; the command took {took_s:.1f} s"


async def _lose(nemesis: Nemesis, gid: int) -> str:
    """All daemons of a group find empty directories, until the right ones are back."""
    group = nemesis.scene.cluster.groups[gid]
    away = {daemon: daemon.data_dir.with_name(f"{daemon.name}.away") for daemon in group}
    for daemon in group:
        daemon.kill()
    for daemon in group:
        daemon.data_dir.rename(away[daemon])
        daemon.start()
    for daemon in group:
        await _until_it_waits(daemon, "founded with other data directories")
    await asyncio.sleep(LOST_S)
    for daemon in group:
        report = await daemon.status_now(WAITING_TIMEOUT_S)
        assert report is not None and report["state"] == "unformed", f"{daemon.name} without its directory: {report}"
    for daemon in group:
        daemon.kill()
        shutil.rmtree(daemon.data_dir)
        away[daemon].rename(daemon.data_dir)
        daemon.start()
    for daemon in group:
        await daemon.ready()
    return f"{', '.join(daemon.name for daemon in group)} with empty directories"


async def _until_it_waits(daemon: Daemon, advice: str) -> None:
    await daemon.ready()
    deadline_s = time.monotonic() + WAITING_TIMEOUT_S
    while "waits to be admitted" not in daemon.log_of_this_start():
        assert time.monotonic() < deadline_s, f"{daemon.name} doesn't wait: {daemon.log_of_this_start()[-2000:]}"
        await asyncio.sleep(POLL_S)
    assert advice in daemon.log_of_this_start(), daemon.log_of_this_start()


async def _type(scene: Scene, *words: str) -> float:
    """Type a command, which must succeed; how long that took."""
    start_s = time.monotonic()
    status, output = await scene.cluster.type("--timeout", f"{WAITING_TIMEOUT_S:g}", *words)
    assert status == 0, f"{' '.join(words)} exits {status}: {output}"
    return time.monotonic() - start_s


def longer_than_elections(waits: Sequence[Wait], events: Sequence[Event]) -> list[str]:
    """The changes for which a client waited much longer than for any election, as text.

    Waits for a group without its directories don't count, nor those for transactions.
    """

    def met(wait: Wait, event: Event) -> bool:
        return wait.start_ns <= event.end_ns + int(AFTERMATH_S * 1e9) and event.start_ns <= wait.end_ns

    def longest_s(event: Event) -> float:
        return max((wait.seconds for wait in counted if met(wait, event)), default=0.0)

    lost = [event for event in events if event.kind.startswith(LOST)]
    plain = [wait for wait in waits if not wait.is_for_transaction]
    counted = [wait for wait in plain if not any(met(wait, event) for event in lost)]
    elections = [longest_s(event) for event in events if event.kind.startswith(ELECTION)]
    most_s = SLACK_FACTOR * max(elections, default=0.0) + SLACK_S
    changes = [event for event in events if not event.kind.startswith((ELECTION, LOST))]
    return [
        f"{event.kind}: a client waited {longest_s(event):.1f} s, and {max(elections):.1f} s for an election"
        for event in changes
        if longest_s(event) > most_s
    ]
