"""The click command `raftkv secure`."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import click

from raftkv.cli import interrupts
from raftkv.cli.settings.written_path import WrittenPath
from raftkv.cli.tools.secure import directory as layout
from raftkv.cli.tools.secure import host_files
from raftkv.cli.tools.secure.context import Context
from raftkv.cli.tools.secure.names import Host, parse_hosts, parse_users
from raftkv.cli.tools.secure.service import PROGRAM
from raftkv.protocol.addresses import split_address
from raftkv.protocol.durations import DAY_S, parse_duration
from raftkv.protocol.node_records import NODE_PORTS

DAYS_DEFAULT = 730
DAYS_MAX = 36_500

_DIRECTORY = click.Path(file_okay=False, path_type=Path)

_HOST_STEPS = """\
Next steps:
  1. Install raftkv on each new host, and run `raftkv setup FILE` there as root, with that host's file:
{setups}
     For hand-started daemons, add --files-only. Copy {dir}/ca.key to no host."""
_NEW_CLUSTER_STEPS = """\
  2. Create the cluster:
       {select}
       raftkv-ctl init
  3. Give each client {dir}/ca.pem, and a user with a secret: see `raftkv manual nodes#set-up`.
If the cluster is already running, follow `raftkv manual security#secure-a-running-cluster` instead."""
_CLIENT_STEPS = """\
For each new folder in {dir}/clients:
  1. Let the certificate log in with `raftkv-ctl secret NAME --certificate`, and grant permissions with `allow`.
  2. Give the client the folder: ca.pem is its RAFTKV_TLS_CA, tls.pem RAFTKV_TLS_CERT, and tls.key RAFTKV_TLS_KEY."""
_RENEWAL_STEPS = """\
Next steps:
  1. Run `raftkv setup FILE` on each host with its file in {dir}, and give each client its folder in {dir}/clients.
  2. Use {dir} from now on, and delete {old}. The CA and the cluster key are unchanged, and {dir} has them.
{reloading}"""
_ROTATION_STEPS = """\
Next steps: in each round, run `raftkv setup FILE` on each host, and give each client its folder. Finish a round
everywhere, and wait 5 s, before you start the next. A client without a certificate needs only the round's ca.pem.
  1. {dir}/step-1 trusts the old and the new CA and cluster key. Your context and its admin.env work in all rounds.
  2. {dir}/step-2 presents the new certificates.
  3. {dir} trusts only the new CA and cluster key, within a minute.
Then delete {old}, {dir}/step-1 and {dir}/step-2, and run `raftkv secure {dir}` to update your context.
{reloading}"""
_RELOADING = """\
Daemons and clients reload the files, and daemons log that. Restart, one at a time, only those that can't: services
with the drop-in secure.conf, and Redis clients that read their files once."""


class _Days(click.IntRange):
    """The type of an option that takes a number of days, or a duration of whole days."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        try:
            days = parse_duration(str(value), bare_s=DAY_S) / DAY_S
        except ValueError as error:
            self.fail(str(error), param, ctx)
        if not days.is_integer():
            self.fail(f"{value!r} is not a whole number of days", param, ctx)
        return super().convert(int(days), param, ctx)


def _parsed(
    parse: Callable[[str], Sequence[object]],
) -> Callable[[click.Context, click.Parameter, tuple[str, ...]], Any]:
    def callback(context: click.Context, parameter: click.Parameter, texts: tuple[str, ...]) -> Sequence[object]:
        try:
            return parse(",".join(texts)) if texts else []
        except ValueError as error:
            raise click.BadParameter(str(error)) from None

    return callback


@click.command()
@click.argument("directory", metavar="DIR", type=WrittenPath(file_okay=False, path_type=Path))
@click.option(
    "--hosts",
    metavar="HOST,…",
    multiple=True,
    callback=_parsed(parse_hosts),
    help="DNS names or IP addresses of the daemons' hosts. NAME+NAME gives one host several; *.NAME.DOMAIN is allowed.",
)
@click.option(
    "--clients",
    metavar="USER,…",
    multiple=True,
    callback=_parsed(parse_users),
    help="Users that get a client certificate, to log in without a secret.",
)
@click.option(
    "--remove",
    metavar="HOST,…",
    multiple=True,
    callback=_parsed(parse_hosts),
    help="Delete these hosts' credentials from DIR, and drop them from the join list. This revokes nothing.",
)
@click.option(
    "--days",
    type=_Days(1, DAYS_MAX),
    default=DAYS_DEFAULT,
    show_default=True,
    help="Validity of new certificates. None outlives the CA, which is valid for at least ten years.",
)
@click.option("--renew", metavar="OLD_DIR", type=_DIRECTORY, help="Reissue all certificates of OLD_DIR into a new DIR.")
@click.option("--rotate", metavar="OLD_DIR", type=_DIRECTORY, help="Like --renew, with a new CA and a new cluster key.")
@click.option(
    "--port",
    type=click.IntRange(1, 65_536 - NODE_PORTS),
    help=f"First port of the nodes on these hosts.  [default: that of the first host, or {host_files.PORT_DEFAULT}]",
)
@click.option("--context", metavar="NAME", help="Name of the cluster's context in your settings file.  [default: DIR]")
def secure(
    *,
    directory: Path,
    hosts: list[Host],
    clients: list[str],
    remove: list[Host],
    days: int,
    renew: Path | None,
    rotate: Path | None,
    port: int | None,
    context: str | None,
) -> None:
    """Create a cluster's credentials: one file per host, for `raftkv setup`, and a context for you.

    \b
      raftkv secure pki --hosts 10.0.0.1,10.0.0.2,10.0.0.3 --context prod
      raftkv secure pki --hosts db4.example.com+10.0.0.4      add a host that has two names
      raftkv secure pki --clients billing                     add a client certificate
      raftkv secure pki --remove 10.0.0.2                     forget a host that has left
      raftkv secure pki2 --renew pki                          new certificates
      raftkv secure pki2 --rotate pki                         also a new CA and cluster key

    It never overwrites a key or a certificate: in an existing DIR, it adds only the missing folders, and then updates
    the host files and the context. A host's first name is its node's address. It prints the next steps.
    """
    interrupts.raise_once()
    if renew and rotate:
        raise click.UsageError("specify either --renew or --rotate, not both")
    if remove and (hosts or renew or rotate):
        raise click.UsageError("run --remove as a separate command, without --hosts, --renew or --rotate")
    if context is not None and not (context and context.isprintable()):
        raise click.UsageError("--context needs a printable name, such as prod")
    old, wanted = renew or rotate, layout.folders_for(hosts, clients)
    is_new = not (directory / layout.CA).exists()
    if is_new and not (hosts or old):
        raise click.UsageError("a new directory needs --hosts, such as --hosts 10.0.0.1,10.0.0.2,10.0.0.3")
    known = host_files.recorded(old or directory)
    admin = Context(directory, old, context)
    staying = host_files.remove(directory, known, [host[0] for host in remove]) if remove else known
    if old is not None:
        host_files.check_folders(old, known)
        issued = layout.succeed(directory, old, wanted, days, rotates=rotate is not None)
        steps = [_ROTATION_STEPS if rotate else _RENEWAL_STEPS]
    else:
        issued = layout.extend(directory, wanted, days)
        kinds = {folder.partition("/")[0] for folder in issued}
        steps = [_HOST_STEPS] * (layout.HOSTS in kinds) + [_NEW_CLUSTER_STEPS] * is_new
        steps += [_CLIENT_STEPS] * (layout.CLIENTS in kinds)
    for folder in {**wanted, **issued}:
        state = f"created, valid until {issued[folder]:%Y-%m-%d}" if folder in issued else "exists, unchanged"
        click.echo(f"{click.format_filename(directory / folder)}: {state}")
    addresses = host_files.publish(directory, staying, [host[0] for host in hosts], port)
    if not addresses:  # only wildcards, as for the pods of a chart
        return
    join = addresses[: host_files.JOIN_NODES]
    if join != known[: host_files.JOIN_NODES]:
        click.echo(f"join list: {','.join(join)}")
    select = admin.save(join, known[: host_files.JOIN_NODES])
    if steps:
        files = {split_address(address)[0]: host_files.path_of(directory, address) for address in addresses}
        setups = "\n".join(
            f"       ssh root@{host} {PROGRAM} setup - < {_quoted(file)}"
            for host, file in files.items()
            if f"{layout.HOSTS}/{file.stem}" in issued
        )
        texts = {"dir": _quoted(directory), "old": _quoted(old or directory), "setups": setups, "select": select}
        click.echo("\n" + "\n".join(steps).format(reloading=_RELOADING, **texts))


def _quoted(path: Path) -> str:
    return shlex.quote(click.format_filename(path))
