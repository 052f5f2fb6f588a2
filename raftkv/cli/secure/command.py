"""The click command `raftkv secure`."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import click

from raftkv.cli import interrupts
from raftkv.cli.secure import directory as layout
from raftkv.cli.secure.names import Host, parse_hosts, parse_users
from raftkv.cli.written_path import WrittenPath
from raftkv.protocol.durations import DAY_S, parse_duration

DAYS_DEFAULT = 730
DAYS_MAX = 36_500

_DIRECTORY = click.Path(file_okay=False, path_type=Path)

_HOST_STEPS = """\
Next steps:
  1. Copy each new folder in {dir}/hosts to its host, as {installed}. Copy {dir}/ca.key to no host.
  2. Start `raftkv node`, or each hand-started daemon, as a user who can read the folder, and with its settings:
       set -a; . {installed}/daemon.env; set +a
     With systemd, install the drop-in that `raftkv manual systemd/secure-reload.conf` prints instead, and let the
     group raftkv read the folder."""
_NEW_CLUSTER_STEPS = """\
  3. Create the cluster and an administrator, with the cluster key:
       . {admin_env}
       export RAFTKV_CONTROLLERS=HOST:PORT,…
       raftkv-ctl init
       (umask 077; raftkv-ctl secret admin > admin.secret)
       raftkv-ctl allow admin admin
     With hand-started daemons, run `raftkv-ctl join …` for each group instead of `init`.
  4. Give each client {dir}/ca.pem (RAFTKV_TLS_CA), a user (RAFTKV_USER) and its secret (RAFTKV_PASSWORD_FILE).
These settings create a new cluster with authentication on. An existing cluster also needs `raftkv-ctl auth on`, and
--tls-mode to enable TLS without downtime."""
_CLIENT_STEPS = """\
For each new folder in {dir}/clients:
  1. Let the certificate log in with `raftkv-ctl secret NAME --certificate`, and grant permissions with `allow`.
  2. Give the client the folder: ca.pem is its RAFTKV_TLS_CA, tls.pem RAFTKV_TLS_CERT, and tls.key RAFTKV_TLS_KEY."""
_RENEWAL_STEPS = """\
Next steps:
  1. Copy each folder in {dir} over the files of its host or client.
  2. Use {admin_env} from now on, and delete {old}. The CA and the cluster key are unchanged, and {dir} has them.
{reloading}"""
_ROTATION_STEPS = """\
Next steps: in each round, copy the folders over the files of their hosts and clients. Finish a round everywhere, and
wait 5 s, before you start the next. A client without a certificate needs only the round's ca.pem.
  1. {dir}/step-1 trusts the old and the new CA and cluster key. Until round 3 is over, use its admin.env.
  2. {dir}/step-2 presents the new certificates.
  3. {dir} trusts only the new CA and cluster key, within a minute of the copy.
Then delete {old}, {dir}/step-1 and {dir}/step-2.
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
    "--days",
    type=_Days(1, DAYS_MAX),
    default=DAYS_DEFAULT,
    show_default=True,
    help="Validity of new certificates. None outlives the CA, which is valid for at least ten years.",
)
@click.option("--renew", metavar="OLD_DIR", type=_DIRECTORY, help="Reissue all certificates of OLD_DIR into a new DIR.")
@click.option("--rotate", metavar="OLD_DIR", type=_DIRECTORY, help="Like --renew, with a new CA and a new cluster key.")
def secure(
    directory: Path, hosts: list[Host], clients: list[str], days: int, renew: Path | None, rotate: Path | None
) -> None:
    """Create a CA, certificates, the cluster key and settings, in one folder per host.

    \b
      raftkv secure pki --hosts 10.0.0.1,10.0.0.2,10.0.0.3
      raftkv secure pki --hosts db4.example.com+10.0.0.4      add a host that has two names
      raftkv secure pki --clients billing                     add a client certificate
      raftkv secure pki2 --renew pki                          new certificates
      raftkv secure pki2 --rotate pki                         also a new CA and cluster key

    It never overwrites a file: in an existing DIR, it adds only the missing folders. It prints the next steps.
    """
    interrupts.raise_once()
    if renew and rotate:
        raise click.UsageError("specify either --renew or --rotate, not both")
    old, wanted = renew or rotate, layout.folders_for(hosts, clients)
    is_new = not (directory / layout.CA).exists()
    if old is not None:
        issued = layout.succeed(directory, old, wanted, days, rotates=rotate is not None)
        steps = [_ROTATION_STEPS if rotate else _RENEWAL_STEPS]
    elif hosts or (clients and not is_new):
        issued = layout.extend(directory, wanted, days)
        kinds = {folder.partition("/")[0] for folder in issued}
        steps = [_HOST_STEPS] * (layout.HOSTS in kinds) + [_NEW_CLUSTER_STEPS] * is_new
        steps += [_CLIENT_STEPS] * (layout.CLIENTS in kinds)
    else:
        needed = "a new directory needs --hosts" if is_new else "specify --hosts or --clients"
        raise click.UsageError(f"{needed}, such as --hosts 10.0.0.1,10.0.0.2,10.0.0.3")
    for folder in {**wanted, **issued}:
        state = f"created, valid until {issued[folder]:%Y-%m-%d}" if folder in issued else "exists, unchanged"
        click.echo(f"{click.format_filename(directory / folder)}: {state}")
    if steps:
        paths = {"dir": directory, "old": old or "", "admin_env": directory / layout.ADMIN_ENV}
        quoted = {name: shlex.quote(click.format_filename(path)) for name, path in paths.items()}
        click.echo("\n" + "\n".join(steps).format(installed=layout.INSTALLED, reloading=_RELOADING, **quoted))
