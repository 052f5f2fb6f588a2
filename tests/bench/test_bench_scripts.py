"""The benchmarks run, each on a cluster of its own, and measure something."""

from __future__ import annotations

import importlib
import re
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
SCRIPTS = {
    "age": (["--scale", "0.001", "--only", "flushes,clients"], r"^(?:checkpoint|join|restart), CPU ms +([\d,.]+)", 6),
    "age leaders": (["--scale", "0.001", "--only", "configurations,elections"], r"^status, bytes +([\d,.]+)", 2),
    "age nodes": (["--scale", "0.001", "--only", "repairs"], r"^node memory, MB +([\d.]+) +([\d.]+)", 1),
    "backups": (["sums", "--backups", "2"], r"^\d groups, \d+ shards: sum (1000000), (\d+) accounts changed", 2),
    "bulk": (
        ["--keys", "2000", "--rounds", "1", "--seconds", "0.3"],
        r"^(?:\w+ ÷ \w+: ([\d.]+) \[|beside [\w ]+: p99 ([\d.]+) ms)",
        7,
    ),
    "continuous": (
        ["--only=rate,latency,restore,search", "--rounds=1", "--seconds=1", "--puts=10000", "--increments=5000"],
        r"^(?:rate|p99|increments|--key|--only|restore|search): ([\d.]+) ",
        7,
    ),
    "durable": (
        ["--seconds", "0.5", "--connections", "2"],
        r"^(?:put|get) +2 connections +([\d,]+)/s +mean +([\d.]+) ms +p99 +([\d.]+) ms",
        2,
    ),
    "large": (
        ["--seconds", "0.3", "--keys", "500", "--connections", "2", "--no-restarts"],
        r"^ +500 keys  (?:put|get) +2 connections +([\d,]+)/s +mean +([\d.]+) ms .* CPU/op +([\d.]+) µs",
        2,
    ),
    "large restarts": (
        ["--seconds", "0.3", "--keys", "500", "--connections", "2", "--operations", "put", "--replay", "0.02"],
        r"^restart of (?:one replica|all replicas) after SIG(?:TERM|KILL): a linearizable get after ([\d.]+) s",
        4,
    ),
    "disturbed": (
        ["--seconds", "0.5", "--keys", "500", "--behind-seconds", "0.5", "--times", "1", "--phases", "log,snapshot"],
        r"^(?:quiet|catch-up by log|snapshot) +(?:put|get) +([\d,]+) requests .* p99 +([\d.]+) ms",
        6,
    ),
    "redis_collections": (
        ["--rounds", "1", "--requests", "640", "--elements", "3000", "--only", "rates"],
        r"^\S.* +([\d,]+)/s  ([\d.]+) × SET",
        6,
    ),
    "failover": (["--times", "1"], r"^SIG(?:KILL|TERM): median ([\d.]+) s", 2),
    "http_gateway": (
        ["--only", "watchers", "--watchers", "20", "--seconds", "0.3"],
        r"^20 idle watchers: (\d+) MB",
        1,
    ),
    "latency": (["--keys", "500", "--writers", "2"], r"^\w+ +([\d.]+) m?s\b", 14),
    "latency disturbed": (
        ["--keys", "500", "--only", "rebalance", "--disturbed", "--seconds", "0.5"],
        r"^rebalance .* put p99 ([\d.]+) ms, normally ([\d.]+)",
        1,
    ),
    "ranges": (
        ["--only", "rates,rooms,snapshots,deletion", "--rooms=5", "--snapshots=10", "--seconds=0.3", "--keys=3000"],
        r"^(?:rates: (\d+) transfers|rooms: .*'booked': (\d+)|snapshots: .*'right': (\d+)|deletion: .* ([\d.]+) ×)",
        4,
    ),
    "limits": (
        ["--only", "key_and_value,publish", "--election-timeout", "5s"],
        r"^\w+ +[\d.]+ s, leader's CPU +([\d.]+) s, others delayed",
        2,
    ),
    "recovery": (["--megabytes", "1"], r"^1 MB (?:salvage|restore): ([\d.]+) s, .* peak (\d+) MB", 2),
    "resharding": (
        ["--seconds", "1", "--replicas", "1", "--megabytes", "1"],
        r"^quiet: (\d+) operations, p50 ([\d.]+) ms, p99 ([\d.]+) ms",
        2,
    ),
    "scale": (["--keys", "2000"], r"^\w+ +[\d.]+ s +([\d.]+) s/GB", 7),
    "undo": (
        ["--seconds", "0.2", "--keys", "30000", "--only", "rates,undo"],
        r"^(?:put: (\d+)/s|SET: (\d+)/s|undo: ([\d.]+) s|resumed: \d+)",  # 0 if the undo outran the kill
        4,
    ),
    "stall": (["2"], r"^ +(2) MB: moved in .* longest gap between writes +(\d+) ms", 1),
}
"""Options, what a line must look like, and how many of them there must be."""


@pytest.mark.parametrize(
    "name",
    sorted(
        {name.split()[0] for name in SCRIPTS} - {"age"}
        | {"members", "releases", "redis_programs", "job_queues.__main__", "age.__main__"}
    ),
)
def test_a_script_can_be_imported(name):
    assert callable(importlib.import_module(f"bench.{name}").main)


@pytest.mark.cluster
@pytest.mark.release
@pytest.mark.parametrize("name", SCRIPTS)
def test_a_script_prints_figures(name: str) -> None:
    check(name, *SCRIPTS[name])


def check(name: str, options: list[str], pattern: str, count: int) -> None:
    command = [sys.executable, "-m", f"bench.{name.split()[0]}", *options]
    ran = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert ran.returncode == 0, ran.stdout + ran.stderr
    lines = re.findall(pattern, ran.stdout, re.MULTILINE)
    assert len(lines) == count, ran.stdout
    figures = [figure for line in lines for figure in ([line] if isinstance(line, str) else filter(None, line))]
    assert all(float(figure.replace(",", "")) > 0 for figure in figures), ran.stdout
    assert "errors" not in ran.stdout
