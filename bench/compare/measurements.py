"""Measurements: one sample per run, the CPU time of processes, and the disk's fsync latency."""

from __future__ import annotations

import os
import statistics
import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from io import FileIO
from pathlib import Path
from typing import NamedTuple

from bench.timeline import Latency

CLOCK_TICKS_PER_S = os.sysconf("SC_CLK_TCK")
SYNCS = 50
IDLE_PROCESSORS = 0.1
"""Idle servers use less."""


class CompareError(Exception):
    """The comparison can't go on; the text is for the user."""


Clients = int | str
"""Identifies a cell among those of its operation: 64 connections, "64/10" for 64 clients with 10 % conflicts,
"1000/1" for 1,000 watchers that share one client, or "64, secure" for 64 clients in that `Setup`."""


class Setup(NamedTuple):
    """The conditions of native puts and gets. Each setup has its own clusters.

    `secure` means TLS and password authentication. With `shared`, all clients use one client object and its connection.
    """

    keys: int = 10_000
    value_bytes: int = 100
    secure: bool = False
    shared: bool = False

    def differences(self) -> list[str]:
        """Describe how this differs from the default setup."""
        found = {
            f"{self.keys:,} keys": self.keys != Setup().keys,
            f"{self.value_bytes:,}-byte values": self.value_bytes != Setup().value_bytes,
            "secure": self.secure,
            "shared": self.shared,
        }
        return [text for text, differs in found.items() if differs]


VARIANTS = (Setup(secure=True), Setup(value_bytes=16_000), Setup(keys=2_000_000, value_bytes=1_000))
"""The setups that have targets, besides the default one."""


class Cell(NamedTuple):
    """One load, the same for each system. `conflict` is the percentage of transactions on common keys."""

    operation: str
    connections: int
    conflict: int | None = None
    watchers: int | None = None
    setup: Setup | None = None

    @property
    def clients(self) -> Clients:
        if self.setup is not None and (differences := self.setup.differences()):
            return ", ".join([str(self.connections), *differences])
        if self.watchers is not None:
            return f"{self.watchers}/{self.connections}"
        return self.connections if self.conflict is None else f"{self.connections}/{self.conflict}"


@dataclass(frozen=True)
class Figures:
    """What a loading program tells of one load: requests done per second, latencies."""

    requests: int
    rate: float
    mean_ms: float
    p50_ms: float
    p99_ms: float
    max_ms: float
    failed_attempts: int = 0
    details: dict[str, float] = field(default_factory=dict)
    """Further figures of the workloads with watches and locks."""

    @classmethod
    def of(cls, latency: Latency, rate: float, failed_attempts: int = 0) -> Figures:
        return cls(rate=rate, failed_attempts=failed_attempts, **latency._asdict())


class Load(NamedTuple):
    """What a load came to, and the processor time of the servers and of the loading programs."""

    figures: Figures
    cpu_s: float
    load_cpu_s: float


@dataclass(frozen=True)
class Sample:
    """One load of one system. CPU is that of all its server processes, or of the loading programs."""

    system: str
    operation: str
    connections: int
    round: int
    requests: int
    rate: float
    mean_ms: float
    p50_ms: float
    p99_ms: float
    max_ms: float
    cpu_s_per_1000: float
    load_cpu_s_per_1000: float
    conflict: int | None = None
    failed_attempts: int = 0
    watchers: int | None = None
    details: dict[str, float] = field(default_factory=dict)
    setup: Setup | None = None

    @property
    def clients(self) -> Clients:
        return Cell(self.operation, self.connections, self.conflict, self.watchers, self.setup).clients

    def figure(self, name: str) -> float:
        """Return a detail or a field."""
        return self.details[name] if name in self.details else float(getattr(self, name))


def cpu_s(pids: Iterable[int]) -> float:
    """User and system time that the processes have used, with their children that have ended. Raise CompareError."""
    total = 0
    for pid in pids:
        try:
            fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        except FileNotFoundError:
            raise CompareError(f"server process {pid} has exited") from None
        total += sum(map(int, fields[11:15]))
    return total / CLOCK_TICKS_PER_S


def precise_cpu_s(pids: Iterable[int]) -> float:
    """Like `cpu_s` without children, but not rounded to clock ticks, which idle servers need. Raise CompareError."""
    try:
        return sum(time.clock_gettime(~pid << 3 | 2) for pid in pids)  # Linux's clock_getcpuclockid
    except OSError:
        raise CompareError("a server or client process has exited") from None


def wait_idle(pids: Sequence[int], timeout_s: float) -> float:
    """Wait until the processes are idle, so also their compactions have ended. Return how long that took."""
    began_s = time.monotonic()
    while time.monotonic() - began_s < timeout_s:
        before_s, since_s = cpu_s(pids), time.monotonic()
        time.sleep(1.0)
        if cpu_s(pids) - before_s < IDLE_PROCESSORS * (time.monotonic() - since_s):
            break
    return time.monotonic() - began_s


def children_cpu_s() -> float:
    """User and system time of the children of this process that have ended: while servers run, the loads."""
    times = os.times()
    return times.children_user + times.children_system


class SyncTimes(NamedTuple):
    """How long it takes to write 4 kB and have them on the disk: at the end of a file, as Redis does, and over what
    was there, as those who allocate their logs in advance do."""

    append_ms: float
    overwrite_ms: float


def sync_times(folder: Path) -> SyncTimes:
    """Medians of some."""
    with (folder / "sync").open("wb", buffering=0) as file:
        append_ms = _median_sync_ms(file)
        file.seek(0)
        return SyncTimes(append_ms, _median_sync_ms(file))


def _median_sync_ms(file: FileIO) -> float:
    took_s = []
    for _ in range(SYNCS):
        start_s = time.perf_counter()
        file.write(bytes(4096))
        os.fdatasync(file.fileno())
        took_s.append(time.perf_counter() - start_s)
    return round(statistics.median(took_s) * 1000, 3)
