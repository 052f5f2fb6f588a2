"""Ablations of two-phase commit: the clients' history, or a leftover lock, must reveal each rule that is disabled.

One rule is missing: a DECIDE at a group that doesn't serve the shard is no acknowledgement. Disabling it does no
lasting harm, because the shard's new group asks for the decision.
"""

from __future__ import annotations

import pytest

from tests.daemons.coordinator.ablations import (
    a_fence_is_settled_by_the_first_that_answers,
    nothing_is_taken_over,
    the_first_yes_commits,
)
from tests.daemons.coordinator.random_transactions import run
from tests.patching import Patch, is_crash

SEEDS = 12
WRONG_OUTCOME = "half a transaction|not what its client was told|EndOnlyAfterAll"


ABLATIONS: dict[str, tuple[Patch, str]] = {
    "nothing is taken over": (nothing_is_taken_over, "no lock is left|tasks did not end"),
    "a fence is settled by the first that answers": (a_fence_is_settled_by_the_first_that_answers, WRONG_OUTCOME),
    "the first yes commits": (the_first_yes_commits, WRONG_OUTCOME),
}
"""For each rule: its patch, and a pattern for the failure."""


@pytest.mark.parametrize("rule", ABLATIONS)
def test_the_patch_still_applies(rule: str, monkeypatch: pytest.MonkeyPatch) -> None:
    switch_off, _ = ABLATIONS[rule]
    switch_off(monkeypatch)


@pytest.mark.release
@pytest.mark.timeout(900)
@pytest.mark.parametrize("rule", ABLATIONS)
def test_a_disabled_rule_is_detected(rule: str, monkeypatch: pytest.MonkeyPatch) -> None:
    switch_off, failure = ABLATIONS[rule]
    switch_off(monkeypatch)
    with pytest.raises(AssertionError, match=failure) as noticed:
        for seed in range(2_000, 2_000 + SEEDS):
            run(seed)
    assert not is_crash(noticed.value)
    print(noticed.value)
