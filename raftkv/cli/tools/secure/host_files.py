"""Host files: everything that `raftkv setup` needs for one host. They are derived from the folders in `hosts`.

nodes       the address of each host, in the order in which they were added; the first three are the join list
HOST.setup  two lines: `raftkv-setup-1 SHA256`, and the JSON of a `HostFile`, which has that digest

A host stays in `nodes` until `remove` is called for it, because an administrator may move its folder to its machine.
"""

from __future__ import annotations

import hashlib
import json
import shlex
import shutil
from collections.abc import Iterable, Sequence
from contextlib import suppress
from itertools import product
from pathlib import Path
from typing import NamedTuple

from raftkv.cli.exit_codes import LocalFailure
from raftkv.cli.tools.secure import directory as layout
from raftkv.cli.tools.secure import staging
from raftkv.cli.tools.secure.names import folder_of
from raftkv.protocol.addresses import format_address, split_address

NODES, SUFFIX = "nodes", ".setup"
MAGIC, FORMAT = b"raftkv-setup-", b"1"
BYTES_MAX = 1 << 20
PORT_DEFAULT = 7000
JOIN_NODES = 3
CREDENTIALS = (layout.CA, layout.CLUSTER_KEY, layout.KEY, layout.CERTIFICATE)


class HostFile(NamedTuple):
    """`files` has the text of each of the CREDENTIALS."""

    address: str
    join: list[str]
    files: dict[str, str]

    def encode(self) -> bytes:
        body = json.dumps({"address": self.address, "join": self.join, "files": self.files}).encode()
        return b"%s %s\n%s\n" % (MAGIC + FORMAT, _digest(body), body)

    @classmethod
    def decode(cls, data: bytes) -> HostFile:
        """Raise ValueError. Line endings may have changed on the way, as in a store of secrets."""
        magic, digest, body = [*data.strip().split(None, 2), b"", b"", b""][:3]
        if not magic.startswith(MAGIC):
            what = "is not a host file" if magic else "is empty"
            raise ValueError(f"{what}; use the file HOST{SUFFIX} that `raftkv secure` has written for this machine")
        if body and magic != MAGIC + FORMAT:
            raise ValueError("is from a later release of raftkv; install that release here")
        if digest != _digest(body):
            raise ValueError("is truncated or damaged; copy it again")
        return cls(**json.loads(body))

    def __repr__(self) -> str:
        return f"HostFile({self.address})"


def _digest(body: bytes) -> bytes:
    return hashlib.sha256(body).hexdigest().encode()


def recorded(directory: Path) -> list[str]:
    """Return the nodes' addresses as of the last run; none in a directory of 0.6.0. Raise LocalFailure and OSError."""
    path = directory / NODES
    try:
        addresses = path.read_text(encoding="utf-8").split() if path.exists() else []
        return [format_address(*split_address(address)) for address in addresses]
    except ValueError as error:
        raise LocalFailure(f"{path}: {error}; it must list one HOST:PORT per line") from None


def publish(directory: Path, known: Sequence[str], listed: Sequence[str], port: int | None) -> list[str]:
    """Make the host files match the folders, also in the steps of a rotation. Return the nodes' addresses.

    The `known` addresses stay first, and new `listed` hosts come last. `port` is that of the `listed` and the new
    hosts. A wildcard is no address. Raise LocalFailure.
    """
    with layout.opened(directory):
        ports = dict(map(split_address, known))
        default_port = port or next(iter(ports.values()), PORT_DEFAULT)
        order = dict.fromkeys([*ports, *(host for host in _hosts_in(directory) if host not in listed), *listed])
        ports |= dict.fromkeys(listed if port else (), default_port)
        addresses = [format_address(host, ports.get(host, default_port)) for host in order if "*" not in host]
        for each in _rounds(directory):
            _write_files(each, addresses)
        staging.replace(directory / NODES, "".join(f"{each}\n" for each in addresses).encode(), 0o644)
        return addresses


def remove(directory: Path, known: Sequence[str], hosts: Sequence[str]) -> list[str]:
    """Delete these hosts' folders and files. Return the `known` addresses that remain. Raise LocalFailure."""
    recorded_hosts = [split_address(address)[0] for address in known]
    folders = {folder_of((host,)): host for host in hosts}
    for folder, host in folders.items():
        if host not in recorded_hosts and not (directory / layout.HOSTS / folder).is_dir():
            raise LocalFailure(f"{directory} has no host {host}; specify its first name, as in {directory / NODES}")
    with layout.opened(directory):
        for each, folder in product(_rounds(directory), folders):
            (each / f"{folder}{SUFFIX}").unlink(missing_ok=True)
            with suppress(FileNotFoundError):
                shutil.rmtree(each / layout.HOSTS / folder)
    return [address for address, host in zip(known, recorded_hosts, strict=True) if host not in hosts]


def check_folders(directory: Path, known: Sequence[str]) -> None:
    """Raise LocalFailure if a renewal or rotation would leave out a node, because its folder is missing."""
    for host, _ in map(split_address, known):
        if not (folder := directory / layout.HOSTS / folder_of((host,))).is_dir():
            raise LocalFailure(
                f"{folder} is missing; copy it back from that host's {layout.INSTALLED}, or if the host has left the "
                f"cluster, run `raftkv secure {shlex.quote(str(directory))} --remove {host}`"
            )


def _rounds(directory: Path) -> Iterable[Path]:
    return filter(Path.is_dir, (directory, *(directory / step for step in layout.STEPS)))


def path_of(directory: Path, address: str) -> Path:
    return directory / f"{folder_of(split_address(address)[:1])}{SUFFIX}"


def _hosts_in(directory: Path) -> Iterable[str]:
    return (layout.names_at(folder)[0] for folder in sorted(layout.subfolders(directory / layout.HOSTS)))


def _write_files(directory: Path, addresses: Sequence[str]) -> None:
    for address in addresses:
        path = path_of(directory, address)
        with suppress(FileNotFoundError):  # an administrator may keep no copy of a host's key
            files = {name: (directory / layout.HOSTS / path.stem / name).read_text("latin-1") for name in CREDENTIALS}
            staging.replace(path, HostFile(address, list(addresses[:JOIN_NODES]), files).encode(), 0o600)
