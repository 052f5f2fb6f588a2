"""The state file of `raftkv local`, stored in the cluster's data directory, and the cluster's port layout.

Clients read the controller addresses from this file (`client/settings.py`). A recorded pid is not trusted: the process
belongs to the cluster only if its command line matches.
"""

from __future__ import annotations

import json
import os
import subprocess
import zlib
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from raftkv.client.settings import STATE_FILE as STATE_FILE
from raftkv.client.settings import STATE_FORMAT

LOCK_FILE = "local.lock"
HOST = "127.0.0.1"
CONTROLLERS = 3
COORDINATORS = 3
PORTS = 200
"""A cluster's ports are base … base+199: controllers from base, coordinators from base+10, groups from base+20,
Redis listeners from base+80, metrics from base+140, one after the other in the order of the processes."""
COORDINATOR_PORTS_FROM = 10
COORDINATORS_MAX = 9
CLAIM_PORT = 19
"""The port, counted from the base, that `up` binds while it starts processes.

While it is bound, no other `up` takes the same ports.
"""
GROUP_PORTS_FROM = 20
GROUP_PORTS = 60
REDIS_PORTS_FROM = 80
METRICS_PORTS_FROM = 140
METRICS_PORTS = 60
BASE_PORT_FIRST = 20_000
BASE_PORT_BLOCKS = 60
"""The number of blocks of 200 ports from which a new cluster chooses one.

They end below the ports that Linux gives out on its own (32,768 and up).
"""


class OtherRelease(ValueError):
    """The state file was written by another release, in a format that this one doesn't know."""


@dataclass(slots=True)
class LocalProcess:
    """One daemon of the cluster. `pid` is that of its latest process, dead or alive; None if there never was one.

    The fields can't be changed, because they are those of the state file: see `LocalState`.
    """

    role: str
    gid: int | None
    id: int
    addr: str
    pid: int | None = None
    metrics: str | None = None  # missing in files of earlier releases
    redis: str | None = None  # likewise

    @property
    def name(self) -> str:
        """The name of the daemon's data directory and log file, such as `group-1-0`."""
        return f"{self.role}-{self.id}" if self.gid is None else f"group-{self.gid}-{self.id}"

    @property
    def title(self) -> str:
        """The name of the daemon in messages, such as `replica 0 of group 1`."""
        return f"{self.role} {self.id}" if self.gid is None else f"replica {self.id} of group {self.gid}"


@dataclass(slots=True)
class LocalState:
    """A cluster's shape and processes, as in its state file.

    No field can be added, because release 0.6.0 refuses a file with any other field. What else is to be remembered goes
    into the notes (`notes.py`).
    """

    groups: int
    replicas: int
    shards: int
    base_port: int
    processes: list[LocalProcess] = field(default_factory=list)
    coordinators: int = 0  # missing in files of earlier releases

    @property
    def controllers(self) -> tuple[str, ...]:
        """Addresses of the controllers."""
        return tuple(process.addr for process in self.processes if process.role == "controller")

    @property
    def has_metrics(self) -> bool:
        """Whether the daemons serve metrics."""
        return any(process.metrics is not None for process in self.processes)

    @property
    def has_redis(self) -> bool:
        """Whether the groups' replicas listen to Redis clients."""
        return any(process.redis is not None for process in self.processes)

    @property
    def coordinator_addresses(self) -> tuple[str, ...]:
        """Addresses of the coordinators."""
        return tuple(process.addr for process in self.processes if process.role == "coordinator")

    def addresses_of(self, gid: int) -> list[str]:
        """Addresses of one group's replicas."""
        return [process.addr for process in self.processes if process.gid == gid]


def new_state(groups: int, replicas: int, shards: int, base_port: int, coordinators: int = COORDINATORS) -> LocalState:
    """Return the state of a cluster that is to be started: its shape, and its processes with their addresses."""
    assert groups * replicas <= GROUP_PORTS and coordinators <= COORDINATORS_MAX
    processes = [LocalProcess("controller", None, i, f"{HOST}:{base_port + i}") for i in range(CONTROLLERS)]
    port = base_port + GROUP_PORTS_FROM
    for gid in range(1, groups + 1):
        for replica in range(replicas):
            processes.append(LocalProcess("shardkv", gid, replica, f"{HOST}:{port}"))
            port += 1
    first = base_port + COORDINATOR_PORTS_FROM
    processes += [LocalProcess("coordinator", None, i, f"{HOST}:{first + i}") for i in range(coordinators)]
    return LocalState(groups, replicas, shards, base_port, processes, coordinators)


def add_metrics(state: LocalState) -> None:
    """Give every process a port for metrics."""
    assert len(state.processes) <= METRICS_PORTS
    for number, process in enumerate(state.processes):
        process.metrics = f"{HOST}:{state.base_port + METRICS_PORTS_FROM + number}"


def add_redis(state: LocalState) -> None:
    """Give every replica of a group a port for Redis clients."""
    replicas = [process for process in state.processes if process.role == "shardkv"]
    assert len(replicas) <= GROUP_PORTS
    for number, process in enumerate(replicas):
        process.redis = f"{HOST}:{state.base_port + REDIS_PORTS_FROM + number}"


def add_process(state: LocalState, like: LocalProcess, gid: int | None, replica: int) -> LocalProcess:
    """Add a process after the process `like`, with the same kinds of ports. Raises ValueError if none is free."""
    first, number = {
        "controller": (0, COORDINATOR_PORTS_FROM),
        "coordinator": (COORDINATOR_PORTS_FROM, COORDINATORS_MAX),
        "shardkv": (GROUP_PORTS_FROM, GROUP_PORTS),
    }[like.role]
    process = LocalProcess(like.role, gid, replica, _free_address(state, first, number))
    if like.metrics is not None:
        process.metrics = _free_address(state, METRICS_PORTS_FROM, METRICS_PORTS)
    if like.redis is not None:
        process.redis = _free_address(state, REDIS_PORTS_FROM, GROUP_PORTS)
    state.processes.insert(state.processes.index(like) + 1, process)
    return process


def add_groups(state: LocalState, groups: int) -> list[int]:
    """Add groups until there are so many, and return their gids. Raises ValueError if there aren't ports for them."""
    added = list(range(state.groups + 1, groups + 1))
    last = [process for process in state.processes if process.role == "shardkv"][-1]
    for gid in added:
        for replica in range(state.replicas):
            last = add_process(state, last, gid, replica)
    state.groups = groups
    return added


def _free_address(state: LocalState, first: int, number: int) -> str:
    """Return the first address of a range of ports, counted from the cluster's base, that no process has."""
    taken = {address for process in state.processes for address in (process.addr, process.metrics, process.redis)}
    for port in range(state.base_port + first, state.base_port + first + number):
        if (address := f"{HOST}:{port}") not in taken:
            return address
    raise ValueError(f"all {number} ports reserved for this kind of replica are in use")


def base_ports(data_dir: Path) -> Iterator[int]:
    """Yield the first port of each block that a new cluster may take.

    The order depends on the directory, so that two clusters rarely want the same block.
    """
    first = zlib.crc32(os.fsencode(data_dir)) % BASE_PORT_BLOCKS
    for step in range(BASE_PORT_BLOCKS):
        yield BASE_PORT_FIRST + (first + step) % BASE_PORT_BLOCKS * PORTS


def load(data_dir: Path) -> LocalState | None:
    """Read the state file in `data_dir`; None if there is no file.

    Raises OSError, or ValueError if the file is damaged or that of another release.
    """
    try:
        data = (data_dir / STATE_FILE).read_bytes()
    except (FileNotFoundError, NotADirectoryError):
        return None
    try:
        if not data.strip():
            raise ValueError("it is empty")
        raw: dict[str, Any] = json.loads(data)  # of bytes, it passes over a byte-order mark
        if raw.pop("format") != STATE_FORMAT:
            raise OtherRelease(f"{data_dir / STATE_FILE} is not a state file of `raftkv local` in this release")
        processes = [LocalProcess(**process) for process in raw.pop("processes")]
        return LocalState(**raw, processes=processes)
    except OtherRelease:
        raise
    except (KeyError, TypeError, AttributeError, ValueError) as error:
        raise ValueError(f"{data_dir / STATE_FILE} is not a state file of `raftkv local`: {error}") from None


def save(data_dir: Path, state: LocalState) -> None:
    """Replace the state file atomically. Its keys are a stored format, so they are spelled out."""
    processes = [
        {
            "role": process.role,
            "gid": process.gid,
            "id": process.id,
            "addr": process.addr,
            "pid": process.pid,
            "metrics": process.metrics,
            "redis": process.redis,
        }
        for process in state.processes
    ]
    content = {
        "format": STATE_FORMAT,
        "groups": state.groups,
        "replicas": state.replicas,
        "shards": state.shards,
        "base_port": state.base_port,
        "processes": processes,
        "coordinators": state.coordinators,
    }
    write_json(data_dir / STATE_FILE, content)


def write_json(path: Path, value: dict[str, Any]) -> None:
    """Replace a file by a JSON object, atomically: a power failure leaves the old file or the new one."""
    temporary = path.with_name(f"{path.name}.new")
    with temporary.open("w", encoding="utf-8") as file:
        file.write(json.dumps(value, indent=1) + "\n")
        file.flush()
        os.fsync(file.fileno())  # or a power failure leaves the new name and no content
    temporary.replace(path)


def is_running(data_dir: Path, process: LocalProcess) -> bool:
    """Return whether the pid of `process` is alive and belongs to that daemon, by its command line."""
    if process.pid is None:
        return False
    return str(data_dir / process.name) in command_line(process.pid)


def is_paused(data_dir: Path, process: LocalProcess) -> bool:
    """Return whether the daemon exists, but a signal has stopped it."""
    if not is_running(data_dir, process):
        return False
    try:
        return Path(f"/proc/{process.pid}/stat").read_bytes().rpartition(b")")[2].split()[0] == b"T"
    except OSError:  # no /proc, or the process has just ended
        if Path("/proc/self/stat").exists():
            return False
    found = subprocess.run(["ps", "-p", str(process.pid), "-o", "state="], capture_output=True, check=False)
    return found.stdout.strip().startswith(b"T")


def command_line(pid: int) -> list[str]:
    """Return the words of a process's command line; empty if it has ended, is a zombie, or belongs to another user."""
    proc = Path("/proc") / str(pid)
    try:
        return os.fsdecode((proc / "cmdline").read_bytes()).split("\0")  # a zombie's is empty
    except OSError:
        if (Path("/proc/self") / "cmdline").exists():
            return []
    # No /proc: macOS and the like.
    found = subprocess.run(["ps", "-ww", "-p", str(pid), "-o", "command="], capture_output=True, check=False)
    return os.fsdecode(found.stdout).split()
