"""The simulation of nodes notices each safety rule that is switched off."""

from __future__ import annotations

import pytest

from raftkv.sim.run import run_seed
from tests.patching import is_crash
from tests.sim.nodes.ablations import ABLATIONS

SEEDS = 25


@pytest.mark.long
@pytest.mark.parametrize("rule", ABLATIONS)
def test_the_patch_still_applies(rule: str, monkeypatch: pytest.MonkeyPatch) -> None:
    ABLATIONS[rule].patch(monkeypatch)


@pytest.mark.release
@pytest.mark.timeout(900)
@pytest.mark.parametrize("rule", ABLATIONS)
def test_missing_rule_is_noticed(rule: str, monkeypatch: pytest.MonkeyPatch) -> None:
    ablation = ABLATIONS[rule]
    ablation.patch(monkeypatch)
    violations: list[str] = []
    for seed in sorted(range(1, SEEDS + 1), key=lambda seed: seed != ablation.seed):
        found = run_seed(seed, ablation.scenario).violations
        violations += found
        if not is_crash(*found) and any(f"{ablation.invariant}: " in text for text in found):
            print(f"noticed with seed {seed}")
            return
    pytest.fail(f"no violation of {ablation.invariant} in {SEEDS} seeds; others: {violations}")


@pytest.mark.release
@pytest.mark.parametrize("rule", ABLATIONS)
def test_same_seed_passes_with_the_rule(rule: str, monkeypatch: pytest.MonkeyPatch) -> None:
    report = run_seed(ABLATIONS[rule].seed, ABLATIONS[rule].scenario)
    assert report.passed, report.violations
