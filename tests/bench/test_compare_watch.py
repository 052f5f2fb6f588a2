"""The workloads watch, lock and idle of bench.compare: options, verification, figures, tables, and one short run."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from dataclasses import asdict
from pathlib import Path

import pytest

from bench.compare.__main__ import cells_of, parsed, samples_of, systems_of, watch_cells
from bench.compare.measurements import Cell, CompareError, Sample, precise_cpu_s
from bench.compare.sdk_systems import EtcdWatches
from bench.compare.table import figures_tables, ratios_table
from bench.compare.watch_client import RESET
from bench.compare.watch_figures import delays, handovers, verify
from bench.compare.watch_loads import WatchLoads
from tests.compiled import ROOT

MS = 1_000_000


def test_the_default_cells_are_those_of_the_targets() -> None:
    arguments = parsed(["--workloads", "watch,lock,idle"])
    assert [(cell.operation, cell.clients) for cell in cells_of(arguments)] == [
        ("watch", "1/1"), ("watch", "1000/1"), ("lock", 8), ("idle", "1000/1"), ("idle", "1000/1000"),
    ]  # fmt: skip
    assert [system.__name__ for system in systems_of(arguments)] == ["RaftKVWatches", "EtcdWatches"]


@pytest.mark.parametrize("text", ["", "8", "0/0", "1/2", "4/2/1"])
def test_a_malformed_cell_is_refused(text: str) -> None:
    with pytest.raises(ValueError):
        watch_cells(text)


def test_delays_count_from_sending_and_from_the_acknowledgement() -> None:
    puts = [(2, 23 * MS, 30 * MS), (0, 0, 900_000), (1, 10 * MS, 14 * MS)]
    events = [(0, 0, 500 * MS), (1, 1, 13 * MS), (0, 2, 32 * MS), (2, RESET, 0)]
    figures = delays(puts, events, watchers=3, prefixes=2, first=1, start_ns=0, rate=100)
    assert (figures.requests, figures.mean_ms, figures.max_ms) == (2, 6, 9)
    assert figures.rate == pytest.approx(100)
    assert figures.details == {
        "acked_p50_ms": 0, "acked_p99_ms": 2, "put_p99_ms": 7, "lag_p99_ms": 3, "events": 2, "resets": 1,
    }  # fmt: skip


def test_an_event_may_precede_the_acknowledgement() -> None:
    figures = delays([(0, 0, 4 * MS)], [(0, 0, 3 * MS)], watchers=1, prefixes=1, first=0, start_ns=0, rate=1)
    assert (figures.p99_ms, figures.details["acked_p99_ms"]) == (3, 0)


@pytest.mark.parametrize(
    "numbers, match",
    [
        ([], "watcher 1 did not receive 2 of 2 events, first put 1"),
        ([1], "watcher 1 did not receive 1 of 2 events, first put 3"),
        ([1, 1, 3], "watcher 1 received put 1 twice"),
        ([1, 2, 3], "put 2 twice, or for another prefix"),
        ([1, RESET, 1], "put 1 twice"),
    ],
)
def test_a_missing_or_extra_event_is_an_error(numbers: list[int], match: str) -> None:
    with pytest.raises(CompareError, match=match):
        verify([(0, 0, 0), (0, 2, 0), *((1, number, 0) for number in numbers)], watchers=2, prefixes=2, puts=4)


def test_only_a_new_holder_within_the_window_is_a_handover() -> None:
    acquired_ms = [(1, 90), (0, 99), (1, 102), (1, 110), (0, 115), (1, 600)]
    rows = [(contender, 80 * MS, at_ms * MS) for contender, at_ms in reversed(acquired_ms)]
    figures = handovers(rows, contenders=3, start_ns=100 * MS, seconds=0.5)
    assert (figures.requests, figures.rate, figures.mean_ms, figures.p99_ms) == (2, 4, 4, 5)
    assert figures.details == {"repeats_per_s": 2, "wait_p99_ms": 35, "least_share_percent": 0}
    with pytest.raises(CompareError, match="not handed over"):
        handovers([(0, 0, 1), (0, 1, 2)], contenders=1, start_ns=0, seconds=1)


def test_precise_cpu_time_is_that_of_the_process() -> None:
    assert time.process_time() <= precise_cpu_s([os.getpid()]) <= time.process_time()


def test_a_client_that_fails_is_an_error() -> None:
    with pytest.raises(CompareError, match="the lock client did not start: no leader"):
        WatchLoads(["sh", "-c", "echo no leader >&2"], [], [], 1).load(Cell("lock", 2), 1)


def test_the_idle_table_has_medians_total_resets_and_an_absolute_target() -> None:
    samples = []
    for number, (added, resets) in enumerate([(4, 0), (6, 0), (7, 2)], 1):
        details = {"base_percent": 1, "server_percent": 1 + added, "added_percent": added, "client_percent": 9}
        figures = (100, 0, 0, 0, 0, 0, 0, 0)
        samples.append(
            Sample("raftkv", "idle", 1, number, *figures, watchers=1000, details=details | {"resets": resets})
        )
    samples = samples_of({"samples": json.loads(json.dumps([asdict(sample) for sample in samples]))})
    [table] = figures_tables(samples, {"raftkv": "RaftKV", "etcd": "etcd"})
    assert list(table)[2:] == ["| 1000/1 | RaftKV | 1.0 | 7.0 | 6.0 | 9.0 | 2 |"]
    [row] = list(ratios_table(samples))[2:]
    assert row.endswith("| 1000/1 | 6.00 | 4.00..7.00 of 3 | ≤ 5 **missed** (rounds differ) |")


@pytest.mark.release
@pytest.mark.cluster
@pytest.mark.parametrize("system", ["raftkv", "etcd"])
def test_a_short_run_delivers_all_events(system: str, tmp_path: Path) -> None:
    if system == "etcd":
        try:
            EtcdWatches.check()
        except CompareError as error:
            pytest.skip(str(error))
    options = "--workloads watch,lock,idle --rounds 1 --seconds 1 --watch-cells 200/2 --idle-cells 3/3 --systems"
    output = tmp_path / "samples.json"
    command = [sys.executable, "-m", "bench.compare", *options.split(), system, "--data-dir", tmp_path, "-o", output]
    subprocess.run(command, cwd=ROOT, check=True)
    watch, lock, idle = samples_of(json.loads(output.read_text()))
    assert (watch.requests, watch.details["events"], watch.details["resets"]) == (1000, 2000, 0)
    assert lock.requests == lock.rate > 0
    assert (idle.requests, idle.details["resets"]) == (100, 0)
