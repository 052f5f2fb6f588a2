"""The workload `clients` of bench.compare."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from bench.compare.clients import ROWS, table


def test_times_have_upper_bars_and_rates_lower_ones():
    one = {"get": 30.0, "bare Python": 10.0, "put_many": 4_000.0, "put loop": 100.0, "scan CPU": 3.0}
    assert list(table([one, {**one, "get": 70.0, "bare Python": 20.0}]))[2:] == [
        "| one-shot `get` | 50.0 ms | bare Python, 15.0 ms | 3.25 (3.00..3.50) | ≤ 4 met | ≤ 2 **missed** |",
        "| blocking `scan`, CPU per pair | 3.0 µs |  |  |  |  |",
        "| `put_many` | 4,000/s | put loop, 100/s | 40.00 (40.00..40.00) | ≥ 50 **missed** |  |",
    ]


@pytest.mark.cluster
@pytest.mark.release
@pytest.mark.skipif(not all(map(shutil.which, ("etcd", "etcdctl", "redis-server"))), reason="needs etcd and Redis")
def test_the_workload_prints_a_ratio_for_each_row():
    options = ["--workloads", "clients", "--rounds", "1", "--seconds", "0.1", "--keys", "100", "--before", sys.prefix]
    ran = subprocess.run(
        [sys.executable, "-m", "bench.compare", *options], cwd=Path(__file__).parents[2], capture_output=True, text=True
    )
    assert ran.returncode == 0, ran.stderr
    ratios = [float(line.split(" | ")[3].split()[0]) for line in ran.stdout.splitlines()[2:]]
    assert len(ratios) == len(ROWS) and min(ratios) > 0
