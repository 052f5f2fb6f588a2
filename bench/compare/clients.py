"""The workload `clients`: one-shot commands and the blocking SDK, compared with bare Python, etcdctl and redis-py."""

from __future__ import annotations

import json
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

from bench.compare.measurements import CompareError
from bench.compare.sdk_systems import RaftKVSdk
from bench.compare.systems import Etcd, Redis
from raftkv.protocol.tls import client_context
from tests.protocol.certificates import Authority
from tests.system.cluster import Cluster

LOAD = Path(__file__).with_name("client_load.py")
RUNS_PER_SECOND = 10
"""How often each one-shot command runs in a round, for each of `--seconds`."""

Figures = dict[str, float]


class Row(NamedTuple):
    """A figure, and the one that it is divided by. The bars are upper limits of that ratio, except for rates."""

    title: str
    figure: str
    unit: str
    base: str
    required: float | None = None
    goal: float | None = None


ROWS = (
    Row("one-shot `get`", "get", "ms", "bare Python", 4, 2),
    Row("one-shot `put`", "put", "ms", "bare Python", 4, 2),
    Row("`get` with a settings file", "get, file", "ms", "bare Python", 4, 2),
    Row("`put` with a settings file", "put, file", "ms", "bare Python", 4, 2),
    Row("`get` with TLS", "get, TLS", "ms", "bare Python", 5, 3),
    Row("`put` with TLS", "put, TLS", "ms", "bare Python"),
    Row("`put` with a TTL", "put --ttl", "ms", "get", 3, 1.5),
    Row("`ls`", "ls", "ms", "get", 3, 1.5),
    Row("`get` before", "get, before", "ms", "bare Python"),
    Row("`etcdctl get`", "etcdctl get", "ms", "bare Python"),
    Row("`etcdctl put`", "etcdctl put", "ms", "bare Python"),
    Row("client CPU of a blocking `get`", "get CPU", "µs", "redis-py get CPU", 1.6, 1),
    Row("… with TLS", "get CPU, TLS", "µs", "redis-py get CPU"),
    Row("… before", "get CPU, before", "µs", "redis-py get CPU"),
    Row("client CPU of a blocking `put`", "put CPU", "µs", "put CPU, before"),
    Row("… of `get_many`, 100 keys", "get_many CPU", "µs", "get_many CPU, before"),
    Row("… of a transaction that swaps two values", "transaction CPU", "µs", "transaction CPU, before"),
    Row("such transactions", "transaction loop", "/s", "transaction loop, before"),
    Row("blocking `scan`, CPU per pair", "scan CPU", "µs", "scan CPU, before", 0.1),
    Row("`put_many`", "put_many", "/s", "put loop", 50),
    Row("a counter shared by 8 threads", "counter by threads", "/s", "puts by threads", 0.7),
    Row("… before", "counter by threads, before", "/s", "puts by threads, before"),
)


def rounds(folder: Path, installed: Path, before: Path | None, seconds: float, pairs: int) -> Iterator[Figures]:
    """Start the servers, and yield the figures of one round after another. Raise CompareError."""
    for name in ("raftkv", "redis", "etcd", "ca"):
        (folder / name).mkdir()
    ours, redis, etcd = RaftKVSdk(folder / "raftkv", 0), Redis(folder / "redis", 0), Etcd(folder / "etcd", 0)
    files = Authority(folder / "ca").issue("all")
    secure = Cluster(folder / "tls", groups=2, coordinators=1, options=files.options, ssl=client_context(*files))
    settings = folder / "config.toml"
    settings.write_text(f"controllers = {json.dumps(ours.cluster.controller_addresses)}\ntimeout = 10\n")
    with ExitStack() as stack:
        for servers in (ours, redis, etcd, secure):
            stack.callback(servers.stop)
            servers.start()
        ours.settle()
        etcdctl = ["etcdctl", "--endpoints", etcd.settle()]
        kv, plain = str(installed / "bin" / "raftkv-kv"), {"RAFTKV_CONTROLLERS": ours.cluster.addresses}
        with_tls = {"RAFTKV_CONTROLLERS": secure.addresses, **files.environment}
        commands = {"bare Python": ([str(installed / "bin" / "python"), "-c", "pass"], {})}
        for name, *arguments in (("put", "k", "v"), ("get", "k")):
            commands[name] = [kv, name, *arguments], plain
            commands[f"{name}, file"] = [kv, name, *arguments], {"RAFTKV_CONFIG": str(settings)}
            commands[f"{name}, TLS"] = [kv, name, *arguments], with_tls
            commands[f"etcdctl {name}"] = [*etcdctl, name, *arguments], {"ETCDCTL_API": "3"}
        commands["put --ttl"] = [kv, "put", "short-lived", "v", "--ttl", "5"], plain
        commands["ls"] = [kv, "ls"], plain
        plan = {"controllers": ours.cluster.controller_addresses, "tls": None, "seconds": seconds, "pairs": pairs}
        loads = {
            "": (installed, {**plan, "redis": redis.ports[0]}),
            ", TLS": (installed, {**plan, "redis": None, "controllers": secure.controller_addresses, "tls": files}),
        }
        if before is not None:  # last, because it scans what `put_many` has stored
            commands["get, before"] = [str(before / "bin" / "raftkv-kv"), "get", "k"], plain
            loads[", before"] = before, {**plan, "redis": None}
        while True:
            figures = one_shots(commands, max(1, round(seconds * RUNS_PER_SECOND)))
            for suffix, (venv, load) in loads.items():
                printed = run([str(venv / "bin" / "python"), str(LOAD), json.dumps(load)], {})
                figures |= {name + suffix: figure for name, figure in json.loads(printed).items()}
            print(json.dumps({name: round(figure, 1) for name, figure in figures.items()}), file=sys.stderr)
            yield figures


def one_shots(commands: Mapping[str, tuple[Sequence[str], Mapping[str, str]]], runs: int) -> Figures:
    """Run the commands in turn, and return the median elapsed time of each in ms."""
    times_ms: dict[str, list[float]] = {name: [] for name in commands}
    for _ in range(runs):
        for name, (command, variables) in commands.items():
            start_s = time.perf_counter()
            run(command, variables)
            times_ms[name].append(1000 * (time.perf_counter() - start_s))
    return {name: statistics.median(times) for name, times in times_ms.items()}


def run(command: Sequence[str], variables: Mapping[str, str]) -> str:
    """Return the output of a command that gets none of the caller's settings. Raise CompareError."""
    environment = {"PATH": os.environ["PATH"], "LANG": "C.UTF-8", "RAFTKV_CONFIG": "", **variables}
    try:
        ran = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, env=environment)
    except OSError as error:
        raise CompareError(f"{command[0]}: {error.strerror}") from None
    if ran.returncode:
        raise CompareError(f"{command[0]} exits with {ran.returncode}: {ran.stderr.strip()[-300:]}")
    return ran.stdout


def table(measured: Sequence[Figures]) -> Iterator[str]:
    """Yield a Markdown table of medians. Each ratio is taken within a round."""
    yield "| | median | divided by | ratio (range) | required | goal |"
    yield "|---|---|---|---|---|---|"
    for row in ROWS:
        if row.figure not in measured[0]:
            continue
        cells = [row.title, shown([figures[row.figure] for figures in measured], row.unit)]
        if row.base in measured[0]:
            ratios = [figures[row.figure] / figures[row.base] for figures in measured]
            ratio = statistics.median(ratios)
            cells.append(f"{row.base}, {shown([figures[row.base] for figures in measured], row.unit)}")
            cells.append(f"{ratio:.2f} ({min(ratios):.2f}..{max(ratios):.2f})")
            cells += [verdict(ratio, bar, is_rate=row.unit == "/s") for bar in (row.required, row.goal)]
        yield f"| {' | '.join(cells + [''] * (6 - len(cells)))} |"


def shown(values: Sequence[float], unit: str) -> str:
    median = statistics.median(values)
    return f"{median:,.0f}{unit}" if unit == "/s" else f"{median:.1f} {unit}"


def verdict(ratio: float, bar: float | None, *, is_rate: bool) -> str:
    if bar is None:
        return ""
    is_met = ratio >= bar if is_rate else ratio <= bar
    return f"{'≥' if is_rate else '≤'} {bar:g} {'met' if is_met else '**missed**'}"
