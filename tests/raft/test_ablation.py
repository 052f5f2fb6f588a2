"""Each safety rule, switched off, must be caught: proof that the invariants and the schedules can fail.

broken_cores.py replaces one rule at a time in a subclass. Random schedules must then violate the named invariant within
a bounded number of seeds; for rules that they rarely exercise, a dedicated scenario must.
"""

from __future__ import annotations

from collections.abc import Callable

import pytest

from raftkv.raft.core import Raft
from raftkv.raft.invariants import InvariantViolation
from tests.raft.broken_cores import (
    DIRECTED,
    RANDOM,
)
from tests.raft.schedules import Schedule


def first_violation(raft_class: Callable[..., Raft], seeds: range) -> tuple[int, str] | None:
    for seed in seeds:
        try:
            Schedule(seed, raft_class).harm()
        except InvariantViolation as violation:
            return seed, violation.name
        except Exception as error:
            if type(error).__name__ == "SafetyViolation":
                return seed, "SafetyViolation"
            raise
    return None


@pytest.mark.long
@pytest.mark.parametrize("rule", RANDOM)
def test_random_schedules_detect_a_disabled_rule(rule: str) -> None:
    raft_class, expected = RANDOM[rule]
    found = first_violation(raft_class, range(300))
    assert found is not None, f"300 schedules without {rule}, and nothing was noticed"
    assert found[1] in expected, found


@pytest.mark.parametrize("rule", DIRECTED)
def test_scenario_detects_a_disabled_rule(rule: str) -> None:
    raft_class, scenario, expected = DIRECTED[rule]
    scenario(Raft)  # with the rule nothing is violated
    with pytest.raises(InvariantViolation) as caught:
        scenario(raft_class)
    assert caught.value.name in expected, caught.value
