"""The end of an upgrade: an operator types `raftkv-ctl upgrade`, and from then on the old release can't open the data.

All of it happens under load, and shards move while the cluster version rises.
"""

from __future__ import annotations

import asyncio
import os
import time

from raftkv.client.admin.controllers import Controllers
from raftkv.protocol import cluster_versions as cluster_versions
from tests.chaos.cluster import COMMAND_TIMEOUT_S, POLL_S, PRESENT, ChaosCluster, Daemon, Release
from tests.chaos.faults import MAP, Scene

UPGRADED_TIMEOUT_S = 60.0
"""For all daemons: the command doesn't wait for groups that aren't in the map."""


def choose_last(scene: Scene, old: Release) -> Daemon:
    """Every daemon runs the present source from its next start on, but for one, which is returned."""
    for daemon in scene.cluster.daemons:
        daemon.release = PRESENT
    last = scene.rng.choice(scene.cluster.daemons)
    last.release = old
    return last


async def upgrade(scene: Scene, last: Daemon) -> str:
    """Refused while `last` is old or silent, then done, and no way back. Raise AssertionError where that isn't so."""
    cluster, old = scene.cluster, last.release
    await _join_all(cluster)
    await _is_refused(cluster, last, f"runs release {old.version}")
    await last.stop_gracefully()
    await _is_refused(cluster, last, "is silent")
    last.release = PRESENT
    last.start()
    await last.ready()
    tries, took_s = await _rise(scene)
    victims = [scene.rng.choice(group) for group in cluster.groups.values()]
    await asyncio.gather(*(_cannot_go_back(victim, old) for victim in victims))
    names = ", ".join(victim.name for victim in victims)
    return (
        f"refused while {last.name} ran {old.name} and while it was silent; "
        f"done at try {tries} in {took_s:.1f} s; {old.name} refused the data of {names}"
    )


async def _join_all(cluster: ChaosCluster) -> None:
    """The command asks the daemons of groups that are in the map."""
    async with Controllers(cluster.controller_addresses, timeout_s=COMMAND_TIMEOUT_S) as controllers:
        latest = await controllers.query()
        absent = {gid: cluster.addresses_of(gid) for gid in cluster.groups if gid > 0 and gid not in latest.groups}
        if absent:
            await controllers.join(absent)


async def _is_refused(cluster: ChaosCluster, culprit: Daemon, why: str) -> None:
    status, output = await cluster.type("upgrade")
    who = cluster.replica_name_of(culprit)
    assert status == 1 and who in output and why in output, f"{who} {why}, and upgrade exits {status}: {output}"


async def _rise(scene: Scene) -> tuple[int, float]:
    """Type the command while shards move, until every daemon is at the newest version; how often, and how long it took.

    A busy machine may have a daemon answer so late that it counts as silent; an operator types the command again then.
    """
    scene.moving = []
    moves = asyncio.create_task(_move_on(scene))
    try:
        while not scene.moving:
            await asyncio.sleep(POLL_S)
        began_s = time.monotonic()
        deadline_s = began_s + UPGRADED_TIMEOUT_S
        tries = 1
        while (typed := await scene.cluster.type("upgrade"))[0]:
            assert time.monotonic() < deadline_s, f"upgrade exits {typed[0]} at try {tries}: {typed[1]}"
            tries += 1
        assert typed[1].splitlines()[-1] == "OK", typed[1]
        while behind := await _behind(scene.cluster):
            assert time.monotonic() < deadline_s, f"{', '.join(behind)} not at the new level"
            await asyncio.sleep(POLL_S)
        return tries, time.monotonic() - began_s
    finally:
        moves.cancel()
        await asyncio.gather(moves, return_exceptions=True)


async def _move_on(scene: Scene) -> None:
    while True:
        await MAP[scene.rng.choice(["join", "leave", "move"])](scene)
        await asyncio.sleep(POLL_S)


async def _behind(cluster: ChaosCluster) -> list[str]:
    reports = await asyncio.gather(*(daemon.status_now() for daemon in cluster.daemons))
    return [
        daemon.name
        for daemon, report in zip(cluster.daemons, reports, strict=True)
        if report is None or report["level"] < cluster_versions.PRESENT.highest
    ]


async def _cannot_go_back(victim: Daemon, old: Release) -> None:
    """The old program ends at once, and says why; the present one goes on with the directory."""
    await victim.stop_gracefully()
    victim.release = old
    victim.start()
    victim.wanted = False  # it ends by itself
    deadline_s = time.monotonic() + COMMAND_TIMEOUT_S
    while victim.running:
        assert time.monotonic() < deadline_s, f"{old.name} goes on with the upgraded data of {victim.name}"
        await asyncio.sleep(POLL_S)
    assert victim.popen is not None
    status, log = victim.popen.returncode, victim.log_of_this_start()
    why = (
        f"is at cluster version {cluster_versions.PRESENT.highest}, which this release, {old.version}, doesn't support"
    )
    assert status == os.EX_CONFIG and why in log, f"{old.name} on the data of {victim.name}: {status}, {log[-2000:]}"
    victim.release = PRESENT
    victim.start()
    await victim.ready()
