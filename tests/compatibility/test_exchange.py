"""Daemons of an earlier release and of the present source, exchanged one at a time under load on the same data; then
all go back, or an operator raises the cluster's level, or both in turn.

The old release bootstraps the controllers, so the cluster starts at that release's level.
"""

import pytest

from raftkv.protocol.levels import PRESENT
from tests.chaos.clean_run import run_clean
from tests.chaos.faults import MAP
from tests.chaos.releases import old_release
from tests.chaos.run import Plan
from tests.compatibility.old_release import COMMITS, LEVELS

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(900)]


def short_case(version):
    ends, map_changes = ("back upgrade", ["move"]) if LEVELS[version] >= LEVELS["0.4.0"] else ("", [])
    return pytest.param(version, ends, 1, map_changes)


@pytest.mark.parametrize(
    ("version", "ends", "each", "map_changes"),
    [
        *map(short_case, COMMITS),
        *(pytest.param(version, "back upgrade", 6, [*MAP], marks=pytest.mark.release) for version in COMMITS),
    ],
)
def test_an_exchange_that_ends_with(version, ends, each, map_changes, tmp_path):
    """In an upgrade shards move and transactions commit while the level rises."""
    old = old_release(version)
    ends = [end for end in ends.split() if end != "upgrade" or LEVELS[version] < PRESENT.highest]
    plan = Plan(minutes=0, each=each, think_s=0.15, spares=(), network=(), map_changes=map_changes, old=old, ends=ends)
    report = run_clean(plan, tmp_path)
    assert report.faults["exchange_stopped"] >= each
    assert report.faults["exchange_killed"] >= each
    assert report.committed_in_upgrade > 0 or "upgrade" not in ends
