"""The account and the systemd service of a node. Functions raise LocalFailure and OSError."""

from __future__ import annotations

import grp
import os
import pwd
import re
import shutil
import subprocess
import sys
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from raftkv.cli.exit_codes import LocalFailure

ACCOUNT, SERVICE = "raftkv", "raftkv-node"
PROGRAM = "/opt/raftkv/bin/raftkv"
"""Where the manual installs the program, and so the path in the unit."""
UNIT = Path(f"/etc/systemd/system/{SERVICE}.service")
DATA = Path("/var/lib/raftkv")
RUNNING = Path("/run/systemd/system")
"""Exists if systemd has booted the machine; see sd_booted(3)."""
_HIDDEN = ("/home", "/root", "/run/user", "/tmp", "/var/tmp")
"""The unit's ProtectHome and PrivateTmp hide these."""


def program() -> Path:
    """Return the path of this installation's `raftkv`."""
    typed = Path(sys.argv[0]).absolute()
    return typed if typed.name == "raftkv" else Path(sys.executable).with_name("raftkv")


def unit() -> bytes:
    """Return the unit for this installation."""
    from raftkv.cli.tools.manual.pages import ROOT

    path = program()
    is_usable = re.fullmatch(r"[\w/.+@-]+", str(path)) and not any(map(path.is_relative_to, _HIDDEN))
    if not (is_usable or UNIT.exists()):
        raise LocalFailure(
            f"a service can't run {path}: it sees no home or temporary directory, and needs a plain path; "
            "install raftkv in /opt/raftkv, as in `raftkv manual nodes#set-up`"
        )
    return (ROOT / "deploy/systemd" / UNIT.name).read_bytes().replace(PROGRAM.encode(), bytes(path))


def definition(units: str = SERVICE) -> str:
    """Return the text of the installed units and then of their drop-ins, with the state directory filled in."""
    paths = [*UNIT.parent.glob(f"{units}.service"), *sorted(UNIT.parent.glob(f"{units}.service.d/*.conf"))]
    return "\n".join(os.fsdecode(path.read_bytes()) for path in paths if path.exists()).replace("%S", str(DATA.parent))


def copies_credentials() -> bool:
    """Return whether systemd passes the credentials to the node or the hand-started daemons, as with secure.conf."""
    return "\nLoadCredential=tls.key:" in definition("raftkv*")


def ensure_account() -> int:
    """Create the account unless it exists, and return the ID of its group."""
    with suppress(KeyError):
        return pwd.getpwnam(ACCOUNT).pw_gid
    group = ["--user-group"]
    with suppress(KeyError):
        group = ["--gid", grp.getgrnam(ACCOUNT).gr_name]
    _run("useradd", "--system", "--shell", "/usr/sbin/nologin", *group, ACCOUNT)
    return pwd.getpwnam(ACCOUNT).pw_gid


def start(settings: Mapping[str, str], *, may_restart: bool) -> str:
    """Enable and start the service, and return its state in words. It needs a restart if it lacks the `settings`."""
    _run("systemctl", "daemon-reload")
    _run("systemctl", "enable", SERVICE)
    try:
        pid = _run("systemctl", "show", "--property=MainPID", "--value", SERVICE).strip()
        running = os.fsdecode(Path(f"/proc/{pid}/environ").read_bytes()).split("\0")
    except (FileNotFoundError, ProcessLookupError):  # the ID is 0 if there is no process
        running = []
    if running and all(f"{name}={value}" in running for name, value in settings.items()):
        return "is running"
    if running and not may_restart:
        return f"still runs with its former settings: drain it, and run `systemctl restart {SERVICE}`"
    _run("systemctl", "restart", SERVICE, advice=f"see `journalctl -u {SERVICE}`, fix the cause")
    return "has started"


def _run(name: str, *arguments: str, advice: str = "fix that") -> str:
    """Without a login shell, as under `su`, PATH may lack the system's programs."""
    command = [shutil.which(name) or f"/usr/sbin/{name}", *arguments]
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, errors="replace", check=False)
    if done.returncode:
        reason = done.stderr.strip().partition("\n")[0].rstrip(".") or f"exit code {done.returncode}"
        raise LocalFailure(f"`{name} {' '.join(arguments)}` failed: {reason}; {advice}, and run `raftkv setup` again")
    return done.stdout
