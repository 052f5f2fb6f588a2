"""The baseline's state machines and today's leave the same rows, so the replicas of a mixed group stay equal."""

from __future__ import annotations

import pytest

from tests.compatibility.old_release import CLUSTER_VERSIONS, VERSION, printed_by_baseline
from tests.compatibility.user_stream import digest
from tests.machines.streams import state_digest

pytestmark = pytest.mark.long

SEEDS = range(100, 115)

OLD_VERSIONS = [pytest.param(each, marks=pytest.mark.release) for each in range(CLUSTER_VERSIONS[VERSION])]
"""In CI, `STATES` in tests/machines/test_cluster_versions.py and the recorded logs stand for these."""


@pytest.mark.parametrize("cluster_version", [*OLD_VERSIONS, CLUSTER_VERSIONS[VERSION]])
def test_streams_of_commands_leave_the_same_rows(cluster_version: int) -> None:
    program = (
        f"from tests.machines.streams import state_digest; [print(state_digest(s, {cluster_version})) for s in {SEEDS}]"
    )
    expected = printed_by_baseline(program)
    assert [state_digest(seed, cluster_version) for seed in SEEDS] == expected and len(set(expected)) == len(SEEDS)


def test_changes_of_users_leave_the_same_rows() -> None:
    program = "from tests.compatibility.user_stream import digest; [print(digest(s)) for s in range(5)]"
    expected = printed_by_baseline(program)
    assert [digest(seed) for seed in range(5)] == expected and len(set(expected)) == 5
