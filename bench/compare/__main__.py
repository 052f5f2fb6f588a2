"""The command: see the package's docstring."""

from __future__ import annotations

import argparse
import json
import os
import platform
import re
import shutil
import signal
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing
from dataclasses import asdict
from datetime import date
from importlib.metadata import version
from importlib.util import find_spec
from itertools import islice
from pathlib import Path
from typing import Any

import bench.compare
from bench.compare import clients, native_systems, sdk_systems, systems
from bench.compare.chart import draw
from bench.compare.measurements import VARIANTS, Cell, CompareError, Load, Sample, Setup, sync_times
from bench.compare.native_systems import NativeSystem
from bench.compare.sdk_loads import PACKAGES
from bench.compare.sdk_systems import SdkSystem
from bench.compare.systems import Etcd, System
from bench.compare.table import figures_tables, ratios_table
from raftkv.protocol.runtime.cpus import usable_cpus

WORKLOADS = (
    "put-get", "native", *native_systems.OPERATIONS, *SdkSystem.operations, *sdk_systems.WATCH_OPERATIONS, "summary",
)  # fmt: skip
ETCD_BASELINE = "3.5."
SUMMARY = (
    Cell("txn", 1, 0),
    Cell("txn", 64, 0),
    Cell("txn", 64, 10),
    Cell("watch", 1000, watchers=1000),
    *(Cell(operation, 64, setup=setup) for setup in (Setup(), *VARIANTS) for operation in native_systems.OPERATIONS),
)
"""The largest setup comes last, because the machine may be slower after its data has been loaded."""
WARM_UP_S = 0.5
FIRST_REQUESTS = 4
"""Of each connection, when nothing is known of the rate yet."""
GROWTH = 16
"""Of the requests from one attempt to warm up to the next, at most."""
ATTEMPTS = 3
ETCD_KEYS_MAX = 16
"""Each is a process more that loads."""
SYNC_MS_OF_A_DISK = 0.02
"""A sync that takes less isn't one."""
TITLES = {system.name: system.title for system in systems.ALL}


class Measurement:
    """The systems in turn, round by round."""

    def __init__(self, running: Sequence[System], cells: Sequence[Cell], seconds: float) -> None:
        self.running = running
        self.cells = cells
        self.seconds = seconds
        self.rates: dict[tuple[str, str, int], float] = {}

    def round(self, number: int) -> list[Sample]:
        """All cells once; every other round the systems have the opposite order."""
        order = list(self.running) if number % 2 else list(reversed(self.running))
        samples = []
        for cell in self.cells:
            for system in order:
                if system.runs(cell):
                    system.resume()
                    try:
                        sample = self.sample(system, cell, number)
                    finally:
                        system.pause()
                    print(
                        f"round {number}: {cell.operation:5} {cell.clients:>9} {system.title:10} {brief(sample)}",
                        file=sys.stderr, flush=True,
                    )  # fmt: skip
                    samples.append(sample)
        return samples

    def sample(self, system: System, cell: Cell, number: int) -> Sample:
        """Load the leader for about `seconds`. A load during which the leadership moved is done again."""
        for _ in range(ATTEMPTS):
            leader = system.settle()
            figures, used_s, load_s = self.load(system, leader, cell)
            if system.leader() == leader:
                self.rates[system.name, cell.operation, cell.connections] = figures.rate
                return Sample(
                    system=system.name,
                    **cell._asdict(),
                    round=number,
                    cpu_s_per_1000=used_s / figures.requests * 1000,
                    load_cpu_s_per_1000=load_s / figures.requests * 1000,
                    **asdict(figures),
                )
        raise CompareError(f"the leader of {system.title} changed during every attempt")

    def load(self, system: System, leader: str, cell: Cell) -> Load:
        """Warm up, then measure."""
        if isinstance(system, SdkSystem):
            os.sync()
            return system.load_for(leader, cell, self.seconds)
        requests = self.warm_up(system, leader, cell.operation, cell.connections)
        os.sync()  # what others left to be written is not to be waited for in this load
        return system.load(leader, cell.operation, cell.connections, requests)

    def warm_up(self, system: System, leader: str, operation: str, connections: int) -> int:
        """Load a little, longer until it says something of the rate; how many requests take `seconds`."""
        known = self.rates.get((system.name, operation, connections))
        requests = rounded(known * WARM_UP_S if known else 0, connections)
        while True:
            rate = system.load(leader, operation, connections, requests).figures.rate
            if requests >= rate * WARM_UP_S / 2:
                return rounded(rate * self.seconds, connections)
            requests = rounded(min(rate * WARM_UP_S, requests * GROWTH), connections)


def brief(sample: Sample) -> str:
    """Return the figures for a progress line."""
    if sample.operation == "idle":
        return f"CPU {sample.figure('added_percent'):+.1f} % of a core"
    return f"{sample.rate:9,.0f}/s  p99 {sample.p99_ms:8.2f} ms  CPU/1,000 {sample.cpu_s_per_1000:.3f} s"


def rounded(requests: float, connections: int) -> int:
    """The same number for each connection, and enough of them."""
    return max(FIRST_REQUESTS, int(requests / connections)) * connections


def versions(names: Sequence[str]) -> dict[str, str]:
    """Of the systems and loading programs."""
    found = {"Python": platform.python_version(), "RaftKV": version("raftkv")}
    programs = {
        "etcd": (("etcd", "--version"), ("h2load", "--version"), ("go", "version")),
        "redis": (("redis-server", "--version"), ("redis-benchmark", "--version")),
    }
    for name in names:
        for command in programs.get(name, ()):
            if shutil.which(command[0]) is None:  # the chosen workloads don't need it
                continue
            ran = subprocess.run(command, capture_output=True, text=True, timeout=15, check=False)
            number = re.search(r"\d+\.\d+\.\d+", ran.stdout)
            found[command[0]] = number[0] if number else "?"
        if name == "pysyncobj":
            found["PySyncObj"] = version("pysyncobj")
    return found


def run(arguments: argparse.Namespace, chosen: Sequence[type[System]], keep: Callable[[dict[str, Any]], None]) -> None:
    """Measure; each complete round is kept. Raise CompareError."""
    with temporary_folder(arguments) as name:
        sync = sync_times(Path(name))
    report: dict[str, Any] = {
        "date": date.today().isoformat(),
        "processors": usable_cpus(),
        "load_average": round(os.getloadavg()[0], 2),
        "sync": sync._asdict(),
        "versions": versions([each.name for each in chosen]),
        "packages": str(PACKAGES),
        "compiled": any(PACKAGES.glob("raftkv/raft/*.so")),
        "seconds": arguments.seconds,
        "keys": arguments.keys,
        "etcd_keys": arguments.etcd_keys,
        "samples": [],
    }
    warn(report)
    for cells in stages(cells_of(arguments)):
        with temporary_folder(arguments) as name, ExitStack() as stack:
            running: list[System] = []
            for system in instances(arguments, chosen, cells, Path(name)):
                stack.callback(system.stop)
                system.start()
                system.fill()
                system.pause()
                running.append(system)
            measurement = Measurement(running, cells, arguments.seconds)
            for number in range(1, arguments.rounds + 1):
                report["samples"] += map(asdict, measurement.round(number))
                keep(report)


def temporary_folder(arguments: argparse.Namespace) -> tempfile.TemporaryDirectory[str]:
    return tempfile.TemporaryDirectory(dir=arguments.data_dir, ignore_cleanup_errors=True)


def stages(cells: Sequence[Cell]) -> list[list[Cell]]:
    """Group the cells that use the same clusters. Only one stage's clusters run at a time, to save memory."""
    groups: dict[tuple[Setup | None, bool, bool], list[Cell]] = {}
    for cell in cells:
        key = cell.setup, cell.operation in SdkSystem.operations, cell.operation in sdk_systems.WATCH_OPERATIONS
        groups.setdefault(key, []).append(cell)
    return list(groups.values())


def instances(
    arguments: argparse.Namespace, chosen: Sequence[type[System]], stage: Sequence[Cell], folder: Path
) -> Iterator[System]:
    """Yield the systems to start for a stage, each with a new subfolder."""
    for kind in chosen:
        if any(cell.operation in kind.operations for cell in stage):
            subfolder = Path(tempfile.mkdtemp(prefix=kind.__name__, dir=folder))
            if issubclass(kind, NativeSystem):
                yield kind(subfolder, stage[0].setup or Setup())
            else:
                yield kind(subfolder, arguments.etcd_keys if kind is Etcd else arguments.keys)


def warn(report: dict[str, Any]) -> None:
    """Of what makes the figures worthless."""
    if report["load_average"] > 0.25 * report["processors"]:
        print(f"this machine is busy; its load average is {report['load_average']}", file=sys.stderr)
    if not (etcd := report["versions"].get("etcd", ETCD_BASELINE)).startswith(ETCD_BASELINE):
        print(f"the targets are set against etcd {ETCD_BASELINE}x, but PATH has etcd {etcd}", file=sys.stderr)
    if report["sync"]["append_ms"] < SYNC_MS_OF_A_DISK:
        print("fsync takes no time in the data directory; set --data-dir to a real disk", file=sys.stderr)


def show(report: dict[str, Any]) -> None:
    """The tables."""
    samples = samples_of(report)
    by_cell = Counter((sample.system, sample.operation, sample.clients) for sample in samples)
    rounds = min(by_cell.values(), default=0)
    programs = ", ".join(f"{name} {number}" for name, number in report["versions"].items())
    print(
        f"{report['date']}, {report['processors']} processors, load {report['load_average']} at the start, 4 kB are "
        f"synced in {report['sync']['append_ms']} ms, in {report['sync']['overwrite_ms']} over old ones; "
        f"rounds: {rounds}, {report['seconds']:g} s for each load; {programs}.\n"
    )
    if "packages" in report:
        print(f"RaftKV from {report['packages']}, {'compiled' if report['compiled'] else 'interpreted'}.\n")
    for table in figures_tables(samples, TITLES):
        print(*table, sep="\n", end="\n\n")
    for line in ratios_table(samples):
        print(line)


def samples_of(report: dict[str, Any]) -> list[Sample]:
    return [
        Sample(**sample | {"setup": Setup(*sample["setup"]) if sample.get("setup") else None})
        for sample in report["samples"]
    ]


def picture(report: dict[str, Any], path: Path) -> None:
    samples = samples_of(report)
    present = {name: title for name, title in TITLES.items() if any(sample.system == name for sample in samples)}
    rounds = max(sample.round for sample in samples)
    draw(path, samples, present, f"{report['processors']} processors, median of rounds: {rounds} ({report['date']})")


def cells_of(arguments: argparse.Namespace) -> list[Cell]:
    """Return the cells of the chosen workloads. Raise CompareError."""
    setup = Setup(arguments.keys, arguments.value_bytes, arguments.secure, arguments.shared)
    native = {
        operation: [Cell(operation, count, setup=setup) for count in arguments.native_clients]
        for operation in native_systems.OPERATIONS
    }
    cells = {
        **native,
        "native": [cell for some in native.values() for cell in some],
        "summary": SUMMARY,
        "put-get": [Cell(operation, count) for operation in System.operations for count in arguments.connections],
        "txn": arguments.txn_cells,
        "local-txn": [Cell("local-txn", cell.connections, 0) for cell in arguments.txn_cells if not cell.conflict],
        "scan": [Cell("scan", count) for count in arguments.scan_clients],
        "watch": arguments.watch_cells,
        "lock": [Cell("lock", count) for count in arguments.contenders],
        "idle": [cell._replace(operation="idle") for cell in arguments.idle_cells],
    }
    workloads = arguments.workloads.split(",")
    if setup != Setup(arguments.keys) and not {"native", *native}.intersection(workloads):
        raise CompareError("--value-bytes, --secure and --shared apply only to the native workloads")
    try:
        return list(dict.fromkeys(cell for workload in workloads for cell in cells[workload]))
    except KeyError as error:
        raise CompareError(f"no such workload: {error}; choose from {', '.join(WORKLOADS)}, or clients alone") from None


def systems_of(arguments: argparse.Namespace) -> list[type[System]]:
    """Return the chosen systems that run one of the chosen workloads. Raise CompareError."""
    names = arguments.systems.split(",")
    if unknown := set(names) - set(TITLES):
        raise CompareError(f"no such system: {', '.join(sorted(unknown))}; choose from {', '.join(TITLES)}")
    operations = {cell.operation for cell in cells_of(arguments)}
    named = [system for system in (*systems.ALL, *native_systems.ALL, *sdk_systems.ALL) if system.name in names]
    if missing := operations.difference(*(system.operations for system in named)):
        raise CompareError(f"only raftkv and etcd run {', '.join(sorted(missing))}")
    return [system for system in named if operations.intersection(system.operations)]


def txn_cells(text: str) -> list[Cell]:
    """Parse CLIENTS/CONFLICT,…. Raise ValueError."""
    pairs = [[int(number) for number in part.split("/")] for part in text.split(",")]
    if not all(clients >= 1 and 0 <= conflict <= 100 for clients, conflict in pairs):
        raise ValueError
    return [Cell("txn", clients, conflict) for clients, conflict in pairs]


def watch_cells(text: str) -> list[Cell]:
    """Parse WATCHERS/CLIENTS,…. Raise ValueError."""
    pairs = [[int(number) for number in part.split("/")] for part in text.split(",")]
    if not all(1 <= clients <= watchers for watchers, clients in pairs):
        raise ValueError
    return [Cell("watch", clients, watchers=watchers) for watchers, clients in pairs]


def parsed(argv: Sequence[str] | None = None) -> argparse.Namespace:
    def positive(text: str) -> int:
        if int(text) < 1:
            raise ValueError
        return int(text)

    def numbers(text: str) -> list[int]:
        return [positive(part) for part in text.split(",")]

    parser = argparse.ArgumentParser(prog="bench.compare", description=(bench.compare.__doc__ or "").splitlines()[0])
    parser.add_argument("--systems", default=",".join(TITLES), help="systems to compare, from: " + ",".join(TITLES))
    parser.add_argument("--workloads", default="put-get", help=f"either clients, or any of {','.join(WORKLOADS)}")
    parser.add_argument(
        "--installed",
        type=Path,
        default=Path(sys.prefix),
        metavar="VENV",
        help="clients workload: environment with RaftKV and redis-py",
    )
    parser.add_argument(
        "--before", type=Path, metavar="VENV", help="clients workload: environment with an earlier release"
    )
    parser.add_argument("--connections", type=numbers, default="1,64,256", help="connection counts for put-get")
    parser.add_argument("--native-clients", type=numbers, default="64", help="client counts for native")
    parser.add_argument("--value-bytes", type=positive, default=Setup().value_bytes, help="value size for native")
    parser.add_argument("--secure", action="store_true", help="native with TLS and password authentication")
    parser.add_argument("--shared", action="store_true", help="native with one client object for all clients")
    parser.add_argument(
        "--txn-cells", type=txn_cells, default="1/0,64/0,64/10,64/50,16/100", metavar="CLIENTS/CONFLICT,…",
        help="CONFLICT is the percentage of transactions on shared keys",
    )  # fmt: skip
    parser.add_argument("--scan-clients", type=numbers, default="1,64")
    parser.add_argument("--watch-cells", type=watch_cells, default="1/1,1000/1", metavar="WATCHERS/CLIENTS,…")
    parser.add_argument("--idle-cells", type=watch_cells, default="1000/1,1000/1000", metavar="WATCHERS/CLIENTS,…")
    parser.add_argument("--contenders", type=numbers, default="8", help="client counts for lock")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=5.0, help="duration of each run")
    parser.add_argument(
        "--keys", type=positive, default=Setup().keys,
        help="number of keys for native, scan, watch and put-get (not etcd's put-get)",
    )  # fmt: skip
    parser.add_argument(
        "--etcd-keys", type=int, default=1, choices=range(1, ETCD_KEYS_MAX + 1), metavar="N",
        help="number of keys for etcd's put-get; one h2load process per key shares the connections",
    )  # fmt: skip
    parser.add_argument("--unbatched", action="store_true", help="PySyncObj with appendEntriesUseBatch off")
    parser.add_argument("--data-dir", help="directory on the disk to measure; default: a temporary directory")
    parser.add_argument(
        "-o", "--output", type=Path, metavar="JSON", help="save all samples to this file after each round"
    )
    parser.add_argument("--chart", type=Path, metavar="PNG", help="write a chart of the medians to this file")
    parser.add_argument(
        "--from", dest="earlier", type=Path, metavar="JSON", help="print saved results instead of measuring"
    )
    return parser.parse_args(argv)


def main() -> None:
    arguments = parsed()
    try:
        compare(arguments)
    except CompareError as error:
        sys.exit(f"bench.compare: {error}")
    except KeyboardInterrupt:
        sys.exit(130)


def compare_clients(arguments: argparse.Namespace) -> None:
    if arguments.chart or arguments.earlier or arguments.output:
        raise CompareError("the clients workload does not support --chart, --from or --output")
    if missing := [program for program in ("etcd", "etcdctl", "redis-server") if shutil.which(program) is None]:
        raise CompareError(f"{missing[0]} not found; on Debian: apt-get install etcd-server etcd-client redis-server")
    with temporary_folder(arguments) as name:
        rounds = clients.rounds(Path(name), arguments.installed, arguments.before, arguments.seconds, arguments.keys)
        with closing(rounds):
            print("\n".join(clients.table(list(islice(rounds, arguments.rounds)))))


def compare(arguments: argparse.Namespace) -> None:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    if arguments.workloads == "clients":
        return compare_clients(arguments)
    if arguments.chart is not None and find_spec("matplotlib") is None:
        raise CompareError("a chart needs matplotlib: pip install 'raftkv[chart]'")
    report: dict[str, Any] = {}
    if arguments.earlier is not None:
        report = json.loads(arguments.earlier.read_text())
    else:
        if not (PACKAGES / "raftkv").is_dir():  # Python would silently import the installed package instead
            raise CompareError(f"RAFTKV_TEST_COMPILED: package raftkv not found in {PACKAGES}")
        chosen = systems_of(arguments)
        for system in chosen:
            system.check()
        systems.PySyncObj.options = ["--unbatched"] if arguments.unbatched else []

        def keep(measured: dict[str, Any]) -> None:
            report.update(measured)
            if arguments.output is not None:
                arguments.output.write_text(json.dumps(measured, indent=1) + "\n")

        try:
            run(arguments, chosen, keep)
        finally:
            if report:
                show(report)
    if arguments.earlier is not None:
        show(report)
    if arguments.chart is not None:
        picture(report, arguments.chart)


if __name__ == "__main__":
    main()
