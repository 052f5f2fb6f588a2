"""The scenario `nodes` is deterministic. tests/sim/test_seeds.py runs its seeds."""

from __future__ import annotations

import os
import subprocess
import sys
from dataclasses import replace

import pytest

from raftkv.sim.nemesis import check_faults
from raftkv.sim.run import run_seed
from raftkv.sim.scenario import ScenarioError, load, parse
from tests.sim.nodes.ablations import directed

SEED = 4
SECONDS = 20


@pytest.mark.release
@pytest.mark.timeout(400)
def test_trace_does_not_depend_on_the_process_or_its_hash_seed() -> None:
    report = run_seed(SEED, load("nodes").with_seconds(SECONDS))
    assert report.passed, report.violations
    assert report.faults > 0 and report.operations > 0
    arguments = ["--scenario", "nodes", "--seed", str(SEED), "--virtual-seconds", str(SECONDS)]
    environment = {**os.environ, "PYTHONHASHSEED": "4242"}
    output = subprocess.check_output([sys.executable, "-m", "raftkv", "sim", *arguments], env=environment, text=True)
    assert f"trace {report.trace_hash}" in output


@pytest.mark.long
def test_reader_keeps_working_while_every_machine_is_replaced() -> None:
    report = run_seed(1, directed("replace_every_machine", machines=3, seconds=45))
    assert report.passed, report.violations
    assert report.probes["nodes: node decommissioned"] >= 3


@pytest.mark.release
@pytest.mark.timeout(1800)
def test_largest_cluster_repairs_a_crash_loop() -> None:
    report = run_seed(1, replace(directed("crash_loop", machines=128, seconds=45), liveness_seconds=150))
    assert report.passed, report.violations
    assert report.probes["nodes: replica in a crash loop replaced"]


@pytest.mark.parametrize(("machines", "fault"), [(3, "kill_leader"), (0, "late_mount")])
def test_fault_of_the_other_kind_of_cluster_is_refused(machines: int, fault: str) -> None:
    with pytest.raises(ScenarioError, match=f"unknown fault '{fault}'"):
        check_faults(parse({"nodes": {"machines": machines}, "nemesis": {"faults": {fault: 1}}}, "odd"))
