"""The commands `raftkv controller`, `shardkv` and `coordinator`. Each runs one replica until it is stopped."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

import click
from click.core import ParameterSource

from raftkv.cli.exit_codes import UsageError
from raftkv.cli.output.printers import settle_stdout
from raftkv.cli.settings.tls_files import TLS_OPTIONS, daemon_tls
from raftkv.cli.settings.written_path import WrittenPath
from raftkv.client.settings import SCRUB_INTERVAL_DAYS_MAX, parse_controllers, parse_seconds
from raftkv.daemons.options import (
    CACHE_BYTES_DEFAULT,
    HEARTBEAT_MS_DEFAULT,
    MOVE_BYTES_PER_S_DEFAULT,
    SCRUB_BYTES_PER_S_DEFAULT,
    SCRUB_INTERVAL_S_DEFAULT,
    SLOW_THRESHOLD_S_DEFAULT,
    SNAPSHOT_BYTES_DEFAULT,
    SNAPSHOT_BYTES_PER_S_DEFAULT,
    SNAPSHOT_ENTRIES_DEFAULT,
    DaemonOptions,
)
from raftkv.protocol.credentials import ClusterKey
from raftkv.protocol.errors import BadRequest, Malformed
from raftkv.protocol.limits import WATCH_HISTORY_BYTES_DEFAULT
from raftkv.protocol.replies.nodes import Supervision
from raftkv.protocol.timeouts import ELECTION_TIMEOUT_MS_DEFAULT, REDIS_S_DEFAULT
from raftkv.protocol.typed import unpack

if TYPE_CHECKING:
    from raftkv.daemons.gateway import DaemonGateway, GatewayContext

F = TypeVar("F", bound=Callable[..., Any])


CONTROLLERS_HELP = "Controller addresses.  [default: the cluster of `raftkv local up`]"
"""The help of `--controllers` for clients. Daemons have no default, and a help of their own."""


class PeersType(click.ParamType[dict[int, str]]):
    """The type of the option `--peers`: `0=HOST:PORT,1=HOST:PORT,…` becomes a dict from replica id to address."""

    name = "0=HOST:PORT,1=…"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> dict[int, str]:
        """Parse the text of the option. An id that occurs twice is an error."""
        if isinstance(value, dict):
            return value
        peers: dict[int, str] = {}
        for part in str(value).split(","):
            replica, equals, address = part.strip().partition("=")
            if not equals or not replica.isascii() or not replica.isdigit() or len(replica) > 9:
                self.fail(f"{part!r} is not ID=HOST:PORT", param, ctx)
            if int(replica) in peers:
                self.fail(f"replica {replica} is listed twice", param, ctx)
            peers[int(replica)] = address
        return peers


class AddressesType(click.ParamType[tuple[str, ...]]):
    """The type of an option that takes addresses: `HOST:PORT,HOST:PORT,…` becomes a tuple."""

    name = "HOST:PORT,…"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> tuple[str, ...]:
        if isinstance(value, tuple):
            return value
        try:
            return parse_controllers(str(value))
        except ValueError as error:
            self.fail(str(error), param, ctx)


class Seconds(click.ParamType[float]):
    """The type of an option that takes a duration, and makes seconds of it."""

    name = "SECONDS"

    def __init__(self, *, may_be_zero: bool = False, days_max: int = 1) -> None:
        self._parse = partial(parse_seconds, may_be_zero=may_be_zero, days_max=days_max)

    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> float:
        try:
            return value if isinstance(value, float) else self._parse(str(value))
        except ValueError as error:
            self.fail(str(error), param, ctx)


_NEVER_EMPTY = frozenset({"--data-dir", "--auth", "--cluster-key", *TLS_OPTIONS, "--https-cert", "--https-key"})
"""With the required options, these select a cluster or protect it. For any other, an empty variable counts as unset."""


class _NeverEmpty(click.Option):
    """Refuses an empty value or variable. click would take the latter for unset, and use the default."""

    def consume_value(self, ctx: click.Context, opts: Mapping[str, Any]) -> tuple[Any, ParameterSource]:
        value, source = super().consume_value(ctx, opts)
        if value == "":
            advice = "give it a value" if self.required else "give it a value, or omit it"
            raise click.UsageError(f"{self.opts[0]} is empty; {advice}", ctx)
        if source is not ParameterSource.COMMANDLINE and os.environ.get(str(self.envvar)) == "":
            raise click.UsageError(f"{self.envvar} is empty; give it a value, or unset it", ctx)
        return value, source


def option(*names: str, variable: str = "", **details: Any) -> Callable[[F], F]:
    """Return a click option that an environment variable can set, too. Help shows the variable and the default."""
    longest = next(name for name in names if name.startswith("--"))
    variable = variable or "RAFTKV_" + longest[2:].upper().replace("-", "_")
    kind = _NeverEmpty if longest in _NEVER_EMPTY or details.get("required") else click.Option
    return click.option(*names, cls=kind, envvar=variable, show_envvar=True, show_default=True, **details)


def _to_ms(context: click.Context, parameter: click.Parameter, seconds: float | None) -> int | None:
    return None if seconds is None else round(seconds * 1000)


def _replica_options(function: F) -> F:
    """Add the options that all daemons have to a click command, in the order in which help shows them."""
    decorators: list[Callable[[F], F]] = [
        option("--id", "replica", type=int, required=True, help="This replica's ID in --peers."),
        option("--listen", metavar="HOST:PORT", required=True, help="Address to listen on."),
        option("--peers", type=PeersType(), required=True, help="All replicas of the group, including this one."),
        option(
            "--data-dir",
            metavar="DIR",
            type=WrittenPath(readable=False),
            required=True,
            help="This replica's data directory.",
        ),
        option("--advertise", metavar="HOST:PORT", help="Address to advertise, if different from the one in --peers."),
        option("--zone", metavar="NAME", help="This machine's rack or zone, for node placement and status warnings."),
        option("--metrics-listen", metavar="HOST:PORT", help="HTTP address for /metrics, /livez and /readyz."),
        option("--snapshot-entries", type=int, default=SNAPSHOT_ENTRIES_DEFAULT, help="Log entries between snapshots."),
        option("--snapshot-bytes", type=int, default=SNAPSHOT_BYTES_DEFAULT, help="Log bytes between snapshots."),
        option(
            "--snapshot-bytes-per-s",
            type=int,
            default=SNAPSHOT_BYTES_PER_S_DEFAULT,
            help="Rate limit for sending a snapshot to a lagging replica.",
        ),
        option(
            "--cache-bytes", type=int, default=CACHE_BYTES_DEFAULT, help="Size of the storage engine's block cache."
        ),
        option(
            "--reads",
            type=click.Choice(["readindex", "lease"]),
            default="readindex",
            help="Read mode. lease skips the quorum round, and requires clock rates to differ by less than 25%.",
        ),
        option(
            "--election-timeout",
            "election_timeout_ms",
            type=Seconds(),
            callback=_to_ms,
            default=f"{ELECTION_TIMEOUT_MS_DEFAULT}ms",
            help="A follower starts an election after one to two times this long without a leader.",
        ),
        option(
            "--heartbeat-interval",
            "heartbeat_interval_ms",
            type=Seconds(),
            callback=_to_ms,
            help=f"Time between a leader's heartbeats: by default {HEARTBEAT_MS_DEFAULT}ms, or a fifth of the election "
            "timeout if that is less.",
        ),
        option(
            "--slow-threshold",
            "slow_threshold_s",
            type=Seconds(),
            default=f"{1000 * SLOW_THRESHOLD_S_DEFAULT:g}ms",
            help="Requests and log writes that take this long are logged, and kept for `raftkv-ctl slow`.",
        ),
        option(
            "--scrub-interval",
            "scrub_interval_s",
            type=Seconds(days_max=SCRUB_INTERVAL_DAYS_MAX),
            default=f"{SCRUB_INTERVAL_S_DEFAULT:g}",
            help=f"Pause between scrubs, which check the data directory for damage; up to {SCRUB_INTERVAL_DAYS_MAX}d.",
        ),
        option("--scrub-bytes-per-s", type=int, default=SCRUB_BYTES_PER_S_DEFAULT, help="Rate limit for scrubs."),
        option(
            "--accept-log-tail",
            is_flag=True,
            help="Vote normally although the end of the log was damaged. This may lose the last writes.",
        ),
        log_options,
        option("--supervision", hidden=True),
        option("--cluster-key", metavar="FILE", help="Key that daemons prove to each other; see `raftkv secure`."),
        option("--insecure", is_flag=True, help="Allow listening beyond loopback without TLS and authentication."),
        option(
            "--audit-log",
            metavar="FILE",
            type=WrittenPath(readable=False),
            help="Append audit records to this file instead of the log.",
        ),
        option(
            "--tls-mode",
            type=click.Choice(["accept", "dial", "require"]),
            default="require",
            help="To enable TLS without downtime, restart all daemons with accept, then dial, then require.",
        ),
        option(
            "--tls-clients",
            type=click.Choice(["require", "optional"]),
            default="require",
            help="Client certificates. With optional, a client may log in with a secret instead.",
        ),
    ]
    function = tls_options(function)
    for decorate in reversed(decorators):
        function = decorate(function)
    return function


def log_options(function: F) -> F:
    """Add the options `--log-level` and `--log-format` to a click command."""
    function = option("--log-format", type=click.Choice(["text", "json"]), default="text", help="Log format.")(function)
    return option(
        "--log-level",
        type=click.Choice(["debug", "info", "warning", "error"], case_sensitive=False),
        default="info",
        help="Minimum level of the log messages written to standard error.",
    )(function)


def tls_options(function: F) -> F:
    """Add the options `--tls-cert`, `--tls-key` and `--tls-ca` to a click command.

    Its function gets them as the arguments tls_cert, tls_key and tls_ca.
    """
    for name, text in reversed(TLS_OPTIONS.items()):
        function = option(name, metavar="FILE", help=text)(function)
    return function


@click.command()
@_replica_options
@option("--shards", type=int, default=10, help="Number of shards; fixed when the cluster is created.")
@option(
    "--auth",
    type=click.Choice(["off", "on"]),
    help="Authentication mode of a new cluster: by default on with --cluster-key. `raftkv-ctl auth` changes it later.",
)
def controller(**options: Any) -> int:
    """Run one controller replica. The controllers manage the shard map.

    \b
    raftkv controller --id 0 --listen 127.0.0.1:7000 --data-dir c0 \\
        --peers 0=127.0.0.1:7000,1=127.0.0.1:7001,2=127.0.0.1:7002
    """
    return _run(role="controller", **options)


@click.command()
@option("--gid", type=int, required=True, help="Group ID (1 or higher).")
@_replica_options
@option("--controllers", type=AddressesType(), required=True, help="Controller addresses.")
@option(
    "--move-bytes-per-s", type=int, default=MOVE_BYTES_PER_S_DEFAULT, help="Rate limit for incoming shard migrations."
)
@option(
    "--watch-history-bytes", type=int, default=WATCH_HISTORY_BYTES_DEFAULT, help="Memory for changes that watches read."
)
@option("--redis-listen", metavar="HOST:PORT", help="Address to listen on for Redis clients.")
@option(
    "--redis-mode",
    type=click.Choice(["plain", "cluster"]),
    default="plain",
    help="plain serves any key; cluster redirects clients, as Redis Cluster does.",
)
@option(
    "--redis-errors",
    type=click.Choice(["detailed", "reconnect"]),
    default="detailed",
    help="reconnect reports every cluster failure as LOADING or by closing the connection. Use it for job queues.",
)
@option(
    "--redis-timeout",
    "redis_timeout_s",
    type=Seconds(),
    default=f"{REDIS_S_DEFAULT:g}s",
    help="How long a Redis command may wait, as for a failover. Keep it a second below the clients' own timeout.",
)
@option(
    "--notify-keyspace-events", metavar="FLAGS", help="Keyspace notifications for Redis clients, such as KEA or Ex."
)
def shardkv(**options: Any) -> int:
    """Run one replica of a group. The group serves the shards that the shard map assigns to it.

    \b
    raftkv shardkv --gid 1 --id 0 --listen 127.0.0.1:7100 --data-dir g1r0 \\
        --peers 0=127.0.0.1:7100,1=127.0.0.1:7101,2=127.0.0.1:7102 \\
        --controllers 127.0.0.1:7000,127.0.0.1:7001,127.0.0.1:7002
    """
    return _run(role="shardkv", **options)


@click.command()
@option("--gid", type=int, default=1, help="ID of this coordinator group (1 or higher).")
@_replica_options
@option("--controllers", type=AddressesType(), required=True, help="Controller addresses.")
def coordinator(**options: Any) -> int:
    """Run one coordinator replica. The coordinators commit or abort transactions that span groups.

    \b
    raftkv coordinator --id 0 --listen 127.0.0.1:7010 --data-dir t0 \\
        --peers 0=127.0.0.1:7010,1=127.0.0.1:7011,2=127.0.0.1:7012 \\
        --controllers 127.0.0.1:7000,127.0.0.1:7001,127.0.0.1:7002
    """
    return _run(role="coordinator", **options)


def _run(*, supervision: str | None, **options: Any) -> int:
    """Run the daemon to its end, and return its exit status."""
    try:
        checked = daemon_options(
            **options, supervision=unpack(Supervision, bytes.fromhex(supervision)) if supervision else None
        )
    except (ValueError, BadRequest, Malformed, UsageError) as error:
        raise UsageError(f"{options['role']}: {error}") from None
    from raftkv.daemons.process.main import run_daemon

    return int(run_daemon(checked, on_ready=say_ready, make_gateway=_make_gateway))


def _make_gateway(context: GatewayContext) -> DaemonGateway:
    """Create the Redis gateway. A daemon without `--redis-listen` never imports it."""
    from raftkv.redis.listener import RedisListener

    return RedisListener(context)


def daemon_options(
    *, tls_cert: str | None, tls_key: str | None, tls_ca: str | None, cluster_key: str | None, **options: Any
) -> DaemonOptions:
    """Read the files that the options name. Raise BadOptions, BadRequest or UsageError."""
    key = ClusterKey.load(cluster_key) if cluster_key else None
    tls = daemon_tls(tls_cert, tls_key, tls_ca, options["tls_clients"] == "optional")
    if options["role"] == "controller" and options["auth"] is None:
        options["auth"] = "off" if key is None else "on"
    return DaemonOptions(**options, tls=tls, cluster_key=key)


def say_ready(line: str) -> None:
    """Print the line that says that the daemon accepts connections. The daemon runs on if standard output is closed."""
    try:
        print(f"{line}\n", end="", flush=True)  # one write, also without buffering: the log may go there too
    except (OSError, ValueError):
        settle_stdout()
