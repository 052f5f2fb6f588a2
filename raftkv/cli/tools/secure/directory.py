"""The directory of `raftkv secure`. No credential in it is ever changed: renewal and rotation fill a new directory.

ca.pem, ca.key  the CA; its key is in no other folder
cluster.key
admin.env       shell settings for an administrator who has the cluster key
hosts/HOST/     ca.pem, tls.pem, tls.key, cluster.key and daemon.env: everything that a host needs
HOST.setup      that folder and the addresses in one file; `host_files` derives it, and `nodes`, at each run
clients/USER/   ca.pem, tls.pem and tls.key
step-1/         after a rotation: all of the above but ca.key, with both CAs, both keys, and the old certificates
step-2/         the same with the new certificates
"""

from __future__ import annotations

import os
import shlex
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from raftkv.cli.exit_codes import LocalFailure
from raftkv.cli.tools.secure import staging
from raftkv.cli.tools.secure.names import Host, folder_of
from raftkv.protocol.credentials import ClusterKey, new_secret
from raftkv.protocol.errors import BadRequest

if TYPE_CHECKING:
    from datetime import datetime

    from raftkv.cli.tools.secure.authority import Authority, Pair

CA, CA_KEY, CLUSTER_KEY = "ca.pem", "ca.key", "cluster.key"
CERTIFICATE, KEY = "tls.pem", "tls.key"
ADMIN_ENV, DAEMON_ENV = "admin.env", "daemon.env"
HOSTS, CLIENTS = "hosts", "clients"
STEPS = ("step-1", "step-2")
INSTALLED = Path("/etc/raftkv/secure")
"""Where daemon.env expects a host's folder. The files in deploy/ and compose/ use the same path."""

Folders = Mapping[str, tuple[str, ...]]
"""The names in each certificate, by the relative path of its folder."""
Issued = dict[str, "datetime"]
"""The expiry of each new certificate, by the relative path of its folder."""


class _Trust(NamedTuple):
    """The contents of ca.pem and cluster.key."""

    cas: bytes
    cluster_keys: bytes


def daemon_settings(folder: Path) -> dict[str, str]:
    """Return the environment of a daemon whose host folder is at `folder`."""
    return {
        "RAFTKV_TLS_CA": str(folder / CA),
        "RAFTKV_TLS_CERT": str(folder / CERTIFICATE),
        "RAFTKV_TLS_KEY": str(folder / KEY),
        "RAFTKV_TLS_CLIENTS": "optional",
        "RAFTKV_CLUSTER_KEY": str(folder / CLUSTER_KEY),
        "RAFTKV_AUTH": "on",
    }


def daemon_env(folder: Path) -> bytes:
    lines = [f"# The environment of the node or daemons on a host that has this folder at {folder}."]
    lines += [f"{name}={shlex.quote(value)}" for name, value in daemon_settings(folder).items()]
    return os.fsencode("\n".join([*lines, ""]))


def folders_for(hosts: Sequence[Host], users: Sequence[str] = ()) -> Folders:
    return {f"{HOSTS}/{folder_of(host)}": host for host in hosts} | {f"{CLIENTS}/{user}": (user,) for user in users}


def extend(directory: Path, wanted: Folders, days: int) -> Issued:
    """Add the folders that are missing, and a CA and a cluster key if the directory is new. Raise LocalFailure."""
    from raftkv.cli.tools.secure.authority import Authority

    with opened(directory):
        if not (directory / CA).exists():
            _check_empty(directory, f"has no {CA}, and is not empty")
            return _fill(directory, Authority.create(days), _new_key(), wanted, days)
        missing = {folder: names for folder, names in wanted.items() if not _has(directory / folder, names)}
        if not missing:
            return {}
        pairs = _issue(_authority_in(directory), missing, days)
        staging.add(directory, _folder_files(_trust_in(directory), pairs))
        return _expiries(pairs)


def succeed(directory: Path, old: Path, wanted: Folders, days: int, *, rotates: bool) -> Issued:
    """Fill a new directory with new certificates for the folders of `old`, and for `wanted`. Raise LocalFailure.

    It has the CA and the cluster key of `old`, unless it `rotates` them. A host in both keeps all its names.
    """
    from raftkv.cli.tools.secure.authority import Authority, Pair

    with opened(directory):
        _check_empty(directory, "is not empty, and nothing is overwritten")
        if not (old / CA).exists():
            raise LocalFailure(f"{old} has no {CA}; specify a directory that `raftkv secure` has created")
        before = _trust_in(old)
        paths = sorted(path for kind in (HOSTS, CLIENTS) for path in subfolders(old / kind))
        held = {str(path.relative_to(old)): names_at(path) for path in paths}
        names = held | {each: tuple(dict.fromkeys(new + held.get(each, ()))) for each, new in wanted.items()}
        if not rotates:
            return _fill(directory, _authority_in(old), before.cluster_keys, names, days)
        authority, key = Authority.create(days), _new_key()
        pairs = _issue(authority, names, days)
        old_pairs = {each: Pair(_read(old / each / CERTIFICATE), _read(old / each / KEY)) for each in held}
        both = _Trust(before.cas + authority.pair.certificate, before.cluster_keys + key)
        files = _all_files(directory, _Trust(authority.pair.certificate, key), pairs) | {CA_KEY: authority.pair.key}
        for step, presented in zip(STEPS, (old_pairs, pairs), strict=True):
            files |= _under(step, _all_files(directory / step, both, presented))
        staging.add(directory, files)
        return _expiries(pairs)


def _fill(directory: Path, authority: Authority, cluster_keys: bytes, wanted: Folders, days: int) -> Issued:
    pairs = _issue(authority, wanted, days)
    trust = _Trust(authority.pair.certificate, cluster_keys)
    staging.add(directory, _all_files(directory, trust, pairs) | {CA_KEY: authority.pair.key})
    return _expiries(pairs)


def _new_key() -> bytes:
    return f"{new_secret()}\n".encode()


def _issue(authority: Authority, wanted: Folders, days: int) -> dict[str, Pair]:
    return {
        folder: authority.issue_host(names, days) if _is_host(folder) else authority.issue_client(names[0], days)
        for folder, names in wanted.items()
    }


def _is_host(folder: str) -> bool:
    return folder.startswith(f"{HOSTS}/")


def _expiries(pairs: Mapping[str, Pair]) -> Issued:
    from raftkv.cli.tools.secure.authority import expiry_of

    return {folder: expiry_of(pair.certificate) for folder, pair in pairs.items()}


# ---- the contents of the files


def _all_files(directory: Path, trust: _Trust, pairs: Mapping[str, Pair]) -> dict[str, bytes]:
    paths = {"RAFTKV_TLS_CA": directory.absolute() / CA, "RAFTKV_CLUSTER_KEY": directory.absolute() / CLUSTER_KEY}
    admin = "# Source this file to run raftkv-ctl with the cluster key, which has every permission.\n"
    admin += "".join(f"export {name}={shlex.quote(str(path))}\n" for name, path in paths.items())
    return {CA: trust.cas, CLUSTER_KEY: trust.cluster_keys, ADMIN_ENV: os.fsencode(admin)} | _folder_files(trust, pairs)


def _folder_files(trust: _Trust, pairs: Mapping[str, Pair]) -> dict[str, bytes]:
    files: dict[str, bytes] = {}
    for folder, pair in pairs.items():
        files |= _under(folder, {CA: trust.cas, CERTIFICATE: pair.certificate, KEY: pair.key})
        if _is_host(folder):
            files |= _under(folder, {CLUSTER_KEY: trust.cluster_keys, DAEMON_ENV: daemon_env(INSTALLED)})
    return files


def _under(folder: str, files: Mapping[str, bytes]) -> dict[str, bytes]:
    return {f"{folder}/{name}": content for name, content in files.items()}


# ---- reading a directory


@contextmanager
def opened(directory: Path) -> Iterator[None]:
    try:
        with staging.opened(directory):
            yield
    except OSError as error:
        raise LocalFailure(f"can't write to {directory}: {error.strerror}") from None


def _check_empty(directory: Path, problem: str) -> None:
    if any(path.name != "lost+found" for path in directory.iterdir()):
        raise LocalFailure(f"{directory} {problem}; specify a new directory")


def subfolders(path: Path) -> list[Path]:
    try:
        return [each for each in path.iterdir() if each.is_dir()]
    except FileNotFoundError:
        return []
    except OSError as error:
        raise LocalFailure(f"can't read {path}: {error.strerror}") from None


def _read(path: Path) -> bytes:
    """Return a file's text with a final newline, so that another can be appended."""
    try:
        return path.read_bytes().rstrip() + b"\n"
    except OSError as error:
        raise LocalFailure(f"can't read {path}: {error.strerror}") from None


def _trust_in(directory: Path) -> _Trust:
    try:
        keys = ClusterKey.load(directory / CLUSTER_KEY).keys
    except BadRequest as error:
        raise LocalFailure(str(error)) from None
    return _Trust(_read(directory / CA), b"".join(key + b"\n" for key in keys))


def _authority_in(directory: Path) -> Authority:
    from raftkv.cli.tools.secure.authority import Authority, Pair

    try:
        if not (directory / CA_KEY).exists():
            raise ValueError(f"{CA_KEY} is missing")
        return Authority.load(Pair(_read(directory / CA), _read(directory / CA_KEY)))
    except ValueError as error:
        raise LocalFailure(
            f"the CA in {directory} can't issue certificates: {error}; restore it, or replace it with "
            f"`raftkv secure NEW_DIR --rotate {shlex.quote(str(directory))}`"
        ) from None


def names_at(folder: Path) -> tuple[str, ...]:
    from raftkv.cli.tools.secure.authority import names_in

    try:
        return names_in(_read(folder / CERTIFICATE), is_client=folder.parent.name == CLIENTS)
    except (ValueError, LocalFailure):
        raise LocalFailure(f"{folder} has no readable {CERTIFICATE}; restore or remove the folder") from None


def _has(folder: Path, names: tuple[str, ...]) -> bool:
    """Return whether the folder exists. Raise LocalFailure if its certificate lacks one of the names."""
    if not folder.exists():
        return False
    present = names_at(folder)
    if lacking := [name for name in names if name not in present]:
        raise LocalFailure(
            f"the certificate in {folder} is not valid for {', '.join(lacking)}, and nothing is overwritten; remove "
            "that folder, and run the command again"
        )
    return True
