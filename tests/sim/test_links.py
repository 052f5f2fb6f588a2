"""One link is cut while every group still has its majority: the work goes on, whichever link it is."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import replace

import pytest

from raftkv.sim.cluster import Cluster, Group
from raftkv.sim.nemesis import machine
from raftkv.sim.network import cut_between
from raftkv.sim.run import run_seed
from raftkv.sim.scenario import load, parse

CUT_S = 10.0
ELECTION_S = 5.0
WORK_S = 10.0

SCENARIO = parse(
    {
        "virtual_seconds": CUT_S + ELECTION_S + WORK_S,
        "cluster": {"groups": 2, "coordinators": 3},
        "workload": {"clients": 2, "workers": 2, "keys": 8, "think_s": 0.2, "timeout_s": 8, "follower_reads": 0},
        "transactions": {"users": 1, "think_s": 0.1, "locked": 0, "abandoned": 0},
    },
    "links",
)


def leader_machine(cluster: Cluster, group: Group | None) -> int:
    assert group is not None
    leader = group.leader()
    assert leader is not None
    return leader.options.replica


def between_leaders(cluster: Cluster) -> None:
    """That of the coordinators can't ask that of a group."""
    one = leader_machine(cluster, cluster.coordinators)
    other = next(number for group in cluster.serving_groups if (number := leader_machine(cluster, group)) != one)
    cut_between(cluster.world.network, machine(cluster, one), machine(cluster, other))


def between_clients_and_a_leader(cluster: Cluster) -> None:
    clients = [process.host for process in cluster.workload.processes]
    number = leader_machine(cluster, cluster.serving_groups[0])
    cut_between(cluster.world.network, machine(cluster, number), clients)


@pytest.mark.release
@pytest.mark.timeout(600)
@pytest.mark.parametrize("cut", [between_leaders, between_clients_and_a_leader])
def test_the_work_goes_on(cut: Callable[[Cluster], None]) -> None:
    """Half of the pace before the cut, at least: of single operations, and of transactions."""
    done: list[tuple[int, int]] = []

    def prepare(cluster: Cluster) -> None:
        after = cluster.world.scheduler.after
        for at_s in (CUT_S / 2, CUT_S, CUT_S + ELECTION_S, CUT_S + ELECTION_S + WORK_S - 0.5):
            after(at_s, lambda: done.append((cluster.recorder.completed, cluster.probes.hits.get("transaction ok", 0))))
        after(CUT_S, cut, cluster)

    report = run_seed(5, SCENARIO, prepare=prepare)
    assert report.passed, report.violations
    for kind, what in enumerate(("operations", "transactions")):
        before = (done[1][kind] - done[0][kind]) / (CUT_S / 2)
        meanwhile = (done[3][kind] - done[2][kind]) / (WORK_S - 0.5)
        assert meanwhile >= before / 2, f"{before:.1f} {what} a second before the cut, {meanwhile:.1f} after it"


def test_a_replica_whose_peers_are_swapped_says_so() -> None:
    """It takes nobody for somebody else."""
    warnings: list[str] = []

    def prepare(cluster: Cluster) -> None:
        process = cluster.serving_groups[0].processes[0]
        peers = process.options.peers
        process.options = replace(process.options, peers={0: peers[0], 1: peers[2], 2: peers[1]})

    def show(record: logging.LogRecord) -> None:
        if record.levelno >= logging.WARNING:
            warnings.append(record.getMessage())

    run_seed(1, replace(load("calm").with_seconds(3), liveness_seconds=1), prepare=prepare, show=show)
    expected = (
        "can't connect to replica 1 at g1r2:7000: wrong peer: replica ID mismatch: expected 1, found 2; check --peers"
    )
    assert any(expected in text for text in warnings), warnings
