"""`raftkv bench`: generates load on a running cluster and reports the measurements.

Worker processes generate the load (`raftkv/bench/`). This module handles options, the progress bar and Ctrl-C.
"""

from __future__ import annotations

import json
import math
import shutil
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

import click

from raftkv.bench import chart
from raftkv.bench.plan import KEY_PREFIX, BadPlan, Plan
from raftkv.bench.processes import LoadFailed, Measured, Run, Show, Stopped, delete_keys
from raftkv.bench.report import Report
from raftkv.bench.scenarios import SCENARIOS
from raftkv.cli import interrupts
from raftkv.cli.exit_codes import ExitCode, LocalFailure, UsageError, describe, exit_code_of
from raftkv.cli.interpreter.session import TIMEOUT_S_DEFAULT
from raftkv.cli.output.printers import note
from raftkv.cli.output.progress import phased_progress
from raftkv.cli.settings.credentials import Target, click_target, credential_options
from raftkv.cli.settings.written_path import WrittenPath
from raftkv.cli.tools.daemons import CONTROLLERS_HELP, AddressesType, Seconds, tls_options
from raftkv.cli.tools.daemons import option as setting
from raftkv.protocol.errors import RaftKVError
from raftkv.protocol.limits import VALUE_BYTES_MAX
from raftkv.protocol.runtime.cpus import usable_cpus

F = TypeVar("F", bound=Callable[..., Any])

PROCESSES_MAX = 64
CLIENTS_MAX = 10_000
KEYS_MAX = 10_000_000
RATE_MAX = 1_000_000
NO_CHART = "a chart needs matplotlib; install `raftkv[chart]` (see `raftkv manual install`)"

_SCENARIO_LINES = "\n".join(f"  {name:13} {scenario.about}" for name, scenario in SCENARIOS.items())

_HELP = f"""Benchmark a running cluster and report throughput and latency.

\b
  raftkv bench                                      mixed reads and writes, 10 s
  raftkv bench --scenario put --clients 64          durable writes
  raftkv bench --scenario get --rate 5000           latency at 5,000 requests a second
  raftkv bench --scenario txn --conflict 50         conflicting transactions
  raftkv bench --scenario ycsb-a -o json > a.json   machine-readable report
  raftkv bench --scenario put --chart put.png       throughput and latency over time

\b
Scenarios (ycsb-… use YCSB's operation mix and zipfian keys, theta 0.99):
{_SCENARIO_LINES}

Each client is an SDK client with its own connections and session, and one request in flight. --clients sets the total
concurrency, regardless of --processes. Latency is measured at the client and includes retries. With --rate, requests
are scheduled in advance at random times, and latency is measured from the scheduled time. A slow response therefore
also counts against every request that it delayed. A request with an unknown outcome does not count as a success.

The benchmark's keys begin with bench: and are kept for the next run; --cleanup deletes them. Keys that the scenario
reads are loaded first if they are missing.

Ctrl-C stops the run, prints the results so far and exits with 130. The exit status is 1 if no request succeeds.
"""


class Number(click.FloatRange):
    """The type of an option that takes a number in a range. It also rejects `nan`, which click accepts."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        number = super().convert(value, param, ctx)
        if math.isnan(number):
            self.fail(f"{value!r} is not a number", param, ctx)
        return number


def _option(*names: str, **details: Any) -> Callable[[F], F]:
    """Return an option that only `bench` has.

    An environment variable can set it, too: RAFTKV_BENCH_KEYS sets --keys.
    """
    longest = next(name for name in names if name.startswith("--"))
    return setting(*names, variable="RAFTKV_BENCH_" + longest[2:].upper().replace("-", "_"), **details)


@click.command(help=_HELP, context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 120})
@_option(
    "--scenario", type=click.Choice(list(SCENARIOS)), metavar="NAME", default="mixed", help="A scenario listed above."
)
@_option("--clients", type=click.IntRange(1, CLIENTS_MAX), default=16, help="Number of concurrent clients.")
@_option("--duration", type=Seconds(), default="10", help="Length of the measurement.")
@_option("--warmup", type=Seconds(may_be_zero=True), default="2", help="Length of the warm-up, which is not measured.")
@_option("--keys", type=click.IntRange(1, KEYS_MAX), default=10_000, help="Number of keys.")
@_option("--value-size", type=click.IntRange(0, VALUE_BYTES_MAX), default=100, metavar="BYTES", help="Value size.")
@_option(
    "--conflict",
    type=Number(0, 100),
    metavar="PERCENT",
    help="Share of requests that use the hot keys.  [default: get-hot 90, txn 10, get-lock 0]",
)
@_option("--groups", type=click.IntRange(1), help="Number of groups to use.  [default: all]")
@_option("--batch", type=click.IntRange(2, 1_000), default=8, help="Keys per batch.")
@_option(
    "--rate",
    type=Number(0, RATE_MAX, min_open=True),
    metavar="PER_SECOND",
    help="Request rate for open-loop load.  [default: closed loop]",
)
@_option("--seed", type=int, default=1, help="Random seed; the same seed selects the same keys.")
@_option(
    "--processes",
    type=click.IntRange(1, PROCESSES_MAX),
    help="Number of load-generating processes.  [default: 2, or 1 on one core]",
)
@setting("--controllers", "--ctrl-peers", type=AddressesType(), help=CONTROLLERS_HELP)
@setting("--timeout", "timeout_s", type=Seconds(), default=str(TIMEOUT_S_DEFAULT), help="Timeout of each request.")
@tls_options
@credential_options
@setting(
    "-o",
    "--output",
    type=click.Choice(["plain", "json", "table"], case_sensitive=False),
    default="plain",
    help="Output format: json prints one object; plain and table print a text report.",
)
@click.option(
    "--chart",
    "chart_path",
    type=WrittenPath(dir_okay=False, path_type=Path),
    metavar="FILE.png",
    help="Save a chart of throughput and latency over time. Requires `raftkv[chart]`, which also "
    "enables an automatic chart on terminals.",
)
@click.option("--cleanup", is_flag=True, help="Delete all keys that begin with bench: afterwards.")
def bench(**options: Any) -> int:
    chart_path: Path | None = options["chart_path"]
    if chart_path is not None:
        if not chart.can_draw():
            raise LocalFailure(NO_CHART)
        if not chart_path.absolute().parent.is_dir():
            raise UsageError(f"--chart: there is no directory {chart_path.absolute().parent}")
    target = click_target()
    plan = _plan(options, target)
    is_terminal = sys.stdout is not None and sys.stdout.isatty()
    with phased_progress("starting", None, counted=False, wanted=is_terminal) as show:
        measured = _measure(plan, show)
    report = Report(measured)
    if target.output == "json":
        click.echo(json.dumps(report.as_object()))
    else:
        click.echo("\n".join(report.lines()))
        if is_terminal and chart.can_show():
            click.echo("\n" + chart.show(report, shutil.get_terminal_size().columns))
    if chart_path is not None:
        chart.draw(report, chart_path)
    _delete_or_keep_keys(plan, options["cleanup"], is_terminal)
    if measured.interrupted:
        note("raftkv bench: interrupted; the report covers only the time until the interrupt")
        return ExitCode.INTERRUPTED
    if not report.total.done:
        raise LocalFailure("bench: no request succeeded; check `raftkv-ctl Status`")
    return ExitCode.DONE


def _plan(options: dict[str, Any], target: Target) -> Plan:
    """Build the plan of a run from the options: its workload, cluster and duration.

    Raises UsageError if they contradict each other.
    """
    scenario = SCENARIOS[options["scenario"]]
    if options["conflict"] is not None and scenario.conflict is None:
        usable = ", ".join(name for name, each in SCENARIOS.items() if each.conflict is not None)
        raise UsageError(f"--conflict applies to {usable}, not to {options['scenario']}")
    if options["groups"] is not None and not scenario.by_group:
        usable = ", ".join(name for name, each in SCENARIOS.items() if each.by_group)
        raise UsageError(f"--groups applies to {usable}, not to {options['scenario']}")
    processes = options["processes"] or min(2, usable_cpus(), options["clients"])
    if processes > options["clients"]:
        raise UsageError(f"--processes {processes} exceeds the number of clients ({options['clients']})")
    conflict = options["conflict"]
    controllers, timeout_s, access, arguments, _ = target
    keys = arguments["cluster_key"].keys if "cluster_key" in arguments else ()
    return Plan(
        scenario=options["scenario"],
        controllers=controllers,
        timeout_s=timeout_s,
        clients=options["clients"],
        processes=processes,
        duration_s=options["duration"],
        warmup_s=options["warmup"],
        keys=options["keys"],
        value_bytes=options["value_size"],
        conflict=(scenario.conflict or 0.0) if conflict is None else conflict / 100,
        groups=options["groups"],
        batch=options["batch"],
        rate=options["rate"],
        seed=options["seed"],
        tls=None if arguments["ssl"] is None else tuple(file and file.path for file in access.tls),
        tls_data=tuple(file.data.decode("latin-1") if file else "" for file in access.tls),
        user=access.user,
        password=arguments.get("password"),
        password_file=access.password_file,
        cluster_keys=tuple(key.decode() for key in keys),
        insecure=access.insecure,
        withheld=access.withheld,
    )


def _measure(plan: Plan, show: Show) -> Measured:
    run = Run(plan, show)
    try:
        return interrupts.run(run.measure(), run.stop)
    except Stopped:
        raise LocalFailure(
            "bench: interrupted before anything was measured; the loaded keys were kept", ExitCode.INTERRUPTED
        ) from None
    except BadPlan as error:
        raise LocalFailure(f"bench: {error}") from None
    except LoadFailed as error:
        raise LocalFailure(f"bench: {error}", ExitCode.UNAVAILABLE if error.unavailable else ExitCode.REFUSED) from None
    except RaftKVError as error:
        raise LocalFailure(f"bench: {describe(error, controllers=plan.controllers)}", exit_code_of(error)) from None


def _delete_or_keep_keys(plan: Plan, cleanup: bool, is_terminal: bool) -> None:
    """Delete the keys of the benchmark if `cleanup` is true; otherwise tell the user that they are kept."""
    prefix = KEY_PREFIX.decode()
    if not cleanup:
        note(f"raftkv bench: the keys {prefix}… are kept for the next run; --cleanup deletes them")
        return
    with phased_progress("starting", None, counted=False, wanted=is_terminal) as show:
        try:
            deleted = interrupts.run(delete_keys(plan, show))
        except RaftKVError as error:
            raise LocalFailure(f"bench: can't delete the keys {prefix}…: {error}", exit_code_of(error)) from None
    note(f"raftkv bench: deleted {deleted:,} keys {prefix}…")
