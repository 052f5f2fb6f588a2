"""Chaos on real processes with a fixed seed; RAFTKV_SEED selects another.

A seed draws the faults and the load; when they meet what is up to the machine, so it repeats a run only roughly.
Without root there is no small disk to fill: the report says that this fault was skipped, and why.
"""

from dataclasses import replace

import pytest

from tests.chaos.clean_run import run_clean
from tests.chaos.run import Plan, with_everything

pytestmark = pytest.mark.timeout(1_800)

SHORT = Plan(
    minutes=0,
    each=1,
    think_s=0.1,
    process=("kill_leader", "kill_coordinator_leader", "pause_leader", "graceful_stop", "crash_at_step", "full_disk"),
    network=("leader_without_peers", "lost_answers", "half_open", "reset_midway", "cut_coordinators", "cut_groups"),
)


@pytest.mark.parametrize("plan", [SHORT, pytest.param(Plan(), marks=pytest.mark.release)], ids=["short", "every fault"])
def test_chaos(plan, tmp_path):
    report = run_clean(plan, tmp_path)
    for kind in (*plan.process, *plan.map_changes):
        if kind != "full_disk" or not report.full_disk_skipped:
            assert report.faults[kind] >= plan.each, kind
    assert all(report.faults[kind] for kind in plan.network)


@pytest.mark.release
def test_all_features_together(tmp_path):
    """The run itself reports a feature that did nothing."""
    options = [*SHORT.options, "--election-timeout", "1.5", "--heartbeat-interval", "0.25"]
    plan = replace(SHORT, spares=(), process=("kill_leader", "pause_leader"), options=options)
    plan = with_everything(plan)
    report = run_clean(plan, tmp_path)
    assert all(report.faults[kind] for kind in (*plan.process, *plan.map_changes))


@pytest.mark.release
def test_members_change_under_load(tmp_path):
    report = run_clean(Plan(replicas=(3,), spares=(), members=True), tmp_path)
    for group in ("controller", "1", "coordinator"):
        assert all(report.faults[f"replace {group}/{replica_id}"] for replica_id in range(3)), group
