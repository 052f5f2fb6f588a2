"""The scenario `auth` replays exactly, although it uses secrets and nonces, and reaches the states that matter."""

from __future__ import annotations

import pytest

from raftkv.sim.auth.probers import NEEDS
from raftkv.sim.run import run_seed
from raftkv.sim.scenario import load

RARE = {
    "forwarder fenced",
    "group rejoined after missing changes",
    "impostor refused",
    "refusal in trial mode",
    "renewal of a revoked lock refused",
    "request before the user table is confirmed",
    "revocation confirmed later",
    "revocation lost by a crash",
    "revoked user asks a departed replica",
    "user table changed by a snapshot",
}


@pytest.mark.release
def test_a_seed_replays_exactly_and_every_kind_of_request_can_succeed() -> None:
    first, second = (run_seed(14, load("auth").with_seconds(8)) for _ in range(2))
    assert first.passed, first.violations
    assert first.trace_hash == second.trace_hash
    assert {f"prober's {kind} succeeded" for kind in NEEDS} <= first.probes.keys()


@pytest.mark.release
@pytest.mark.timeout(900)
def test_the_rare_states_are_reached() -> None:
    missing = set(RARE)
    for seed in range(14, 44):
        missing -= run_seed(seed, load("auth")).probes.keys()
        if not missing:
            break
    assert not missing
