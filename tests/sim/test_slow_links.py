"""Operations that must work when every link has a long round-trip time."""

from __future__ import annotations

import pytest

from raftkv.sim.run import run_seed
from raftkv.sim.scenario import parse


@pytest.mark.long
def test_a_backup_fits_into_the_write_barrier_at_250_ms() -> None:
    scenario = parse(
        {
            "virtual_seconds": 40,
            "cluster": {"groups": 1, "election_timeout_ms": 1500},
            "network": {"latency_ms": 125, "jitter_ms": 0.1, "loss": 0, "split": 0},
            "workload": {"clients": 1, "workers": 1, "keys": 4, "think_s": 1, "timeout_s": 10},
            "backups": {"every_s": 15},
        },
        "slow links",
    )
    report = run_seed(1, scenario)
    assert report.passed, report.violations
    assert report.probes.get("backup read") and not report.probes.get("backup failed")
