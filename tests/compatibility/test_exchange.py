"""A rolling upgrade of hand-started daemons under load, with a rollback, and then `raftkv-ctl upgrade`.

The baseline bootstraps the controllers, so the cluster starts at its cluster version.
"""

import pytest

from tests.chaos.clean_run import run_clean
from tests.chaos.faults import MAP
from tests.chaos.releases import old_release
from tests.chaos.run import Plan

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(900)]


@pytest.mark.parametrize(
    ("each", "map_changes"), [(1, ["move"]), pytest.param(6, [*MAP], marks=pytest.mark.release)], ids=["short", "long"]
)
def test_rolling_upgrade_rollback_and_upgrade_lose_nothing(each, map_changes, tmp_path):
    """Shards move and transactions commit while the cluster version rises."""
    plan = Plan(minutes=0, each=each, think_s=0.15, spares=(), network=(), map_changes=map_changes, old=old_release())
    report = run_clean(plan, tmp_path)
    assert report.faults["exchange_stopped"] >= each
    assert report.faults["exchange_killed"] >= each
    assert report.committed_in_upgrade > 0
