"""Daemons of two releases side by side, as during an upgrade.

The old release founds every group but the last one, which the present source founds, like a group that joins during an
upgrade. Then daemons are exchanged, one at a time: each comes back on its data with the other release.
"""

from __future__ import annotations

from collections import Counter

from tests.chaos.cluster import PRESENT, ChaosCluster, Daemon, Release
from tests.chaos.faults import DOWN_S, Fault, Scene
from tests.compatibility.old_release import VERSION, old_environment, release_of

PAUSE_S = (0.1, 1.0)
"""Between two exchanges."""


def old_release() -> Release:
    """The baseline, out of git's history."""
    return Release(VERSION, VERSION, old_environment())


class Exchange:
    """Who runs `old` and who the present source. `counts`: how many daemons went which way, and how many led."""

    def __init__(self, old: Release, cluster: ChaosCluster) -> None:
        """Choose for all daemons, before their first start."""
        self.counts: Counter[str] = Counter()
        self._old = old
        self._cluster = cluster
        self._order: list[Daemon] = []
        for gid, group in cluster.groups.items():
            for daemon in group:
                daemon.release = PRESENT if gid == max(cluster.groups) else old

    @property
    def faults(self) -> dict[str, Fault]:
        return {"exchange_stopped": self._stopped, "exchange_killed": self._killed}

    def take_all_back(self) -> str:
        """From its next start on every daemon runs the old release; say who didn't."""
        taken = [daemon for daemon in self._cluster.daemons if daemon.release is PRESENT]
        for daemon in taken:
            daemon.release = self._old
        counts = ", ".join(f"{count} {what}" for what, count in sorted(self.counts.items()))
        names = ", ".join(daemon.name for daemon in taken) or "nobody"
        return f"daemons exchanged: {counts or 'none'}; {names} taken back to {self._old.name} in the end"

    async def _stopped(self, scene: Scene) -> str:
        victim, leads = await self._next(scene)
        await victim.stop_gracefully()
        return f"SIGTERM {await self._come_back(scene, victim, leads)}"

    async def _killed(self, scene: Scene) -> str:
        victim, leads = await self._next(scene)
        victim.kill()
        return f"SIGKILL {await self._come_back(scene, victim, leads)}"

    async def _next(self, scene: Scene) -> tuple[Daemon, bool]:
        """Every daemon has its turn, in a random order, before one has another; and whether it leads its group."""
        if not self._order:
            self._order = scene.rng.sample(self._cluster.daemons, len(self._cluster.daemons))
        victim = self._order.pop()
        report = await victim.status_now()
        if report is None:
            return victim, False
        expected = victim.release.version, None if victim.release is PRESENT else victim.release.version
        assert (report["version"], release_of(victim.pid)) == expected, f"{victim.name} runs the wrong release"
        return victim, report["state"] == "leader"

    async def _come_back(self, scene: Scene, victim: Daemon, leads: bool) -> str:
        down_s = await scene.linger(DOWN_S)
        victim.release = self._old if victim.release is PRESENT else PRESENT
        victim.start()
        await victim.ready()
        self.counts[f"to {victim.release.name}"] += 1
        self.counts["of leaders"] += leads
        who = f"{victim.name}, a leader," if leads else victim.name
        return f"{who} back with {victim.release.name} after {down_s:.1f} s"
