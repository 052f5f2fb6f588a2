"""The click commands of `raftkv local`, built on `cluster`, `members` and `faults`."""

from __future__ import annotations

import json
import os
import shlex
import shutil
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

import click

from raftkv.cli import interrupts
from raftkv.cli.ctl.members import parse_replica_name
from raftkv.cli.exit_codes import ExitCode, UsageError
from raftkv.cli.output.forms import table
from raftkv.cli.output.printers import note
from raftkv.cli.settings.written_path import WrittenPath
from raftkv.cli.tools.daemons import Seconds, option
from raftkv.cli.tools.local import cluster as local_cluster
from raftkv.cli.tools.local import members as local_members
from raftkv.cli.tools.local import security
from raftkv.cli.tools.local.faults import Faults
from raftkv.cli.tools.local.logs import print_logs
from raftkv.cli.tools.local.ready import STATUS_TIMEOUT_S
from raftkv.cli.tools.local.state import COORDINATORS, COORDINATORS_MAX
from raftkv.client.settings import local_data_dir

UP_TIMEOUT_S = "60"


_data_dir = option(
    "--data-dir",
    metavar="DIR",
    type=WrittenPath(file_okay=False, path_type=Path),
    help="Data directory, which also identifies the cluster.  [default: $XDG_DATA_HOME/raftkv/local]",
)


def _directory(given: Path | None) -> Path:
    """Return the real path of the cluster's directory, because processes are recognised by that path.

    Raises UsageError if the path begins with a home directory that isn't known.
    """
    try:
        directory = (given or Path(local_data_dir())).expanduser()
    except RuntimeError:
        whose = given.parts[0] if given else "~"
        raise UsageError(
            f"local: can't determine the home directory {whose}; specify the cluster's directory with --data-dir, or "
            "set HOME"
        ) from None
    return Path(os.path.realpath(directory))  # Path.resolve() fails where links go in a circle


@click.group(context_settings={"help_option_names": ["-h", "--help"]})
def local() -> None:
    """Run a complete cluster on this machine: controllers, groups and coordinators, one process per replica.

    \b
      raftkv local up                         2 groups of 3 replicas; prints how to connect
      raftkv local status
      raftkv local add 1/3                    add a fourth replica to group 1
      raftkv local kill 1/leader              crash the leader of group 1
      raftkv local down --wipe                stop the cluster and delete its data
    """
    interrupts.raise_once()


@local.command()
@option(
    "--groups",
    type=click.IntRange(1, 20),
    help="Number of groups. A higher number adds groups to an existing cluster.  [default: 2]",
)
@option("--replicas", type=click.IntRange(1, 9), help="Replicas per group.  [default: 3]")
@option("--shards", type=click.IntRange(1, 16384), help="Number of shards in a new cluster.  [default: 10]")
@option(
    "--coordinators",
    type=click.IntRange(0, COORDINATORS_MAX),
    help=f"Number of coordinator replicas, which commit cross-group transactions.  [default: {COORDINATORS}]",
)
@_data_dir
@option(
    "--metrics",
    is_flag=True,
    help="Serve /metrics, /livez and /readyz on each process; `local status` lists the addresses.",
)
@option("--redis", is_flag=True, help="Accept Redis clients on each group replica; `local status` lists the addresses.")
@option(
    "--secure",
    is_flag=True,
    help="Turn on TLS and authentication, and create the user admin. The cluster stays secure without this option.",
)
@option(
    "--base-port", type=click.IntRange(1024, 65336), help="First of 200 consecutive ports.  [default: a free block]"
)
@option(
    "--timeout",
    "timeout_s",
    variable="RAFTKV_UP_TIMEOUT",  # RAFTKV_TIMEOUT is for single operations: too short for this
    type=Seconds(),
    default=UP_TIMEOUT_S,
    help="How long to wait for the command to complete.",
)
def up(
    groups: int | None,
    replicas: int | None,
    shards: int | None,
    coordinators: int | None,
    data_dir: Path | None,
    metrics: bool,
    redis: bool,
    secure: bool,
    base_port: int | None,
    timeout_s: float,
) -> None:
    """Start a cluster, or restart its stopped processes, and wait until it is ready.

    \b
      raftkv local up
      raftkv local up --groups 3 --replicas 5 --data-dir /tmp/five --metrics
      raftkv local up --secure --redis
      raftkv local up --base-port 20000 --timeout 120

    Prints the command for connecting to the cluster. The processes run in the background until `down`.
    In a secure cluster, clients that use its data directory (RAFTKV_DATA_DIR, or the default) log in as admin.
    """
    directory = _directory(data_dir)
    state = local_cluster.up(
        directory,
        groups=groups,
        replicas=replicas,
        shards=shards,
        coordinators=coordinators,
        metrics=metrics,
        redis=redis,
        secure=secure,
        base_port=base_port,
        timeout_s=timeout_s,
        say=note,
    )
    login = security.client_options(directory)
    if login and (listener := next((process.redis for process in state.processes if process.redis), None)):
        note(f"for Redis clients: {security.redis_command(directory, listener)}")
    click.echo(shlex.join(["raftkv-kv", *login, "--controllers", ",".join(state.controllers)]))


@local.command()
@_data_dir
@option(
    "-o",
    "--output",
    type=click.Choice(["plain", "json", "table"], case_sensitive=False),
    default="plain",
    help="json prints one object; plain and table print a table.",
)
@option(
    "--timeout",
    "timeout_s",
    type=Seconds(),
    default=f"{STATUS_TIMEOUT_S:g}",
    help="How long to wait for each process to report its state.",
)
def status(data_dir: Path | None, output: str, timeout_s: float) -> None:
    """Show the cluster's processes.

    \b
      raftkv local status
      raftkv local status -o json | jq -r '.processes[] | select(.state == "leader") | .pid'
    """
    shown = local_cluster.status(_directory(data_dir), timeout_s)
    if output == "json":
        click.echo(json.dumps(shown))
        return
    processes = shown["processes"]
    optional = [name for name in ("redis", "metrics") if any(process[name] for process in processes)]
    columns = ("role", "gid", "id", "addr", *optional, "pid", "state")
    rows = [[str("-" if process[name] is None else process[name]) for name in columns] for process in processes]
    if not sys.stdout.isatty():
        click.echo("\n".join(table([name.upper() for name in columns], rows)))
        return
    header = [{"gid": "group", "addr": "address"}.get(name, name).upper() for name in columns]
    width = shutil.get_terminal_size().columns
    click.echo("\n".join(line for row in table(header, rows) for line in row.in_window(width)))


@local.command()
@click.argument("replicas", metavar="[REPLICA …]", nargs=-1)
@click.option("-n", "--tail", type=click.IntRange(0), metavar="N", help="The last N lines of each log.")
@click.option("-f", "--follow", is_flag=True, help="Keep printing new lines until Ctrl-C.")
@_data_dir
def logs(replicas: tuple[str, ...], tail: int | None, follow: bool, data_dir: Path | None) -> None:
    """Print the logs of all replicas or the named ones, merged by time.

    \b
      raftkv local logs -n 20 -f 1/leader controller/0
    """
    try:
        print_logs(_directory(data_dir), replicas, tail, follow)
    except KeyboardInterrupt:
        os._exit(ExitCode.INTERRUPTED)  # without a last flush, which would wait for a pager


_replica_name = click.argument("replica_name", metavar="GROUP/ID")
_change_timeout = option(
    "--timeout",
    "timeout_s",
    variable="RAFTKV_UP_TIMEOUT",
    type=Seconds(),
    default=UP_TIMEOUT_S,
    help="How long to wait for the command to complete.",
)


@local.command()
@_replica_name
@_data_dir
@_change_timeout
def add(replica_name: str, data_dir: Path | None, timeout_s: float) -> None:
    """Add a replica to a group and wait until it has caught up.

    \b
      raftkv local add 1/3                    a fourth replica of group 1 (IDs start at 0)
      raftkv local add controller/3

    Equivalent to starting a daemon with an empty data directory and running `raftkv-ctl Add`.
    """
    local_members.add(_directory(data_dir), parse_replica_name("local add", replica_name.encode()), timeout_s, note)


@local.command()
@_replica_name
@_data_dir
@_change_timeout
def remove(replica_name: str, data_dir: Path | None, timeout_s: float) -> None:
    """Remove a replica from its group, stop it, and delete its data.

    \b
      raftkv local remove 1/3
      raftkv local remove coordinator/2
    """
    local_members.remove(
        _directory(data_dir), parse_replica_name("local remove", replica_name.encode()), timeout_s, note
    )


def _fault_command(action: Callable[[Faults, Sequence[str]], None], summary: str, example: str, details: str) -> None:
    names = "REPLICA is 1/0, controller/2, or a group's leader, as in 1/leader and coordinator/leader."
    text = f"{summary}\n\n\b\n  raftkv local {action.__name__} {example}\n\n{names}\n{details}"

    @local.command(action.__name__, help=text, short_help=summary)
    @click.argument("replicas", metavar="REPLICA …", nargs=-1, required=True)
    @_data_dir
    @_change_timeout
    def command(replicas: tuple[str, ...], data_dir: Path | None, timeout_s: float) -> None:
        action(Faults(_directory(data_dir), timeout_s, click.echo), replicas)


_FORMER_LEADER = "Here GROUP/leader means the group's only replica that is {}, such as a former leader."
_fault_command(
    Faults.kill, "Crash replicas with SIGKILL.", "1/leader", "`start` or `up` restarts them with their data."
)
_fault_command(Faults.pause, "Freeze replicas with SIGSTOP.", "2/0 2/1", "`resume` or `up` continues them.")
_fault_command(Faults.resume, "Continue paused replicas.", "2/0 2/1", _FORMER_LEADER.format("paused"))
_fault_command(Faults.start, "Restart replicas, and wait until they respond.", "1/0", _FORMER_LEADER.format("down"))


@local.command()
@_data_dir
@click.option("--wipe", is_flag=True, help="Also delete the cluster's data.")  # never by a variable
@option(
    "--timeout",
    "timeout_s",
    variable="RAFTKV_DOWN_TIMEOUT",  # as for `up`
    type=Seconds(),
    default=f"{local_cluster.STOP_TIMEOUT_S:g}",
    help="How long to wait for the processes to exit before killing them.",
)
def down(data_dir: Path | None, wipe: bool, timeout_s: float) -> None:
    """Stop the cluster with SIGTERM, then SIGKILL after --timeout.

    \b
      raftkv local down
      raftkv local down --data-dir /tmp/five --wipe
    """
    local_cluster.down(_directory(data_dir), wipe=wipe, timeout_s=timeout_s, say=note)
