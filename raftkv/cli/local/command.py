"""`raftkv local up | status | add | remove | down`: the click commands over `cluster` and `members`."""

from __future__ import annotations

import json
import os
from pathlib import Path

import click

from raftkv.cli import interrupts
from raftkv.cli.commands.members import parse_place
from raftkv.cli.daemons import Seconds, option
from raftkv.cli.exit_codes import UsageError
from raftkv.cli.forms import table
from raftkv.cli.local import cluster as local_cluster
from raftkv.cli.local import members as local_members
from raftkv.cli.local.ready import STATUS_TIMEOUT_S
from raftkv.cli.local.state import COORDINATORS, COORDINATORS_MAX
from raftkv.cli.printers import note
from raftkv.client.settings import local_data_dir

UP_TIMEOUT_S = "60"


_data_dir = option(
    "--data-dir",
    metavar="DIR",
    type=click.Path(file_okay=False, path_type=Path),
    help="Where the cluster lives, and how it is found again.  [default: $XDG_DATA_HOME/raftkv/local]",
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
            f"local: the home directory {whose} isn't known; say with --data-dir where the cluster lives, or set HOME"
        ) from None
    return Path(os.path.realpath(directory))  # Path.resolve() fails where links go in a circle


@click.group(context_settings={"help_option_names": ["-h", "--help"]})
def local() -> None:
    """A whole cluster on this machine: controllers, some groups, coordinators; one process each.

    \b
      raftkv local up                         2 groups of 3 replicas; says how to connect
      raftkv local status
      raftkv local add 1/3                    a fourth replica of group 1; `remove` takes it away
      raftkv local down --wipe                stop it, and remove its data
    """
    interrupts.raise_once()


@local.command()
@option(
    "--groups",
    type=click.IntRange(1, 20),
    help="Groups that serve shards. A greater number than before adds some.  [default: 2]",
)
@option("--replicas", type=click.IntRange(1, 9), help="Replicas of each group.  [default: 3]")
@option("--shards", type=click.IntRange(1, 16384), help="Shards of a new cluster.  [default: 10]")
@option(
    "--coordinators",
    type=click.IntRange(0, COORDINATORS_MAX),
    help=f"Replicas of those that decide transactions over several groups.  [default: {COORDINATORS}]",
)
@_data_dir
@option("--metrics", is_flag=True, help="Serve /metrics, /livez and /readyz of each process: see `local status`.")
@option("--redis", is_flag=True, help="Listen to Redis clients at each replica of a group: see `local status`.")
@option("--base-port", type=click.IntRange(1024, 65336), help="First of 200 ports.  [default: a free block]")
@option(
    "--timeout",
    "timeout_s",
    variable="RAFTKV_UP_TIMEOUT",  # RAFTKV_TIMEOUT is for single operations: too short for this
    type=Seconds(),
    default=UP_TIMEOUT_S,
    help="How long it may take.",
)
def up(
    groups: int | None,
    replicas: int | None,
    shards: int | None,
    coordinators: int | None,
    data_dir: Path | None,
    metrics: bool,
    redis: bool,
    base_port: int | None,
    timeout_s: float,
) -> None:
    """Start a cluster, or what is dead of it, and return when it serves.

    \b
      raftkv local up
      raftkv local up --groups 3 --replicas 5 --data-dir /tmp/five --metrics
      raftkv local up --base-port 20000 --timeout 120

    Prints the line to connect with. The processes go on until `down`.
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
        base_port=base_port,
        timeout_s=timeout_s,
        say=note,
    )
    click.echo(f"raftkv-kv --controllers {','.join(state.controllers)}")


@local.command()
@_data_dir
@option(
    "-o",
    "--output",
    type=click.Choice(["plain", "json", "table"], case_sensitive=False),
    default="plain",
    help="json is one object; the others are a table.",
)
@option(
    "--timeout",
    "timeout_s",
    type=Seconds(),
    default=f"{STATUS_TIMEOUT_S:g}",
    help="How long a process may take to say whether it leads.",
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
    click.echo("\n".join(table([name.upper() for name in columns], rows)))


_place = click.argument("place", metavar="GROUP/ID")
_change_timeout = option(
    "--timeout",
    "timeout_s",
    variable="RAFTKV_UP_TIMEOUT",
    type=Seconds(),
    default=UP_TIMEOUT_S,
    help="How long it may take.",
)


@local.command()
@_place
@_data_dir
@_change_timeout
def add(place: str, data_dir: Path | None, timeout_s: float) -> None:
    """Start one more replica of a group, and return when it has the data.

    \b
      raftkv local add 1/3                    a fourth replica of group 1, whose first is 1/0
      raftkv local add controller/3

    It does what one does on several machines: start a daemon with an empty directory, and type `raftkv-ctl Add`.
    """
    local_members.add(_directory(data_dir), parse_place("local add", place.encode()), timeout_s, note)


@local.command()
@_place
@_data_dir
@_change_timeout
def remove(place: str, data_dir: Path | None, timeout_s: float) -> None:
    """Let a replica leave its group, stop it, and remove its data.

    \b
      raftkv local remove 1/3
      raftkv local remove coordinator/2
    """
    local_members.remove(_directory(data_dir), parse_place("local remove", place.encode()), timeout_s, note)


@local.command()
@_data_dir
@click.option("--wipe", is_flag=True, help="Remove the data too.")  # never by a variable
@option(
    "--timeout",
    "timeout_s",
    variable="RAFTKV_DOWN_TIMEOUT",  # as for `up`
    type=Seconds(),
    default=f"{local_cluster.STOP_TIMEOUT_S:g}",
    help="How long it may take them to end; then they are killed.",
)
def down(data_dir: Path | None, wipe: bool, timeout_s: float) -> None:
    """Stop the cluster: SIGTERM, and SIGKILL to what doesn't end.

    \b
      raftkv local down
      raftkv local down --data-dir /tmp/five --wipe
    """
    local_cluster.down(_directory(data_dir), wipe=wipe, timeout_s=timeout_s, say=note)
