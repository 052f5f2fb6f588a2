"""Faults at the transaction failpoints of `daemons/failpoints.py`: a process crashes or stalls at that step."""

from __future__ import annotations

import random
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from raftkv.daemons import failpoints
from raftkv.sim.loop import ProcessEnded
from raftkv.sim.nemesis.nemesis import Nemesis
from raftkv.sim.nemesis.table import RESTART_S, Undo, lasting, long_enough
from raftkv.sim.process import DaemonProcess
from raftkv.sim.scenario import draw

if TYPE_CHECKING:
    from raftkv.sim.cluster import Group

STEP_STALL_S = (0.1, 8.0)


@lasting(long_enough)
def crash_at_step(nemesis: Nemesis) -> Undo | None:
    """The next process of a group, or of the coordinators, that reaches a certain step of a transaction dies there."""
    step = _step(nemesis)
    if step is None:
        return None
    group, name = step
    rng = random.Random(nemesis.rng.getrandbits(64))
    nemesis.say(f"whoever of {group.name} comes by {name!r} dies there")
    came = False

    def die(process: DaemonProcess) -> float:
        nonlocal came
        if came:
            return 0.0
        came = True
        nemesis.say(f"{process.host} dies: {name}")
        nemesis.cluster.probes.hit(f"died: {name}")
        nemesis.later(draw(rng, RESTART_S), partial(nemesis.start_process, process))
        if rng.random() < 0.3:
            process.lose_power()
        else:
            process.kill()
        raise ProcessEnded

    return _arm(group, name, die)


@lasting(long_enough)
def stall_at_step(nemesis: Nemesis) -> Undo | None:
    """Processes of a group, or of the coordinators, stall when they reach a certain step of a transaction."""
    step = _step(nemesis)
    if step is None:
        return None
    group, name = step
    rng = random.Random(nemesis.rng.getrandbits(64))
    nemesis.say(f"whoever of {group.name} comes by {name!r} stops there")
    left = rng.randint(1, 5)

    def stop(process: DaemonProcess) -> float:
        nonlocal left
        if left == 0:
            return 0.0
        left -= 1
        nemesis.cluster.probes.hit(f"stalled: {name}")
        return draw(rng, STEP_STALL_S)

    return _arm(group, name, stop)


def _step(nemesis: Nemesis) -> tuple[Group, str] | None:
    """Choose a step of transactions or of the floor, and a group whose processes do it; None without coordinators."""
    if nemesis.cluster.scenario.cluster.next_floor:
        return nemesis.some_group(), nemesis.rng.choice(failpoints.FLOOR_NAMES)
    coordinators = nemesis.cluster.coordinator_groups
    if not coordinators:
        return None
    name = nemesis.rng.choice(failpoints.NAMES)
    if name.startswith("coordinator"):
        return nemesis.rng.choice(coordinators) if len(coordinators) > 1 else coordinators[0], name
    return nemesis.rng.choice(nemesis.cluster.serving_groups), name


def _arm(group: Group, name: str, act: Callable[[DaemonProcess], float]) -> Undo:
    """Have `act(process)` called when a process of the group reaches the step `name`. Return a function that ends this.

    `act` returns for how many seconds the process waits there.
    """
    for process in group.processes:
        process.failpoints.arm(name, partial(act, process))

    def undo() -> None:
        for process in group.processes:
            process.failpoints.disarm(name)

    return undo
