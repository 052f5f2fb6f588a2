"""The work of `raftkv sim`: runs seeds, prints one line per seed, and summarizes which rare states were reached.

For a seed that is violated or undecided, it prints the replay command, the timeline of faults and the violations.
"""

from __future__ import annotations

import asyncio
import json
import logging
import sys
import traceback
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from typing import TYPE_CHECKING, Any

from raftkv.sim.loop import SimLoop
from raftkv.sim.nemesis import check_faults
from raftkv.sim.probes import KNOWN
from raftkv.sim.scenario import Scenario, ScenarioError, load

if TYPE_CHECKING:
    from raftkv.sim.run import Report

TIMELINE_LINES = 40
FIELDS = (
    "seed", "scenario", "trace_hash", "operations", "unknown", "faults", "faults_by_kind", "virtual_seconds",
    "real_seconds", "cpu_seconds", "verdict", "violations", "elections", "crashes", "snapshots_installed",
    "longest_operation_s", "healed_after_s", "probes",
)  # fmt: skip


def simulate(
    seeds: Sequence[int],
    scenario_name: str,
    *,
    virtual_seconds: float | None = None,
    jobs: int = 1,
    prints_json: bool = False,
    history_path: str | None = None,
    prints_logs: bool = False,
) -> int:
    """Run the seeds of a built-in scenario or a TOML file in `jobs` processes, and print the results.

    Return the exit status: 0 if all seeds passed, 1 if one didn't, and 2 if the scenario is invalid. The history is
    written only if there is a single seed.
    """
    try:
        scenario = load(scenario_name)
        check_faults(scenario)
    except ScenarioError as error:
        sys.stderr.write(f"raftkv sim: {error}\n")
        return 2
    if virtual_seconds is not None:
        scenario = scenario.with_seconds(virtual_seconds)
    totals = Totals()
    show = _show if prints_logs else None
    for report in _with_progress(_reports(seeds, scenario, jobs, show), len(seeds)):
        write = sys.stdout.write
        totals.add(report)
        write(as_json(report) + "\n" if prints_json else as_line(report) + "\n")
        if history_path and len(seeds) == 1:
            report.history.header.update(seed=report.seed, scenario=report.scenario, faults=report.timeline)
            report.history.write(history_path)
        if not report.passed and not prints_json:
            write(explanation(report, scenario_name, virtual_seconds))
        sys.stdout.flush()
    if not prints_json:
        sys.stdout.write(totals.text())
    return 0 if not totals.bad else 1


def _reports(
    seeds: Sequence[int], scenario: Scenario, jobs: int, show: Callable[[logging.LogRecord], None] | None
) -> Iterator[Report]:
    """Run the seeds, and yield their reports in the order of the seeds."""
    if jobs <= 1 or len(seeds) == 1:
        for seed in seeds:
            yield run_or_fail(seed, scenario, show=show)
        return
    with ProcessPoolExecutor(jobs) as pool:
        yield from pool.map(partial(run_or_fail, scenario=scenario), seeds)


def run_or_fail(seed: int, scenario: Scenario, show: Callable[[logging.LogRecord], None] | None = None) -> Report:
    """Run a seed as `run_seed` does, but report it as violated if the simulator itself fails.

    So the other seeds go on.
    """
    from raftkv.sim.run import Report, run_seed  # loads rocksdict, which help and completion must not need

    try:
        return run_seed(seed, scenario, show=show)
    except Exception:
        text = f"SimulatorFailed: {traceback.format_exc()}"
        return Report(seed, scenario.name, verdict="violated", violations=[text])


def _with_progress(reports: Iterator[Report], count: int) -> Iterator[Report]:
    """Yield the reports. On a terminal, also show a bar with how many seeds are done and how many haven't passed."""
    if count == 1 or not sys.stderr.isatty():
        yield from reports
        return
    from rich.console import Console
    from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn

    columns = (BarColumn(), MofNCompleteColumn(), TextColumn("{task.description}"), TimeRemainingColumn())
    with Progress(
        *columns,
        console=Console(stderr=True),
        redirect_stdout=sys.stdout.isatty(),  # what goes elsewhere must not come out on the terminal
        transient=True,
    ) as progress:
        task = progress.add_task("seeds", total=count)
        bad = 0
        for report in reports:
            yield report
            bad += not report.passed
            progress.update(task, advance=1, description=f"seeds, {bad} not passed" if bad else "seeds, all passed")


def _show(record: logging.LogRecord) -> None:
    loop = asyncio._get_running_loop()
    now = loop.scheduler.now if isinstance(loop, SimLoop) else 0.0
    sys.stdout.write(f"{now:10.4f} {record.levelname.lower()} {record.getMessage()}\n")


def as_json(report: Report) -> str:
    return json.dumps({name: getattr(report, name) for name in FIELDS}, ensure_ascii=False)


def as_line(report: Report) -> str:
    speed = report.virtual_seconds / report.real_seconds if report.real_seconds else 0.0
    return (
        f"seed {report.seed}: {report.verdict}, {report.operations} operations, {report.faults} faults, "
        f"{report.virtual_seconds:.1f} s in {report.real_seconds:.1f} s ({speed:.0f}x), trace {report.trace_hash}"
    )


def explanation(report: Report, scenario: str, virtual_seconds: float | None) -> str:
    """Return lines that say how to replay a seed that didn't pass, which faults came last, and what is wrong."""
    seconds = f" --virtual-seconds {virtual_seconds:g}" if virtual_seconds is not None else ""
    lines = [f"  replay: raftkv sim --seed {report.seed} --scenario {scenario}{seconds}"]
    if len(report.timeline) > TIMELINE_LINES:
        lines.append(f"  … {len(report.timeline) - TIMELINE_LINES} earlier events")
    lines += [f"  {time:10.3f}  {event}" for time, event in report.timeline[-TIMELINE_LINES:]]
    for violation in report.violations:
        lines += [f"  {line}" for line in violation.splitlines()]
    return "\n".join(lines) + "\n"


class Totals:
    """Adds up the reports of all seeds of one `raftkv sim`."""

    def __init__(self) -> None:
        self.seeds = 0
        self.bad: list[int] = []
        self.sums: dict[str, float] = {}
        self.faults: dict[str, int] = {}
        self.probes: dict[str, int] = {}
        self.longest_s = 0.0

    def add(self, report: Report) -> None:
        self.seeds += 1
        if not report.passed:
            self.bad.append(report.seed)
        summed = (
            "operations", "unknown", "faults", "elections", "crashes", "snapshots_installed", "virtual_seconds",
            "real_seconds", "cpu_seconds",
        )  # fmt: skip
        for name in summed:
            self.sums[name] = self.sums.get(name, 0) + getattr(report, name)
        for counts, more in ((self.faults, report.faults_by_kind), (self.probes, report.probes)):
            for kind, count in more.items():
                counts[kind] = counts.get(kind, 0) + count
        self.longest_s = max(self.longest_s, report.longest_operation_s)

    def text(self) -> str:
        sums: dict[str, Any] = {name: round(value, 1) for name, value in self.sums.items()}
        speed = self.sums["virtual_seconds"] / max(self.sums["real_seconds"], 1e-9)
        per_cpu = self.sums["virtual_seconds"] / max(self.sums["cpu_seconds"], 1e-9)
        missed = [name for name in KNOWN if name not in self.probes]
        lines = [
            f"{self.seeds} seeds, {len(self.bad)} not passed" + (f": {self.bad}" if self.bad else ""),
            ", ".join(f"{name} {value:g}" for name, value in sums.items())
            + f"; {speed:.1f}x real time, {per_cpu:.1f}x per CPU; longest operation {self.longest_s:.1f} s",
            "faults: " + ", ".join(f"{kind} {count}" for kind, count in sorted(self.faults.items())),
            "probes hit: " + ", ".join(f"{name} {count}" for name, count in sorted(self.probes.items())),
            "probes never hit: " + (", ".join(missed) or "none"),
        ]
        return "\n".join(lines) + "\n"
