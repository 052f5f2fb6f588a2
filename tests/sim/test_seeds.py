"""Seeds of every scenario, as far as the time of a test suite goes; `raftkv sim` runs as many as wanted."""

from __future__ import annotations

from dataclasses import replace

import pytest

from raftkv.sim.check.linearizability import check_linearizability
from raftkv.sim.main import explanation
from raftkv.sim.run import Report, run_seed
from raftkv.sim.scenario import load, names
from tests.seeds import some

LONG_SEEDS = {"mix": 15, "overload": 2, "resharding": 12, "transactions": 8, "expiry": 10}
LONG_SEEDS_OTHERWISE = 5
WITHIN_EVERYTHING = (
    "auth", "backups", "counters", "expiry", "integrity", "prefixes", "queues", "ranges", "undo-nodes", "watch",
)  # fmt: skip
"""In CI, a seed of `everything` or `everything-nodes` stands for these scenarios."""
SHORT_S = 6
"""A history that lacks the operations or faults of its scenario goes on for twice as long."""


def check(name: str, seed: int) -> Report:
    report = run_seed(seed, load(name))
    assert report.passed, explanation(report, name, None)
    return report


def test_a_few_seconds_of_transactions_under_faults_pass():
    report = run_seed(0, replace(load("transactions"), served_within_s=0).with_seconds(4))
    assert report.passed, explanation(report, "transactions", 4)
    assert report.operations > 0 and report.faults > 0


@pytest.mark.long
@pytest.mark.parametrize("name", [name for name in names() if name not in WITHIN_EVERYTHING])
def test_a_short_history_passes(name):
    report = run_seed(1000, load(name).with_seconds(SHORT_S))
    assert report.passed, explanation(report, name, SHORT_S)
    assert report.operations > 0


@pytest.mark.release
@pytest.mark.parametrize("name", ["mix", "resharding"])
def test_seed_0_passes(name):
    check(name, 0)


@pytest.mark.release
@pytest.mark.timeout(900)
def test_a_counted_seed_has_what_it_takes() -> None:
    report = check("mix", 11)
    assert report.virtual_seconds >= 60
    assert report.operations >= 1000
    assert report.faults >= 20
    assert report.elections > 3
    assert report.crashes > 0


@pytest.mark.release
def test_without_faults_hardly_anything_fails() -> None:
    report = check("calm", 3)
    assert report.faults == 0
    assert report.crashes == 0
    assert report.longest_operation_s < 3, "the groups' start included"


@pytest.mark.release
@pytest.mark.timeout(900)
def test_coordinators_are_there_if_a_scenario_says_so() -> None:
    """They are hurt like everybody, and come back like everybody; the clients of this one don't ask them anything."""
    scenario = load("mix").with_seconds(15)
    scenario = replace(scenario, operations_min=0, faults_min=0, cluster=replace(scenario.cluster, coordinators=3))
    first, second = (run_seed(3, scenario) for _ in range(2))
    assert first.passed, first.violations
    assert first.trace_hash == second.trace_hash


@pytest.mark.release
@pytest.mark.timeout(900)
@pytest.mark.parametrize("name", names())
def test_more_seeds_pass(name: str) -> None:
    for seed in some(range(1000, 1000 + LONG_SEEDS.get(name, LONG_SEEDS_OTHERWISE))):
        check(name, seed)


@pytest.mark.long
def test_redis_writes_that_share_a_version_pass():
    calm = load("calm").with_seconds(2.5)
    workload = replace(calm.workload, redis=0.7, keys=2, clients=3, workers=2, think_s=(0.01, 0.01))
    cluster = replace(calm.cluster, groups=1, replicas=1, controllers=1)
    report = run_seed(1, replace(calm, operations_min=0, cluster=cluster, workload=workload))
    assert report.passed, report.violations
    unmarked = [replace(each, batched=False) for each in report.history.operations]
    assert not check_linearizability(unmarked, explain=False).passed
