"""The scenario `watch` replays exactly and reaches the states that matter. Rare sequences of faults are scripted."""

from __future__ import annotations

from dataclasses import replace

import pytest

from raftkv.sim.cluster import Cluster
from raftkv.sim.probes import NAMED
from raftkv.sim.run import run_seed
from raftkv.sim.scenario import load
from tests.sim.watch_ablations import only

RARE = set(NAMED[NAMED.index("watch followed a handover") : NAMED.index("lock taken over from an expired holder") + 1])
UNREACHABLE = "watch reset by unreachable replicas"
"""Too rare for random faults, so a script reaches it."""


@pytest.mark.release
def test_a_seed_replays_exactly() -> None:
    first, second = (run_seed(14, load("watch").with_seconds(6)) for _ in range(2))
    assert first.passed, first.violations
    assert first.trace_hash == second.trace_hash


@pytest.mark.release
@pytest.mark.timeout(900)
def test_the_rare_states_are_reached() -> None:
    missing = RARE - {UNREACHABLE}
    for seed in range(12, 52):
        missing -= run_seed(seed, load("watch")).probes.keys()
        if not missing:
            break
    assert not missing


def probes_after_a_departure(fault) -> dict[str, int]:
    """Group 1 leaves while the watchers are paused. Before they resume, `fault` gets its replicas, the leader first."""

    def prepare(cluster: Cluster) -> None:
        after, clients = cluster.world.scheduler.after, cluster.workload.processes

        async def leave() -> None:
            async with cluster.operator(5.0, cluster.world.rng("leave")) as controllers:
                await controllers.leave([1])

        def strike() -> None:
            leader = cluster.groups[1].leader()
            fault(*sorted(cluster.groups[1].processes, key=lambda each: each is not leader))

        after(3.1, cluster.stranger, leave)
        for client in clients:
            after(3.0, client.pause)
            after(7.0, client.resume)
        after(5.0, strike)

    scenario = only("departed", groups=2).with_seconds(15)
    report = run_seed(
        1, replace(scenario, watch=replace(scenario.watch, watchers=5, session_s=(99, 99))), prepare=prepare
    )
    assert report.passed, report.violations
    return report.probes


@pytest.mark.release
def test_one_replica_of_a_departed_group_is_enough_to_follow_its_shards() -> None:
    def kill_majority(first, second, _) -> None:
        first.kill()
        second.kill()

    probes = probes_after_a_departure(kill_majority)
    assert "watch followed a handover" in probes
    assert UNREACHABLE not in probes


@pytest.mark.release
def test_a_watch_is_reset_if_the_only_replica_with_its_history_is_unreachable() -> None:
    def leave_one_history(first, *others) -> None:
        first.pause()
        for replica in others:
            replica.kill()
            replica.start()

    assert UNREACHABLE in probes_after_a_departure(leave_one_history)
