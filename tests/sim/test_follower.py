"""The simulated continuous backup reaches the states that it is meant to check."""

from dataclasses import replace

import pytest

from raftkv.machines import rows
from raftkv.protocol.cluster_versions import TRAILS_VERSION
from raftkv.sim import next_release
from raftkv.sim.run import run_seed
from tests.sim.follower_ablations import LOST


def test_next_release_uses_a_free_row_kind():
    kinds = [kind for name, kind in vars(rows).items() if name.startswith("KIND_")]
    assert rows.KIND_TRAIL in kinds
    assert len({*kinds, next_release._KIND_COUNT}) == len(kinds) + 1


@pytest.mark.long
def test_follower_begins_a_new_chain_after_a_shard_is_thawed():
    first, second = (run_seed(1, LOST) for _ in range(2))
    assert first.passed, first.violations
    assert first.trace_hash == second.trace_hash
    assert first.probes["follower: group lost"] == first.probes["follower: shard thawed"] == 1
    assert first.probes["follower: chain begun"] == 2
    assert first.probes["follower: cut restored"] >= 2


@pytest.mark.long
def test_no_follower_runs_below_the_cluster_version_of_trails():
    report = run_seed(1, replace(LOST, cluster=replace(LOST.cluster, level=TRAILS_VERSION - 1)))
    assert report.passed, report.violations
    assert not [name for name in report.probes if name.startswith("follower:")]
