"""Faults during a backup's write barrier. It lasts only milliseconds, so randomly timed faults rarely hit it."""

from __future__ import annotations

from raftkv.sim.nemesis.nemesis import Nemesis
from raftkv.sim.nemesis.table import Undo, an_instant, lasting, nothing

POLL_S = 0.004
DOWN_S = (0.0, 0.05, 0.6, 1.5)
"""How long the victims are gone: some come back before the write barrier lapses, some after it."""


@lasting(an_instant)
def during_halt(nemesis: Nemesis) -> Undo | None:
    """At a group's next write barrier, its leader, another replica or all of them die or hang."""
    rng, group = nemesis.rng, nemesis.some_group()

    def look() -> None:
        leader = group.leader()
        if leader is None or leader.daemon is None or not leader.daemon.store.write_barrier.is_on:
            nemesis.later(POLL_S, look)
            return
        victims = rng.choice(([leader], [rng.choice(group.processes)], list(group.processes)))
        down_s, how = rng.choice(DOWN_S), rng.choice(("kill", "lose_power", "pause"))
        nemesis.say(f"during a halt: {how} {', '.join(victim.host for victim in victims)}")
        nemesis.cluster.probes.hit("fault during a halt")
        for victim in victims:
            if victim.running:
                getattr(victim, how)()
                nemesis.later(down_s, victim.resume)
        nemesis.later(down_s, lambda: nemesis.start_all(victims))

    look()
    return nothing
