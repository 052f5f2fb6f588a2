"""The click command `raftkv setup`.

Every check precedes the first change. Each later step is atomic, and depends only on what it finds on the machine, so
a second run finishes an interrupted one. All of the node's settings are in node.env, which is written after the files
that it names. A value that is already there changes only if an option says so.
"""

from __future__ import annotations

import os
import re
import shlex
import socket
import sys
from collections.abc import Mapping
from datetime import UTC, datetime
from pathlib import Path

import click

from raftkv.cli.exit_codes import LocalFailure, UsageError
from raftkv.cli.settings.written_path import WrittenPath
from raftkv.cli.tools.manual.pages import ROOT
from raftkv.cli.tools.secure import directory as layout
from raftkv.cli.tools.secure import host_files, node_env, service, staging
from raftkv.cli.tools.secure.host_files import HostFile
from raftkv.cli.tools.server_packages import missing_packages
from raftkv.client.settings import parse_controllers
from raftkv.machines.placement import host_of
from raftkv.protocol.addresses import format_address, is_any_host, is_ip_address, is_loopback, split_address

ETC = layout.INSTALLED.parent
LISTEN, ADVERTISE, JOIN, DATA_DIR = (f"RAFTKV_{name}" for name in ("LISTEN", "ADVERTISE", "JOIN", "DATA_DIR"))
TLS_MODE, INSECURE = "RAFTKV_TLS_MODE", "RAFTKV_INSECURE"


@click.command()
@click.argument("file", metavar="FILE")
@click.option("--zone", metavar="NAME", help="This machine's rack or availability zone.")
@click.option("--redis-listen", metavar="HOST:PORT", help="Address to listen on for Redis clients.")
@click.option("--metrics-listen", metavar="HOST:PORT", help="Private HTTP address for metrics and probes.")
@click.option("--listen", metavar="HOST:PORT", help="Address to listen on behind NAT.  [default: the one in FILE]")
@click.option("--join", metavar="HOST:PORT,…", help="The first three nodes.  [default: those in FILE]")
@click.option(
    "--tls-mode",
    type=click.Choice(["accept", "dial", "require"]),
    help="To secure a running cluster without downtime: accept, then dial, then require.",
)
@click.option(
    "--dir",
    "directory",
    metavar="DIR",
    type=WrittenPath(file_okay=False, path_type=Path),
    help="Without systemd or root: keep everything in DIR, and write DIR/run, which runs the node.",
)
@click.option("--files-only", is_flag=True, help="Install only the credentials, as for hand-started daemons.")
def setup(file: str, directory: Path | None, files_only: bool, **options: str | None) -> None:
    """Set up this machine from its file of `raftkv secure`, and start its node. FILE may be -, for standard input.

    \b
      raftkv setup 10.0.0.1.setup --zone eu-a
      raftkv setup 10.0.0.1.setup --dir node      without systemd or root; then start node/run

    It creates the account raftkv, /etc/raftkv and the service raftkv-node. Run it again to install renewed certificates
    or to change an option. It keeps your other settings in node.env, and never restarts a node that is in a cluster.
    """
    given = {f"RAFTKV_{name.upper()}": value for name, value in options.items() if value is not None}
    for name in (name for name, value in options.items() if value is not None):
        if files_only or not options[name]:
            problem = "has no effect with --files-only" if files_only else "is empty"
            raise click.UsageError(f"--{name.replace('_', '-')} {problem}; omit it")
    host = _read(file)
    is_system = directory is None
    home = ETC if directory is None else directory.absolute()
    if "\n" in str(home):
        raise click.UsageError("the path of --dir has a line break, which node.env can't hold")
    if is_system and (os.geteuid() or not (files_only or service.RUNNING.is_dir())):
        problem = "run this command as root" if service.RUNNING.is_dir() or files_only else "systemd isn't running"
        raise LocalFailure(f"{problem}; to run the node without root and systemd, add --dir DIR")
    folder = home / layout.INSTALLED.name
    _check_credentials(host, folder)
    node = None if files_only else _Node(host, home, given, is_system=is_system)

    is_copied = node.is_copied if node else is_system and service.copies_credentials()
    group = service.ensure_account() if is_system else -1
    os.umask(0o022 if is_system else 0o077)
    home.mkdir(parents=True, exist_ok=True)
    is_renewed = _install(host, folder, -1 if is_copied else group)
    if node is not None:
        node.install()
    if is_copied and is_renewed:
        click.echo("the drop-in secure.conf copies the credentials at startup: restart any daemon that was running")


def _read(file: str) -> HostFile:
    if not file or (file == "-" and (sys.stdin is None or sys.stdin.isatty())):
        raise click.UsageError(f"specify this machine's file, HOST{host_files.SUFFIX}, or redirect it into `setup -`")
    try:
        with click.open_file(file, "rb") as stream:
            return HostFile.decode(stream.read(host_files.BYTES_MAX))
    except ValueError as error:
        raise LocalFailure(f"{'standard input' if file == '-' else file} {error}") from None


# ---- the credentials


def _check_credentials(host: HostFile, folder: Path) -> None:
    """Refuse credentials with which this machine couldn't talk to one that still has those in `folder`."""
    from raftkv.cli.tools.secure.authority import expiry_of, is_trusted, names_in

    ca, keys, _, certificate = (host.files[name].encode("latin-1") for name in host_files.CREDENTIALS)
    if (expiry := expiry_of(certificate)) < datetime.now(UTC):
        raise LocalFailure(f"the file's certificate expired on {expiry:%Y-%m-%d}; check the clock, or renew it")
    old = {name: (folder / name).read_bytes() for name in host_files.CREDENTIALS if (folder / name).exists()}
    replace = f"if this machine should change its identity, stop its daemons, and remove {folder} and their data"
    old_certificate = old.get(layout.CERTIFICATE, certificate)
    try:
        fits = is_trusted(certificate, old.get(layout.CA, ca)) and is_trusted(old_certificate, ca)
        names = names_in(old_certificate, is_client=False)
    except ValueError:
        raise LocalFailure(f"{folder} has a damaged certificate; move that folder aside, and try again") from None
    if not fits or set(keys.split()).isdisjoint(old.get(layout.CLUSTER_KEY, keys).split()):
        raise LocalFailure(
            f"the file doesn't match the CA and the cluster key in {folder}: it is another cluster's, or from the "
            f"wrong round of a rotation; {replace}"
        )
    if split_address(host.address)[0] not in names:
        raise LocalFailure(f"the file is for {host.address}, but {folder} is for {names[0]}; use its file; {replace}")


def _install(host: HostFile, folder: Path, group: int) -> bool:
    """Let only the owner and the `group`, unless it is -1, read the credentials. Return whether they have changed."""
    from raftkv.cli.tools.secure.authority import expiry_of

    folder.mkdir(mode=0o700, exist_ok=True)
    if group >= 0:
        os.chown(folder, -1, group)
    folder.chmod(0o750 if group >= 0 else 0o700)
    files = {name: host.files[name].encode("latin-1") for name in host_files.CREDENTIALS}
    if not (folder / layout.DAEMON_ENV).exists():
        files[layout.DAEMON_ENV] = layout.daemon_env(folder)
    mode = 0o640 if group >= 0 else 0o600
    changed = [name for name, content in files.items() if staging.replace(folder / name, content, mode, group)]
    state = "installed" if changed else "unchanged"
    click.echo(f"{click.format_filename(folder)}: {state}, valid until {expiry_of(files[layout.CERTIFICATE]):%Y-%m-%d}")
    return bool(changed)


# ---- the node


class _Node:
    """The settings and the service that a node will have. The constructor only checks, and raises LocalFailure."""

    def __init__(self, host: HostFile, home: Path, given: Mapping[str, str], *, is_system: bool) -> None:
        if problem := missing_packages("a node"):
            raise LocalFailure(problem)
        self._host, self._path = host, home / "node.env"
        exists = self._path.exists()
        if not exists and (home / "common.env").exists():
            raise LocalFailure(
                f"{home}/common.env belongs to hand-started daemons; add --files-only to install their credentials, "
                "or remove that file to set up a node instead"
            )
        self._unit = service.unit() if is_system else None
        self._text = os.fsdecode((self._path if exists else ROOT / "deploy/systemd/node.env").read_bytes())
        present = node_env.parse(service.definition() if is_system else "") | node_env.parse(self._text * exists)
        self.is_copied = present.get("RAFTKV_TLS_KEY", "").startswith("%d/")  # by systemd, as with secure.conf
        defaults = layout.daemon_settings(home / layout.INSTALLED.name)
        for name, path in defaults.items():
            if path.startswith("/") and present.get(name, path) not in (path, f"%d/{Path(path).name}"):
                raise LocalFailure(f"the node has its own {name}, {present[name]}; remove that setting to use {path}")
        defaults |= {JOIN: ",".join(host.join)} | ({} if is_system else {DATA_DIR: str(home / "data")})
        try:
            self._changes = {name: value for name, value in defaults.items() if name not in present} | dict(given)
            self._changes |= _addresses(host, given.get(LISTEN), present)
            self._settings = present | self._changes
            self._is_member = _check_node(host, self._settings)
        except ValueError as error:
            raise UsageError(f"setup: {error}" + f" (see also {self._path})" * exists) from None
        if self._is_member and "RAFTKV_TLS_CA" not in present and TLS_MODE not in given:
            raise LocalFailure(
                "this node is in a cluster without TLS, and would lose contact with it; secure the cluster in stages, "
                "beginning with --tls-mode accept: see `raftkv manual security#secure-a-running-cluster`. If it has "
                "TLS settings in another file, add --files-only instead"
            )

    def install(self) -> None:
        text, settings = node_env.edited(self._text, self._changes), self._settings
        if INSECURE in settings and settings.get(TLS_MODE, "require") == "require":
            if TLS_MODE in self._changes or not self._is_member:
                text = re.sub(rf"(?m)^(?=[ \t]*(export )?{INSECURE}=)", "#", text)
            is_off = INSECURE in node_env.parse(self._text) and INSECURE not in node_env.parse(text)
            click.echo(f"{INSECURE} is {'now commented out' if is_off else 'still set; remove it if auth is on'}")
        is_changed = staging.replace(self._path, os.fsencode(text), 0o644 if self._unit else 0o600)
        click.echo(f"{click.format_filename(self._path)}: {'written' if is_changed else 'unchanged'}")
        join = ",".join(self._host.join)
        if set(parse_controllers(settings[JOIN])) != set(self._host.join):
            click.echo(f"{JOIN} stays {settings[JOIN]}; for the file's list, add --join {shlex.quote(join)}")
        if self._unit is None:
            run = self._path.with_name("run")
            script = f"#!/bin/sh\nset -a\n. {shlex.quote(str(self._path))}\n"
            script += f'exec {shlex.quote(str(service.program()))} node "$@"\n'
            if not run.exists():
                staging.replace(run, os.fsencode(script), 0o700)
            state = f"starts with {shlex.quote(click.format_filename(run))}"
            state += "; if it is running, drain and restart it for the new settings" * (is_changed and self._is_member)
        else:
            if not os.path.lexists(service.UNIT):
                staging.replace(service.UNIT, self._unit, 0o644)
            elif service.UNIT.read_bytes() != self._unit:
                click.echo(f"{service.UNIT}: kept, although it differs from this release's")
            state = service.start(node_env.parse(text), may_restart=not self._is_member)
        click.echo(f"node {settings.get(ADVERTISE, settings[LISTEN])} {state}")


def _addresses(host: HostFile, listen: str | None, present: Mapping[str, str]) -> dict[str, str]:
    """Return the variables to set, so that the node listens at `listen` if that is given. Raise ValueError."""
    if listen is not None:
        address = present.get(ADVERTISE) or present.get(LISTEN) or host.address
        address = host.address if is_any_host(split_address(address)[0]) else address
        return {LISTEN: listen} | ({} if listen == address and ADVERTISE not in present else {ADVERTISE: address})
    if LISTEN in present:
        return {}
    name, port = split_address(host.address)
    try:
        found = socket.getaddrinfo(name, 0, type=socket.SOCK_STREAM)
        for family, kind, _, _, address_found in found:
            with socket.socket(family, kind) as probe:
                probe.bind(address_found)
    except OSError as error:
        raise LocalFailure(
            f"the file is for {name}, which is not an address of this machine ({error.strerror}); use this machine's "
            f"file, or behind NAT, add --listen {format_address('::' if ':' in name else '0.0.0.0', port)}"
        ) from None
    if name != "localhost" and not is_ip_address(name) and any(is_loopback(str(each[4][0])) for each in found):
        everywhere = "::" if any(each[0] == socket.AF_INET6 for each in found) else "0.0.0.0"
        return {LISTEN: format_address(everywhere, port), ADVERTISE: host.address}  # as with Debian's /etc/hosts
    return {LISTEN: host.address}


def _check_node(host: HostFile, settings: Mapping[str, str]) -> bool:
    """Check the settings as the node will, and return whether it is in a cluster. Raise ValueError and LocalFailure."""
    from raftkv.cli.tools.secure.authority import names_in
    from raftkv.daemons.options import DaemonOptions
    from raftkv.node.directory import NodeDirectory
    from raftkv.node.options import NodeOptions
    from raftkv.storage.disk import OsDisk
    from raftkv.storage.errors import StorageError

    address, data_dir = settings.get(ADVERTISE, settings[LISTEN]), settings.get(DATA_DIR, str(service.DATA))
    shared = DaemonOptions(
        "controller",
        0,
        settings[LISTEN],
        {0: address},
        data_dir,
        advertise=settings.get(ADVERTISE),
        zone=settings.get("RAFTKV_ZONE"),
        metrics_listen=settings.get("RAFTKV_METRICS_LISTEN"),
        redis_listen=settings.get("RAFTKV_REDIS_LISTEN"),
    )
    NodeOptions(shared, parse_controllers(settings[JOIN]))
    names = names_in(host.files[layout.CERTIFICATE].encode("latin-1"), is_client=False)
    if host_of(address) not in {host_of(format_address(name, 1)) for name in names}:
        raise LocalFailure(f"the file is for {host.address}, but node.env has {address}; use this machine's file")
    try:
        return not NodeDirectory(OsDisk(), data_dir).read(address).is_unused
    except StorageError as error:
        raise LocalFailure(str(error)) from None
