"""`raftkv bench` on a real cluster: each scenario, its JSON, Ctrl-C, and what becomes of processes and keys."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import ANY

import pexpect
import pytest

from raftkv.bench.scenarios import SCENARIOS
from tests.cli.clusters import BIN, Ran, clean_environment, run, until_measured
from tests.nobody import NOBODY
from tests.system.cluster import Cluster
from tests.waiting import HANG_S, wait_until

pytestmark = pytest.mark.long

KEYS = 400
AT_ONCE = 3
SHORT = ("--duration", "0.5", "--warmup", "0.1", "--keys", str(KEYS), "--clients", "4", "--processes", "2")
LATENCIES = {"mean", "p50", "p95", "p99", "p99.9", "max"}
TOTALS = {"requests", "done", "done_per_s", "errors", "unknown", "retries", "failed_attempts"}


@pytest.fixture(scope="module")
def controllers(shared_cluster: Cluster) -> str:
    return shared_cluster.addresses


@pytest.fixture(scope="module")
def reports(controllers: str) -> dict[str, Ran]:
    """What each scenario said; several at a time, so that it doesn't take long."""

    def measure(scenario: str) -> Ran:
        more = ("--rate", "100") if scenario == "get-hot" else ("--processes", "1")

        def has_every_operation(ran: Ran) -> bool:
            operations = json.loads(ran.out)["operations"]
            return all(operations.get(name, {}).get("done") for name in SCENARIOS[scenario].mix)

        options = ("--scenario", scenario, *SHORT, *more, "-o", "json")
        return until_measured(partial(bench, controllers, *options), has_every_operation)

    with ThreadPoolExecutor(AT_ONCE) as pool:
        return dict(zip(SCENARIOS, pool.map(measure, SCENARIOS), strict=True))


def bench(controllers: str, *arguments: str) -> Ran:
    return run("raftkv", "bench", "--controllers", controllers, *arguments, RAFTKV_TIMEOUT=str(HANG_S))


def start(controllers: str, *arguments: str) -> subprocess.Popen[str]:
    command = [str(BIN / "raftkv"), "bench", "--controllers", controllers, *arguments]
    return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, env=clean_environment())


def loading_processes(pid: int) -> list[int]:
    """The children of a process."""
    return [int(word) for word in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]


def wait_until_loading(bench: subprocess.Popen[str], processes: int) -> list[int]:
    wait_until(lambda: len(loading_processes(bench.pid)) >= processes)
    return loading_processes(bench.pid)


def wait_until_busy(cluster: Cluster) -> None:
    """Until the groups have logged more writes than storing the keys takes."""
    leaders = [cluster.leader(gid) for gid in cluster.groups]
    before = sum(leader.status()["last_index"] for leader in leaders)
    wait_until(lambda: sum(leader.status()["last_index"] for leader in leaders) > before + 2 * KEYS, pause_s=0.1)


def wait_until_gone(pids: list[int]) -> None:
    wait_until(lambda: not any(Path(f"/proc/{pid}").exists() for pid in pids))


@pytest.mark.release
@pytest.mark.parametrize("scenario", SCENARIOS)
def test_a_scenario_measures_something(reports: dict[str, Ran], scenario: str) -> None:
    ran = reports[scenario]
    assert ran.code == 0, ran.err
    assert ran.err == "raftkv bench: the keys bench:… are kept for the next run; --cleanup deletes them\n"
    assert ran.out.count(b"\n") == 1
    report: dict[str, Any] = json.loads(ran.out)
    assert report["scenario"] == scenario
    assert (report["options"]["clients"], report["options"]["keys"], report["interrupted"]) == (4, KEYS, False)
    assert set(report["versions"]) == {"python", "raftkv", "uvloop"}
    assert report["cluster"] == {"config": ANY, "shards": 10, "groups": [1, 2]}
    assert round(report["measured_s"], 3) in (0.3, 3, 30)
    totals = report["totals"]
    assert set(totals) == {*TOTALS, "cut_off"}
    assert totals["done"] > 0
    assert totals["done_per_s"] == pytest.approx(totals["done"] / report["measured_s"])
    assert (totals["errors"], totals["unknown"], totals["cut_off"]) == ({}, {}, 0)
    assert sum(each["done"] for each in report["per_second"]) == totals["done"]
    assert sum(bucket["count"] for bucket in report["histogram"]) == totals["done"]
    assert set(report["operations"]) == set(SCENARIOS[scenario].mix)
    for each in (report, *report["operations"].values()):
        latency = each["latency_ms"]
        assert set(latency) == LATENCIES
        percentiles = [latency[name] for name in ("p50", "p95", "p99", "p99.9", "max")]
        assert percentiles[0] > 0
        assert percentiles == sorted(percentiles)
    assert sum(each["done"] for each in report["operations"].values()) == totals["done"]
    assert all(set(each) == {*TOTALS, "latency_ms"} for each in report["operations"].values())
    assert (report["open_loop"] is not None) == (scenario == "get-hot")


@pytest.mark.release
def test_the_plain_report_and_cleaning_up(controllers: str, tmp_path: Path) -> None:
    chart = tmp_path / "chart.png"
    options = ("--scenario", "ycsb-a", *SHORT, "--chart", str(chart), "--cleanup")
    has_both = re.compile(rb"\nread +[1-9].*\nupdate +[1-9]")
    ran = until_measured(partial(bench, controllers, *options), lambda ran: has_both.search(ran.out))
    assert ran.code == 0, ran.err
    lines = ran.out.decode().splitlines()
    assert re.fullmatch(
        r"ycsb-a: 4 clients in 2 processes, closed loop, (0\.3|3|30) s after 0\.1 s of warm-up", lines[0]
    )
    assert lines[1] == "400 keys, values of 100 bytes; 2 groups, 10 shards; seed 1"
    assert lines[3].split("  ")[-6:] == ["mean ms", "p50 ms", "p95 ms", "p99 ms", "p99.9 ms", "max ms"]
    assert [line.split()[0] for line in lines[4:7]] == ["total", "read", "update"]
    assert lines[8:10] == ["errors: 0", "unknown outcomes: 0"] and lines[10].startswith("retries: ")
    assert "\x1b" not in ran.out.decode() + ran.err
    assert chart.read_bytes().startswith(b"\x89PNG")
    assert ran.err.startswith("raftkv bench: deleted ")
    assert run("raftkv-kv", "--controllers", controllers, "scan", "bench:").out == b""


def test_an_interrupt_ends_it_with_the_report(controllers: str, shared_cluster: Cluster) -> None:
    process = start(controllers, "--scenario", "put", *SHORT, "--warmup", "0", "--duration", "600", "-o", "json")
    children = wait_until_loading(process, 2)
    wait_until_busy(shared_cluster)
    process.send_signal(signal.SIGINT)
    out, err = process.communicate(timeout=HANG_S)
    assert process.returncode == 130, err
    assert err.endswith("raftkv bench: interrupted; the report covers only the time until the interrupt\n")
    report = json.loads(out)
    assert report["interrupted"] is True
    assert 0 < report["measured_s"] < 600
    assert report["totals"]["done"] > 10
    wait_until_gone(children)


def test_an_interrupt_before_anything_is_measured(controllers: str, shared_cluster: Cluster) -> None:
    process = start(controllers, "--scenario", "put", *SHORT, "--warmup", "600")
    children = wait_until_loading(process, 2)
    wait_until_busy(shared_cluster)
    process.send_signal(signal.SIGINT)
    out, err = process.communicate(timeout=HANG_S)
    assert (process.returncode, out) == (130, "")
    assert err == "raftkv: bench: interrupted before anything was measured; the loaded keys were kept\n"
    wait_until_gone(children)


def test_a_terminal_shows_progress_and_ctrl_c_reaches_nobody_else(controllers: str) -> None:
    arguments = ["bench", "--controllers", controllers, *SHORT, "--duration", "600"]
    environment = clean_environment(TERM="xterm")
    terminal: pexpect.spawn[str] = pexpect.spawn(
        str(BIN / "raftkv"), arguments, env=environment, encoding="utf-8", dimensions=(50, 120), timeout=HANG_S
    )
    terminal.expect("measuring")
    terminal.expect(r"\d/s, p99")
    terminal.sendintr()
    terminal.expect("mixed: 4 clients in 2 processes, closed loop, .* ended early")
    terminal.expect("total ")
    terminal.expect("p99 latency, ms")
    terminal.expect("interrupted")
    terminal.expect(pexpect.EOF)
    terminal.close()
    assert terminal.exitstatus == 130


def test_a_loading_process_that_dies_fails_the_whole(controllers: str, shared_cluster: Cluster) -> None:
    process = start(controllers, "--scenario", "put", *SHORT, "--duration", "600")
    children = wait_until_loading(process, 2)
    wait_until_busy(shared_cluster)
    os.kill(children[1], signal.SIGKILL)
    out, err = process.communicate(timeout=HANG_S)
    assert (process.returncode, out) == (1, "")
    assert err.startswith(f"raftkv: bench: load generator process 2 of 2 (pid {children[1]}) was killed by SIGKILL; ")
    assert err.count("\n") == 1
    wait_until_gone(children)


def test_loading_processes_end_with_whoever_started_them(controllers: str) -> None:
    process = start(controllers, "--scenario", "get", *SHORT, "--duration", "600")
    children = wait_until_loading(process, 2)
    process.kill()
    process.communicate(timeout=HANG_S)
    wait_until_gone(children)


@pytest.mark.parametrize(
    ("arguments", "code", "complaint"),
    [
        (("--scenario", "nothing"), 2, "raftkv bench: Invalid value for '--scenario'"),
        (("--rate", "inf"), 2, "raftkv bench: Invalid value for '--rate'"),
        (("--rate", "nan"), 2, "raftkv bench: Invalid value for '--rate'"),
        (("--scenario", "get", "--conflict", "5"), 2, "--conflict applies to get-hot, get-lock, txn, not to get"),
        (("--scenario", "put", "--groups", "2"), 2, "--groups applies to txn, batch, "),
        (("--clients", "2", "--processes", "3"), 2, "--processes 3 exceeds the number of clients (2)"),
        (("--chart", "/nowhere/at/all.png"), 2, "--chart: there is no directory /nowhere/at"),
        (("--scenario", "fanout", "--groups", "3"), 1, "only 2 of the cluster's groups serve shards"),
        (("--scenario", "txn", "--keys", "20"), 1, "--keys 20: "),
    ],
)
def test_what_cannot_be_measured_is_one_line(
    controllers: str, arguments: tuple[str, ...], code: int, complaint: str
) -> None:
    ran = bench(controllers, *arguments)
    assert (ran.code, ran.out) == (code, b"")
    assert complaint in ran.err
    assert ran.err.count("\n") == 1


def test_nobody_answers() -> None:
    ran = bench(NOBODY, "--timeout", "0.3")
    assert (ran.code, ran.out) == (3, b"")
    assert ran.err.startswith("raftkv: bench: query: no leader of the controllers answered within 0.3 s")
    assert ran.err.count("\n") == 1


def test_help_begins_with_examples_and_names_every_scenario() -> None:
    ran = run("raftkv", "bench", "--help")
    assert ran.code == 0
    lines = ran.out.decode().splitlines()
    first = next(number for number, line in enumerate(lines) if line.strip().startswith("raftkv bench "))
    assert first < 6
    assert all(any(line.strip().startswith(f"{name} ") for line in lines) for name in SCENARIOS)
    assert max(map(len, lines)) <= 120
