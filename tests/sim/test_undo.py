"""The scenario `undo` replays exactly and reaches the states that matter."""

from __future__ import annotations

import pytest

from raftkv.sim.probes import OF_UNDO
from raftkv.sim.run import run_seed
from raftkv.sim.scenario import load
from tests.sim.undo_ablations import SKEW, TRUE_CLOCKS


@pytest.mark.long
@pytest.mark.parametrize("scenario", [SKEW, TRUE_CLOCKS], ids=lambda scenario: scenario.name)
def test_plans_are_checked_and_replay_exactly(scenario):
    first, second = (run_seed(1, scenario.with_seconds(5)) for _ in range(2))
    assert first.passed, first.violations
    assert first.probes["undo planned"] > 0
    assert (first.trace_hash, first.probes) == (second.trace_hash, second.probes)


@pytest.mark.release
@pytest.mark.timeout(900)
def test_the_rare_states_are_reached():
    missing = set(OF_UNDO)
    for seed in range(1, 41):
        missing -= run_seed(seed, load("undo")).probes.keys()
        if not missing:
            break
    assert not missing
