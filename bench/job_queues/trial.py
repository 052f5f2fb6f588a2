"""One library on one server.

1. Rates: the producer enqueues jobs alone, and then two workers run them. There are no faults.
2. Faults: each strikes while the producer and the workers are busy. A worker that exits is restarted, as by systemd.
3. Recovery: if acknowledged jobs have not run, the workers are replaced. Some libraries redeliver only then.
"""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from bench.job_queues.libraries import Library
from bench.job_queues.servers import Server

RECORD_BYTES = 32
BACKLOG = 300
STALL_S = 120.0
QUIET_S = 16.0
"""No job is expected after so long without one. A receipt is requeued after 10 s, and arq's claim ends after 15 s."""


@dataclass(frozen=True)
class Outcome:
    """The rates, and counts of the jobs that were enqueued after those had been measured."""

    enqueued_per_s: float
    run_per_s: float
    acknowledged: int
    refused: int
    """Enqueues that failed. Such a job may run nevertheless."""
    run: int
    recovered: int
    """The part of `run` that had to wait for the workers to be replaced."""
    duplicated: int
    held: Counter[str]
    """Where the library keeps acknowledged jobs that have not run."""
    lost: list[int]
    worker_exits: int


class Trial:
    def __init__(self, library: Library, packages: Path, server: Server, folder: Path) -> None:
        self._library = library
        self._packages = packages
        self._server = server
        self._folder = folder
        self._processes: dict[str, subprocess.Popen[str]] = {}
        self._workers: dict[int, subprocess.Popen[str]] = {}
        self._modes = ["JOBS_BACKLOG"] if server.has_backlog else []
        self._exits = 0
        for name in ("acknowledged", "refused", "runs"):
            (folder / name).touch()

    def run(self, rate_jobs: int, jobs: int) -> Outcome:
        try:
            self._producer = self._client("produce", stdin=subprocess.PIPE)
            enqueued_per_s, run_per_s = self._rates(rate_jobs)
            if self._server.has_backlog:
                self._faults_with_backlog()
            else:
                self._faults(rate_jobs, jobs)
            late = self._drain()
            if late:
                self._modes.append("JOBS_RECOVERY")
                for number in self._workers:
                    self._start_worker(number)
            missing = self._drain()
            places = self._held() if missing else {}
        finally:
            for process in self._processes.values():
                _kill(process)
        place_of = {number: place for place, numbers in places.items() for number in numbers}
        acknowledged = self._numbers("acknowledged")[rate_jobs:]
        runs = Counter(self._numbers("runs"))
        return Outcome(
            enqueued_per_s,
            run_per_s,
            len(acknowledged),
            self._count("refused"),
            sum(number in runs for number in acknowledged),
            len(late - missing),
            sum(times > 1 for times in runs.values()),
            Counter(place_of[number] for number in missing if number in place_of),
            sorted(missing - place_of.keys()),
            self._exits,
        )

    def _rates(self, jobs: int) -> tuple[float, float]:
        self._produce(jobs, jobs)
        self._wait_for("acknowledged", jobs)
        for number in (1, 2):
            self._start_worker(number)
        self._wait_for("runs", jobs)
        return self._rate("acknowledged"), self._rate("runs")

    def _faults(self, before: int, jobs: int) -> None:
        faults = self._server.faults
        share = jobs // len(faults)
        with ThreadPoolExecutor(1) as pool:
            for number, fault in enumerate(faults, 1):
                total = before + jobs * number // len(faults)
                self._produce(total, share // 3)
                self._wait_for("acknowledged", total - share * 2 // 3)
                self._wait_for("runs", self._count("runs") + 3)
                injected = pool.submit(fault)
                self._supervise(injected.done, STALL_S)
                injected.result()
                self._wait_for("acknowledged", total)

    def _faults_with_backlog(self) -> None:
        """Keep the producer BACKLOG jobs ahead of the workers, also during each fault, so that it is refused."""
        with ThreadPoolExecutor(1) as pool:
            for fault in self._server.faults:
                total = self._count("runs") + BACKLOG
                self._produce(total, BACKLOG)
                self._wait_for("acknowledged", total)
                injected = pool.submit(fault)
                while not self._supervise(injected.done, 0.2):
                    total = self._count("runs") + BACKLOG
                    self._produce(total, BACKLOG)
                injected.result()
        self._wait_for("acknowledged", total)

    def _drain(self) -> set[int]:
        """Wait until jobs stop running, and return the acknowledged ones that have not run."""
        acknowledged = set(self._numbers("acknowledged"))
        while missing := acknowledged - set(self._numbers("runs")):
            runs = self._count("runs")
            if not self._supervise(lambda runs=runs: self._count("runs") > runs, QUIET_S):
                break
            time.sleep(0.1)
        return missing

    def _held(self) -> dict[str, list[int]]:
        return json.loads(self._client("held", stdout=subprocess.PIPE).communicate(timeout=STALL_S)[0])

    # ---- processes

    def _start(self, name: str, arguments: str, port: int, **options: Any) -> subprocess.Popen[str]:
        if name in self._processes:
            _kill(self._processes[name])
        with (self._folder / f"{name}.log").open("a") as log:
            options = {"cwd": self._folder, "stdin": subprocess.DEVNULL, "stdout": log, "stderr": log, **options}
            self._processes[name] = self._library.start(self._packages, arguments, port, self._modes, **options)
        return self._processes[name]

    def _client(self, action: str, **options: Any) -> subprocess.Popen[str]:
        return self._start(action, f"client {self._library.name}_app {action}", self._server.ports[0], **options)

    def _start_worker(self, number: int) -> None:
        arguments = self._library.worker.replace("{number}", str(number))
        self._workers[number] = self._start(f"worker-{number}", arguments, self._server.ports[number])

    def _produce(self, total: int, backlog: int) -> None:
        print(total, backlog, file=self._producer.stdin, flush=True)

    def _wait_for(self, name: str, total: int) -> None:
        while (count := self._count(name)) < total:
            if not self._supervise(lambda count=count: self._count(name) > count, STALL_S):
                raise TimeoutError(f"{self._folder / name} has had {count} of {total} records for {STALL_S:g} s")

    def _supervise(self, is_done: Callable[[], bool], timeout_s: float) -> bool:
        """Wait for a condition, and return whether it holds. Restart workers that exit, once their server listens."""
        deadline_s = time.monotonic() + timeout_s
        while not is_done():
            if time.monotonic() > deadline_s:
                return False
            for number, worker in self._workers.items():
                if worker.poll() is not None and _listens(self._server.ports[number]):
                    self._exits += 1
                    self._start_worker(number)
            time.sleep(0.005)
        return True

    # ---- the files of `apps/ledger.py`

    def _count(self, name: str) -> int:
        return (self._folder / name).stat().st_size // RECORD_BYTES

    def _numbers(self, name: str) -> list[int]:
        return list(map(int, (self._folder / name).read_text().split()[::2]))

    def _rate(self, name: str) -> float:
        """Return the records per second, without the first quarter, during which processes still start."""
        times_s = list(map(float, (self._folder / name).read_text().split()[1::2]))
        times_s = times_s[len(times_s) // 4 :]
        return (len(times_s) - 1) / (times_s[-1] - times_s[0])


def _kill(process: subprocess.Popen[str]) -> None:
    """Kill a process and its children, which may have outlived it."""
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()


def _listens(port: int) -> bool:
    with suppress(OSError), socket.create_connection(("127.0.0.1", port), 1):
        return True
    return False
