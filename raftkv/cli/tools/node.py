"""The command `raftkv node`. It takes the options of all daemons, and passes each on to the roles that have it."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import click

from raftkv.cli.exit_codes import UsageError
from raftkv.cli.settings.written_path import WrittenPath
from raftkv.cli.tools.daemons import AddressesType, controller, coordinator, daemon_options, option, say_ready, shardkv
from raftkv.daemons.options import BadOptions
from raftkv.node.launcher import Launcher
from raftkv.node.options import NodeOptions
from raftkv.node.process import run_node
from raftkv.protocol.errors import BadRequest

_ROLES = (shardkv, controller, coordinator)
_OWN = ("listen", "data_dir", "advertise", "metrics_listen", "redis_listen")
"""The node's own options, from which it derives those of each daemon."""
_ASSIGNED = ("gid", "replica", "peers", "controllers", "shards", "supervision")
_FILES = ("tls_cert", "tls_key", "tls_ca", "cluster_key")


@click.command()
@option("--listen", metavar="HOST:PORT", required=True, help="This node's address. It also uses the next 99 ports.")
@option("--join", type=AddressesType(), required=True, help="The first three nodes; the same on every machine.")
@option(
    "--data-dir",
    metavar="DIR",
    type=WrittenPath(readable=False),
    required=True,
    help="Directory for all replicas on this node.",
)
@option("--advertise", metavar="HOST:PORT", help="This node's address, if other machines can't use that of --listen.")
@option(
    "--metrics-listen", metavar="HOST:PORT", help="HTTP address for /metrics, /targets, /livez, /readyz and /servingz."
)
@option("--redis-listen", metavar="HOST:PORT", help="Address to listen on for Redis clients.")
@option("--max-replicas", type=click.IntRange(min=1), metavar="N", help="The most daemons to run, to limit memory.")
@option(
    "--replace-previous",
    is_flag=True,
    help="With an empty --data-dir, rebuild the previous node's replicas at once. Only if no disk can be unmounted.",
)
def node(*, join: tuple[str, ...], max_replicas: int | None, replace_previous: bool, **values: Any) -> int:
    """Run all daemons of one machine. The cluster places, repairs and balances its replicas across the nodes.

    \b
    raftkv node --listen 10.0.0.1:7000 --data-dir /var/lib/raftkv \\
        --join 10.0.0.1:7000,10.0.0.2:7000,10.0.0.3:7000

    Start the same command on every machine, with its own --listen. Then run `raftkv-ctl init` once.
    Beyond loopback, a node needs TLS and authentication, which `raftkv setup` configures, or --insecure.
    """
    try:
        for name in _FILES:
            if values[name] and Path(values[name]).is_fifo():
                raise BadOptions(f"--{name.replace('_', '-')} must be a file, not a pipe, because each daemon reads it")
        peers = {0: values["advertise"] or values["listen"]}
        shared = daemon_options(**values, role="controller", replica=0, peers=peers)
        options = NodeOptions(shared, join, max_replicas or 0, replace_previous)
    except (BadOptions, BadRequest, UsageError, OSError) as error:
        raise UsageError(f"node: {str(error).replace('--peers', '--advertise')}") from None
    run_node(options, Launcher({str(role.name): list(_inherited(role, values)) for role in _ROLES}), say_ready)


def _shared_options(*roles: click.Command) -> list[click.Parameter]:
    by_name = {each.name: each for role in roles for each in role.params if each.name not in (*_OWN, *_ASSIGNED)}
    return list(by_name.values())


def _inherited(role: click.Command, values: Mapping[str, Any]) -> Iterator[str]:
    """Yield the role's options that don't have their defaults, as command-line arguments."""
    for each in _shared_options(role):
        name = str(each.name)
        value = values[name]
        source = click.get_current_context().get_parameter_source(name)
        if value is None or value is False or source is click.core.ParameterSource.DEFAULT:
            continue
        yield each.opts[0] if value is True else f"{each.opts[0]}={value}{'ms' if name.endswith('_ms') else ''}"


node.params += _shared_options(*_ROLES)
