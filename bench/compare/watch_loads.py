"""The workloads `watch`, `idle` and `lock`: runs the client programs, and measures CPU time while they work.

`watch_client.py` and `etcd_watch_client.go` only record times. The same code schedules and evaluates both.
"""

from __future__ import annotations

import json
import os
import select
import subprocess
import tempfile
import time
from array import array
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import IO, NamedTuple

from bench.compare.loads import VALUE_BYTES
from bench.compare.measurements import Cell, CompareError, Load, precise_cpu_s
from bench.compare.sdk_loads import PACKAGES, TIMEOUT_S, WARM_UP_S
from bench.compare.watch_figures import Row, delays, handovers

PUTS_PER_S = 1000
PREFIXES = 100
WARM_UP_NS = round(WARM_UP_S * 1e9)
IDLE_FACTOR = 2
"""Idle watchers are measured so many times longer, because RaftKV's renew their polls in bursts, two seconds apart."""


class Plan(NamedTuple):
    """The argument of a client program. The watchers expect `events` in total, and wait `drain_s` for the last ones."""

    role: str
    addresses: Sequence[str]
    clients: int = 1
    watchers: int = 0
    prefixes: int = 0
    keys: int = 0
    puts: int = 0
    events: int = 0
    seconds: float = 0.0
    rate: int = PUTS_PER_S
    value_bytes: int = VALUE_BYTES
    lock_ttl_s: int = 60
    drain_s: float = TIMEOUT_S / 2


class Program:
    """A client program that has connected. Its work starts at `start_ns`. Methods raise CompareError."""

    def __init__(self, role: str, process: subprocess.Popen[bytes], log: IO[bytes]) -> None:
        assert process.stdout is not None
        self.pid = process.pid
        self._role, self._process, self._log = role, process, log
        if not select.select([process.stdout], [], [], TIMEOUT_S)[0] or not (line := process.stdout.readline()):
            raise self._failure("did not start")
        self.start_ns = int(line)

    def rows(self) -> list[Row]:
        """Wait for the end of its work, and return what it has recorded."""
        try:
            printed, _ = self._process.communicate(timeout=TIMEOUT_S)
        except subprocess.TimeoutExpired:
            raise self._failure("did not finish") from None
        if self._process.returncode:
            raise self._failure(f"exited with status {self._process.returncode}")
        fields = iter(array("q", printed))
        return list(zip(fields, fields, fields, strict=True))

    def _failure(self, what: str) -> CompareError:
        self._log.seek(0)
        complaint = self._log.read().decode(errors="replace").strip()[-300:]
        return CompareError(f"the {self._role} client {what}: {complaint or 'no message'}")


def cpu_percent(start_ns: int, seconds: float, *groups: Sequence[int]) -> list[float]:
    """Return the percentage of a core that each group of processes uses in the `seconds` from `start_ns`."""
    time.sleep(max(0, start_ns - time.time_ns()) / 1e9)
    began_s, before_s = time.monotonic(), [precise_cpu_s(pids) for pids in groups]
    time.sleep(seconds)
    took_s = time.monotonic() - began_s
    return [100 * (precise_cpu_s(pids) - used_s) / took_s for pids, used_s in zip(groups, before_s, strict=True)]


class WatchLoads(NamedTuple):
    """Loads the processes `servers` at `addresses` with the client program `command`. Methods raise CompareError."""

    command: Sequence[str]
    addresses: Sequence[str]
    servers: Sequence[int]
    keys: int

    def load(self, cell: Cell, seconds: float) -> Load:
        return {"watch": self._watch, "idle": self._idle, "lock": self._lock}[cell.operation](cell, seconds)

    def _watch(self, cell: Cell, seconds: float) -> Load:
        first = round(WARM_UP_S * PUTS_PER_S)
        watching, writing = self._plans(cell, first + max(1, round(seconds * PUTS_PER_S)))
        with self._running(watching) as watchers, self._running(writing) as writer:
            servers, clients, writers = cpu_percent(_warm(writer), seconds, self.servers, [watchers.pid], [writer.pid])
            puts, events = writer.rows(), watchers.rows()
        figures = delays(puts, events, watching.watchers, watching.prefixes, first, writer.start_ns, PUTS_PER_S)
        details = {**figures.details, "server_percent": servers, "client_percent": clients, "writer_percent": writers}
        return Load(replace(figures, details=details), servers / 100 * seconds, (clients + writers) / 100 * seconds)

    def _idle(self, cell: Cell, seconds: float) -> Load:
        """A put to each prefix afterwards proves that the watchers were alive."""
        watching, writing = self._plans(cell, PREFIXES)
        (base,) = cpu_percent(time.time_ns() + WARM_UP_NS, seconds, self.servers)  # they were just resumed
        seconds *= IDLE_FACTOR
        with self._running(watching) as watchers:
            servers, clients = cpu_percent(_warm(watchers), seconds, self.servers, [watchers.pid])
            with self._running(writing) as writer:
                puts, events = writer.rows(), watchers.rows()
        figures = delays(puts, events, watching.watchers, watching.prefixes, 0, writer.start_ns, PUTS_PER_S)
        details = {
            "base_percent": base, "server_percent": servers, "added_percent": servers - base, "client_percent": clients,
            "resets": figures.details["resets"],
        }  # fmt: skip
        return Load(replace(figures, details=details), servers / 100 * seconds, clients / 100 * seconds)

    def _lock(self, cell: Cell, seconds: float) -> Load:
        with self._running(Plan("lock", self.addresses, cell.connections, seconds=WARM_UP_S + seconds)) as contenders:
            servers, clients = cpu_percent(_warm(contenders), seconds, self.servers, [contenders.pid])
            figures = handovers(contenders.rows(), cell.connections, _warm(contenders), seconds)
        details = {**figures.details, "server_percent": servers, "client_percent": clients}
        return Load(replace(figures, details=details), servers / 100 * seconds, clients / 100 * seconds)

    def _plans(self, cell: Cell, puts: int) -> tuple[Plan, Plan]:
        """Return the plans of the watchers and of the writer."""
        assert cell.watchers is not None
        prefixes = min(PREFIXES, cell.watchers)
        events = sum(len(range(watcher % prefixes, puts, prefixes)) for watcher in range(cell.watchers))
        return (
            Plan("watch", self.addresses, cell.connections, cell.watchers, prefixes, events=events),
            Plan("put", self.addresses, prefixes=prefixes, keys=self.keys, puts=puts),
        )

    @contextmanager
    def _running(self, plan: Plan) -> Iterator[Program]:
        with (
            tempfile.TemporaryFile() as log,
            subprocess.Popen(
                [*self.command, json.dumps(plan._asdict())], env={**os.environ, "PYTHONPATH": str(PACKAGES)},
                stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log,
            ) as process,
        ):  # fmt: skip
            try:
                yield Program(plan.role, process, log)
            finally:
                process.kill()


def _warm(program: Program) -> int:
    """Return the time at which the program's warm-up ends."""
    return program.start_ns + WARM_UP_NS
