"""Clock faults: a monotonic clock drifts or jumps forward, or a wall clock is set wrong."""

from __future__ import annotations

from functools import partial

from raftkv.sim.nemesis.nemesis import Nemesis
from raftkv.sim.nemesis.table import Undo, fault, nothing

WALL_ERRORS_S = (0.02, 0.2, 1.0, 5.0, 3600.0)


@fault
def clock_drift(nemesis: Nemesis) -> Undo | None:
    process = nemesis.some_process()
    if process is None:
        return None
    rate = nemesis.rng.choice((0.1, 0.5, 0.9, 1.1, 2.0))
    nemesis.say(f"the clock of {process.host} runs at {rate:g}")
    process.set_clock_rate(rate)
    return partial(process.set_clock_rate, 1.0)


@fault
def clock_jump(nemesis: Nemesis) -> Undo | None:
    process = nemesis.some_process()
    if process is None:
        return None
    forward_s = nemesis.rng.choice((0.2, 2.0, 30.0, 3600.0))
    nemesis.say(f"the clock of {process.host} jumps by {forward_s:g} s")
    process.jump_clock(forward_s)
    return nothing


@fault
def clock_strobe(nemesis: Nemesis) -> Undo | None:
    """The clock of a daemon jumps forward a little again and again."""
    process = nemesis.some_process()
    if process is None:
        return None
    nemesis.say(f"the clock of {process.host} strobes")
    for number in range(nemesis.rng.randint(5, 30)):
        nemesis.later(number * 0.1, partial(process.jump_clock, nemesis.rng.random() * 0.5))
    return nothing


@fault
def wall_clock_step(nemesis: Nemesis) -> Undo | None:
    """The wall clock of a daemon or a client is set forward or back, and later corrected."""
    rng, cluster = nemesis.rng, nemesis.cluster
    if not cluster.world.has_wall_skew:
        return None
    leaders = [leader for group in cluster.serving_groups if (leader := group.leader()) is not None]
    process = rng.choice([*leaders, *leaders, rng.choice(cluster.daemons), rng.choice(cluster.workload.processes)])
    step_s = rng.choice((-1, 1)) * rng.choice(WALL_ERRORS_S)
    nemesis.say(f"the wall clock of {process.host} steps by {step_s:+g} s")

    def step(by_s: float) -> None:
        process.clock.wall_error_s += by_s

    step(step_s)
    return partial(step, -step_s)
