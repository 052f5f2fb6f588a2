"""The replicated-state-machine scenarios of the course (2025), on simulated daemons.

The counter is a key to which each Inc appends a `+` and each Dec a `-`: the reply's version says how many were done
before it, and every replica's own copy says what it has applied. Where the scenario submits to one server only,
requests go there without the SDK, one attempt each.
"""

from __future__ import annotations

import pytest

from tests.acceptance.kv_rig import Rig
from tests.acceptance.rsm_scenarios import (
    Record,
    basic,
    concurrent,
    leader_failure,
    leader_partition,
    restart_replay,
    restart_submit,
    shutdown,
    snapshot,
    waiters_of_a_lost_leader,
)
from tests.seeds import seeds


@seeds(2, 10)
def test_basic_4a(seed: int) -> None:
    with Rig(3, seed) as rig:
        basic(rig)


@pytest.mark.long
@seeds(2, 10)
def test_concurrent_4a(seed: int) -> None:
    with Rig(3, seed) as rig:
        concurrent(rig)


@pytest.mark.long
@seeds(3, 10)
def test_leader_failure_4a(seed: int) -> None:
    with Rig(3, seed) as rig:
        leader_failure(rig)


@pytest.mark.long
@seeds(3, 20)
def test_leader_partition_4a(seed: int, record_property: Record) -> None:
    with Rig(3, seed) as rig:
        leader_partition(rig, record_property)


@pytest.mark.long
@seeds(2, 10)
def test_restart_replay_4a(seed: int, record_property: Record) -> None:
    with Rig(3, seed) as rig:
        restart_replay(rig, record_property)


@pytest.mark.parametrize("end", ["stop", "kill", "lose_power"])
@seeds(1, 8, quick=False)
def test_shutdown_4a(seed: int, end: str, record_property: Record) -> None:
    with Rig(3, seed) as rig:
        shutdown(rig, end, record_property)


@pytest.mark.long
@seeds(3, 20)
def test_restart_submit_4a(seed: int) -> None:
    with Rig(3, seed) as rig:
        restart_submit(rig)


@pytest.mark.long
@seeds(3, 20)
def test_waiters_of_a_lost_leader_4a(seed: int) -> None:
    with Rig(3, seed) as rig:
        waiters_of_a_lost_leader(rig)


@pytest.mark.long
@seeds(2, 10)
def test_snapshot_4c(seed: int, record_property: Record) -> None:
    with Rig(3, seed, max_raft_state=1000) as rig:
        snapshot(rig, record_property)
