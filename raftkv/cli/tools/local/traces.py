"""Recovers the processes and topology of a local cluster whose state file can't be read.

Each daemon has a log file in the cluster's directory. A running process belongs to the cluster only if it is a daemon
whose data directory is also there.
"""

from __future__ import annotations

import re
import stat
import subprocess
from pathlib import Path
from typing import NamedTuple

from raftkv.cli.tools.local.ready import LOG_DIRECTORY
from raftkv.cli.tools.local.state import COORDINATORS, LocalProcess, command_line

_LOG_NAME = re.compile(r"(controller|coordinator|group-(\d+))-(\d+)\.log")


class Shape(NamedTuple):
    """How many groups, replicas and coordinators a cluster has, and its first port, as the options of `up` say.

    The defaults are those of a new cluster.
    """

    groups: int = 2
    replicas: int = 3
    coordinators: int = COORDINATORS
    base_port: int | None = None


def find_processes(data_dir: Path) -> list[LocalProcess]:
    """Return the daemons of the cluster in `data_dir`, as their logs there tell.

    A daemon counts if it runs or has data there. Each has the last address in its log, and its pid if it runs.
    """
    logs = daemon_logs(data_dir)
    pids = _pids_by_data_dir() if logs else {}
    found = []
    for log in logs:
        name = _LOG_NAME.fullmatch(log.name)
        pid = pids.get(str(data_dir / log.stem))
        if name is not None and (pid is not None or is_directory(data_dir / log.stem)):
            gid = int(name[2]) if name[2] else None
            role = name[1] if gid is None else "shardkv"
            found.append(LocalProcess(role, gid, int(name[3]), _last_address(log), pid))
    return found


def daemon_logs(data_dir: Path) -> list[Path]:
    """Return the log files of the daemons. Raises OSError, which `Path.glob` would hide."""
    logs = data_dir / LOG_DIRECTORY
    return sorted(log for log in logs.iterdir() if _LOG_NAME.fullmatch(log.name)) if is_directory(logs) else []


def is_directory(path: Path) -> bool:
    """Like `Path.is_dir`, which hides I/O and permission errors, but raises them."""
    try:
        return stat.S_ISDIR(path.stat().st_mode)
    except (FileNotFoundError, NotADirectoryError):
        return False


def shape_of(processes: list[LocalProcess]) -> Shape:
    """Return the shape (groups, replicas, …) of the cluster that these processes belong to."""
    gids = [process.gid for process in processes if process.gid is not None]
    first = [process.addr for process in processes if (process.role, process.id) == ("controller", 0) and process.addr]
    return Shape(
        groups=len(set(gids)) or Shape().groups,
        replicas=gids.count(1) or Shape().replicas,
        coordinators=sum(process.role == "coordinator" for process in processes),
        base_port=int(first[0].rpartition(":")[2]) if first else None,
    )


def _last_address(log: Path) -> str:
    """Return the address at which a daemon was last ready, by its log; empty if it never was."""
    address = ""
    with log.open(encoding="utf-8", errors="replace") as lines:
        for line in lines:
            if ready := re.fullmatch(r"raftkv .* is ready on (\S+:\d+)\n?", line):
                address = ready[1]
    return address


def _pids_by_data_dir() -> dict[str, int]:
    """Return the pids of all running daemons of this machine, by their --data-dir."""
    pids = [int(path.name) for path in Path("/proc").glob("[0-9]*")]
    if not pids:  # no /proc: macOS and the like
        listed = subprocess.run(["ps", "-axo", "pid="], capture_output=True, check=False)
        pids = [int(word) for word in listed.stdout.split()]
    found = {}
    for pid in pids:
        words = command_line(pid)
        if "raftkv" in words and "--data-dir" in words[:-1]:
            found[words[words.index("--data-dir") + 1]] = pid
    return found
