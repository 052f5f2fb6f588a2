"""Runs the faults of a cluster of nodes. Each is a generator that yields what it waits for: seconds, or an `Until`.

A fault that yields nothing found nothing to strike. When the cluster heals, the rest of each script runs at once, so
a script must end with whatever undoes it. It asks `healed` before a later step that does harm.
"""

from __future__ import annotations

import math

from raftkv.sim.nemesis.nemesis import Nemesis
from raftkv.sim.nodes import ailments, ambushes, low_disks, maintenance
from raftkv.sim.nodes.cluster import NodeCluster
from raftkv.sim.nodes.faults import SCRIPTS, Script, Stage, Until
from raftkv.sim.scenario import NemesisPlan

__all__ = [
    "SCRIPTS",
    "MachineNemesis",
    "ailments",
    "ambushes",
    "low_disks",
    "maintenance",
]  # importing these registers their scripts

POLL_S = 0.02


class MachineNemesis(Nemesis):
    def __init__(self, cluster: NodeCluster, plan: NemesisPlan) -> None:
        super().__init__(cluster, plan)
        self._stage = Stage(cluster, self.rng)
        self._scheduler = cluster.world.scheduler

    def begin(self, name: str) -> bool:
        script = SCRIPTS[name](self._stage)
        wait = next(script, None)
        if wait is None:
            return False
        self.counts[name] = self.counts.get(name, 0) + 1
        self._number += 1
        self.active[self._number] = (name, lambda: _finish(script))
        self.troubled[self._number] = self._scheduler.now, math.inf
        self._wait(self._number, script, wait, self._scheduler.now)
        return True

    def _wait(self, number: int, script: Script, wait: float | Until, since_s: float) -> None:
        if not isinstance(wait, Until):
            self.later(wait, lambda: self._resume(number, script))
        elif wait.holds() or self._scheduler.now >= since_s + wait.timeout_s:
            self.later(0.0, lambda: self._resume(number, script))
        else:
            self.later(POLL_S, lambda: self._wait(number, script, wait, since_s))

    def _resume(self, number: int, script: Script) -> None:
        wait = next(script, None)
        if wait is None:
            self._end(number)
        else:
            self._wait(number, script, wait, self._scheduler.now)

    def heal(self) -> None:
        self._stage.healed = True
        super().heal()
        cluster = self._stage.cluster
        cluster.stranger(cluster.human.clean_up)


def _finish(script: Script) -> None:
    for _ in script:
        pass
