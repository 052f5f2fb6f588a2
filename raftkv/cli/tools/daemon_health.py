"""`raftkv health`: a health check of one daemon, for containers and process supervisors.

It reports the daemon's own /readyz checks (daemons/replica/readiness.py). It contacts no other daemon, so one failed
daemon does not make the others unhealthy. `raftkv-ctl Status` checks the whole cluster.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
from typing import TYPE_CHECKING, cast

import click

from raftkv.cli.exit_codes import ExitCode, LocalFailure, UsageError, exit_code_of
from raftkv.cli.settings.tls_files import client_ssl
from raftkv.cli.tools.daemons import Seconds, option, tls_options
from raftkv.daemons.replica.readiness import CONFIGURATION
from raftkv.protocol.addresses import format_address, is_any_host, parse_address
from raftkv.protocol.errors import BadRequest, NotLeader, RaftKVError, TlsRefused
from raftkv.protocol.node_records import GroupId
from raftkv.protocol.replies.nodes import NOT_INITIALIZED
from raftkv.protocol.transport.channel import OutdatedServer

if TYPE_CHECKING:
    import ssl

    from raftkv.protocol.replies.status import HealthReply

ANSWER_TIMEOUT_S = 5.0


@click.command()
@option("--listen", metavar="HOST:PORT", required=True, help="The daemon's listen address.")
@option(
    "--timeout", "timeout_s", type=Seconds(), default=f"{ANSWER_TIMEOUT_S:g}", help="How long to wait for a response."
)
@tls_options
def health(listen: str, timeout_s: float, tls_cert: str | None, tls_key: str | None, tls_ca: str | None) -> None:
    """Check the health of one daemon.

    \b
      raftkv health --listen 10.0.0.1:7100
      docker exec shardkv1-0 raftkv health             uses the container's RAFTKV_LISTEN
      raftkv health --listen 10.0.0.1:7100 --timeout 1 || systemctl restart raftkv@group1

    Prints the daemon's identity and state. Exits with 0 if the daemon responds, knows its group's leader and keeps up
    with that leader, with 3 if it does not respond, and with 5 if it is unhealthy. A group that has never joined the
    cluster counts as healthy. If --listen is a wildcard address, the check connects to the loopback address.
    `raftkv-ctl status` checks the whole cluster.

    At a node's address, it checks the node's controller, or else the node's contact with the controllers. /readyz at
    the node's --metrics-listen checks all its daemons.
    """
    try:
        host, port = parse_address(listen)
    except BadRequest as error:
        raise UsageError(f"--listen: {error}") from None
    address = format_address(_dialled(host), port)
    try:
        answer = asyncio.run(_ask(address, timeout_s, client_ssl(tls_cert, tls_key, tls_ca)))
    except (TlsRefused, OutdatedServer) as error:  # these texts are sentences about the daemon
        raise LocalFailure(f"health: {error}", exit_code_of(error)) from None
    except NotLeader as error:  # only a node without a controller redirects this request
        if error.leader_address is None:
            raise LocalFailure(f"node {address}: no contact with the controllers", ExitCode.UNHEALTHY) from None
        click.echo(f"node {address}, in contact with the controllers; for its daemons, run `raftkv-ctl nodes`")
        return
    except RaftKVError as error:
        if NOT_INITIALIZED in str(error):
            raise LocalFailure(f"node {address}: {NOT_INITIALIZED}", ExitCode.UNHEALTHY) from None
        code = exit_code_of(error)
        advice = (
            "; check that the daemon is running and listens on this address" if code is ExitCode.UNAVAILABLE else ""
        )
        raise LocalFailure(f"health: no valid response from {error}{advice}", code) from None
    group = GroupId(answer["role"], answer["gid"]).title
    line = f"replica {answer['replica']} of {group}, {answer['state']}"
    if answer.get("admission"):
        raise LocalFailure(f"{line}: waiting to be admitted: {answer['admission']}", ExitCode.UNHEALTHY)
    problems = {str(name): str(problem) for name, problem in answer["not_ready"]}
    if "version" in problems:  # it may be the reason why there is no leader
        raise LocalFailure(f"{line}: {problems['version']}", ExitCode.UNHEALTHY)
    if answer["leader"] is None:
        raise LocalFailure(f"{line}: no known leader; check the other replicas of its group", ExitCode.UNHEALTHY)
    unjoined = problems.pop(CONFIGURATION, None)
    if problems:
        raise LocalFailure(f"{line}: {'; '.join(problems.values())}", ExitCode.UNHEALTHY)
    click.echo(f"{line}; {unjoined}" if unjoined else line)


def _dialled(host: str) -> str:
    """Return the host at which to reach a daemon that listens on `host`.

    For a daemon that listens on all addresses it is the loopback, because no certificate is made out to 0.0.0.0 or
    [::].
    """
    if not is_any_host(host):
        return host
    if ":" in host:
        with contextlib.suppress(OSError), socket.socket(socket.AF_INET6) as probe:  # many containers have no IPv6
            probe.bind(("::1", 0))
            return "::1"
    return "127.0.0.1"


async def _ask(address: str, timeout_s: float, ssl: ssl.SSLContext | None) -> HealthReply:
    from raftkv.client.admin.controllers import Controllers

    async with Controllers([address], timeout_s=timeout_s, ssl=ssl) as client:
        return cast("HealthReply", await client.health_of(address))
