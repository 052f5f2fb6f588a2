"""The fault registry: each fault's name, as used in scenarios, and its duration.

The other modules of this package register their functions with `@fault` or `@lasting(…)`.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import TYPE_CHECKING

from raftkv.sim.scenario import Scenario, ScenarioError, draw

if TYPE_CHECKING:
    from raftkv.sim.nemesis.nemesis import Nemesis

Undo = Callable[[], None]
Fault = Callable[["Nemesis"], "Undo | None"]
"""Begins a fault. It returns the function that ends the fault, or None if the cluster has nothing to strike."""
Duration = Callable[[random.Random], float]
"""Draws how many seconds a fault lasts."""

RESTART_S = (0.1, 4.0)
"""How long a process stays down after a crash."""

FAULTS: dict[str, Fault] = {}
"""Every fault by the name of its function, which is the name that scenarios use."""
DURATIONS: dict[str, Duration] = {}


def lasting(duration: Duration) -> Callable[[Fault], Fault]:
    """Add the decorated function to the table, as a fault that lasts as long as `duration` says."""

    def add(function: Fault) -> Fault:
        FAULTS[function.__name__] = function
        DURATIONS[function.__name__] = duration
        return function

    return add


def some_time(rng: random.Random) -> float:
    """Draw between 0.15 and 12 seconds: less than an election timeout, or several of them. Most faults last so long."""
    return rng.choice((0.3, 1.0, 3.0, 8.0)) * (0.5 + rng.random())


def until_restart(rng: random.Random) -> float:
    return draw(rng, RESTART_S)


def long_enough(rng: random.Random) -> float:
    """Draw between 7 and 11 seconds, for faults that develop in steps or wait for a rare moment."""
    return 7.0 + 4 * rng.random()


def an_instant(rng: random.Random) -> float:
    """Return 0 seconds, for faults that are over once they have begun, or that end by themselves."""
    return 0.0


def fault(function: Fault) -> Fault:
    """Add the decorated function to the table, as a fault that lasts `some_time`."""
    return lasting(some_time)(function)


def nothing() -> None:
    """Do nothing. This is the end of a fault that leaves nothing to undo."""


def check_faults(scenario: Scenario) -> None:
    """Raise ScenarioError if the scenario names a fault that isn't in the table."""
    from raftkv.sim.nodes import ailments, ambushes, faults, low_disks, maintenance  # noqa: F401 - registers scripts

    known = sorted(faults.SCRIPTS if scenario.has_nodes else FAULTS)
    unknown = sorted(set(scenario.nemesis.faults) - set(known))
    if unknown:
        raise ScenarioError(f"{scenario.name}: unknown fault {unknown[0]!r}; valid faults: {', '.join(known)}")
