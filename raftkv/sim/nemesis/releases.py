"""Upgrade faults: one daemon restarts with the other release, or an operator upgrades the whole cluster."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial

from raftkv.client.admin.controllers import Controllers
from raftkv.client.admin.upgrade import releases
from raftkv.protocol.errors import RaftKVError
from raftkv.sim.nemesis.nemesis import Nemesis
from raftkv.sim.nemesis.table import Undo, an_instant, lasting, nothing, until_restart
from raftkv.sim.next_release import NEXT
from raftkv.sim.scenario import draw

TIMEOUT_S = 5.0
UPGRADE_PAUSE_S = 0.3


@lasting(until_restart)
def exchange(nemesis: Nemesis) -> Undo | None:
    """A daemon is killed and goes on with the other release: the next one, or back to the present one."""
    process = nemesis.some_process()
    if process is None:
        return None
    nemesis.exchange(process)
    return partial(nemesis.start_process, process)


@lasting(an_instant)
def upgrade(nemesis: Nemesis) -> Undo | None:
    """An operator gives all daemons the next release, one by one. Once none refuses, what is new in it is switched on.

    For that the operator raises the cluster version, which says what all daemons must understand.
    """
    cluster = nemesis.cluster
    if cluster.upgrading:
        return None
    cluster.upgrading = True
    nemesis.say("the upgrade begins")

    async def operate() -> None:
        controllers = Controllers(cluster.controllers, timeout_s=TIMEOUT_S, rng=cluster.world.rng("upgrade"))
        cluster_version = NEXT.cluster_version(NEXT.highest)
        while not nemesis.healed:
            await asyncio.sleep(UPGRADE_PAUSE_S)
            old = [process for process in cluster.daemons if process.running and not process.is_next]
            if old and not nemesis.healed:
                process = nemesis.rng.choice(old)
                nemesis.exchange(process)
                nemesis.later(draw(nemesis.rng, (0.1, 0.5)), partial(nemesis.start_process, process))
                continue
            with suppress(RaftKVError):
                refusals = (await releases(controllers, cluster.controllers)).refusals(cluster_version)
                if refusals:
                    cluster.probes.hit("upgrade refused")
                    continue
                cluster.upgrade_ordered = True
                await controllers.raise_level(cluster_version.number)
                cluster.probes.hit("upgraded")
                nemesis.say("the controllers are at the next level")
                return

    cluster.stranger(operate)
    return nothing
