"""A pytest plugin that records each test's CPU time. It only reports, and never changes a verdict.

`--cpu-times=FILE` prints the costliest tests and files, and writes all tests to FILE as tab-separated values.

A test is charged with what its pytest process and all descendants have used since the previous test ended. That
includes set-up, teardown, and any shared cluster that runs meanwhile. Docker's containers don't count.
"""

from __future__ import annotations

import ctypes
import os
import platform
import resource
import struct
import sys
import time
from collections import Counter
from collections.abc import Generator
from contextlib import suppress
from pathlib import Path

import pytest

TESTS_SHOWN = 40
FILES_SHOWN = 30

# See perf_event_open(2).
_SYSCALL_NUMBERS = {"x86_64": 298, "aarch64": 241}
_ATTRIBUTES = struct.Struct("IIQ24xQ16x")
"""The fields type, size, config and flags of `perf_event_attr`."""
_TYPE_SOFTWARE = 1
_TASK_CLOCK = 1
_INHERIT = 1 << 1
_EXCLUDE_KERNEL = 1 << 5
"""Required of unprivileged users. The task clock counts the time in the kernel regardless."""
_CLOSE_ON_EXEC = 1 << 3


def open_task_clock() -> int | None:
    """Return the descriptor of a counter that later threads and processes inherit, or None if the system offers none.

    The kernel adds up all of them, whether they are running, detached or killed. Unlike a subreaper, the counter
    changes no process's parent; unlike samples of /proc, it misses no short process.
    """
    number = _SYSCALL_NUMBERS.get(platform.machine())
    if sys.platform != "linux" or number is None or sys.maxsize < 2**32:
        return None
    attributes = _ATTRIBUTES.pack(_TYPE_SOFTWARE, _ATTRIBUTES.size, _TASK_CLOCK, _INHERIT | _EXCLUDE_KERNEL)
    this_thread, any_cpu, no_group = 0, -1, -1
    arguments = map(ctypes.c_long, (this_thread, any_cpu, no_group, _CLOSE_ON_EXEC))
    descriptor = ctypes.CDLL(None).syscall(ctypes.c_long(number), attributes, *arguments)
    return descriptor if descriptor >= 0 else None


class Clock:
    """The CPU time of this process and its descendants.

    Without a task clock, a descendant counts only once it has been waited for, so detached daemons never do.
    """

    def __init__(self) -> None:
        self._descriptor = open_task_clock()
        self.is_complete = self._descriptor is not None
        self._previous_s = self._read_s()

    def lap_s(self) -> float:
        """Return the time used since the previous call."""
        previous_s = self._previous_s
        with suppress(OSError):
            self._previous_s = self._read_s()
        return self._previous_s - previous_s

    def close(self) -> None:
        if self._descriptor is not None:
            os.close(self._descriptor)

    def _read_s(self) -> float:
        if self._descriptor is not None:
            return int.from_bytes(os.read(self._descriptor, 8), sys.byteorder) / 1e9
        usages = map(resource.getrusage, (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN))
        return sum(usage.ru_utime + usage.ru_stime for usage in usages)


class Meter:
    """Adds `cpu_s` to each test's last report, which xdist sends to the main process."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock

    def pytest_collection_finish(self) -> None:
        self._clock.lap_s()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        if report.when == "teardown":
            report.cpu_s = self._clock.lap_s()
        return report


class Table:
    """Collects the reports in the main process. Its own clock covers the whole run, including the workers."""

    def __init__(self, clock: Clock, path: Path) -> None:
        self._clock = clock
        self._path = path
        self._started_s = time.monotonic()
        self._cpu_s: Counter[str] = Counter()
        self._elapsed_s: Counter[str] = Counter()

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._cpu_s[report.nodeid] += getattr(report, "cpu_s", 0.0)
        self._elapsed_s[report.nodeid] += report.duration

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        write = terminalreporter.write_line
        for title, cpu_s, elapsed_s, count in [
            ("tests", self._cpu_s, self._elapsed_s, TESTS_SHOWN),
            ("files", by_file(self._cpu_s), by_file(self._elapsed_s), FILES_SHOWN),
        ]:
            terminalreporter.section(f"costliest {title}: CPU seconds, elapsed seconds")
            for name, used_s in cpu_s.most_common(count):
                write(f"{used_s:8.1f} {elapsed_s[name]:8.1f}  {name}")
        write(
            f"CPU time: {self._cpu_s.total():.0f} s in {len(self._cpu_s)} tests; "
            f"{self._clock.lap_s():.0f} s in the whole run, which took {time.monotonic() - self._started_s:.0f} s"
        )
        if not self._clock.is_complete:
            write("detached and orphaned processes aren't counted, because perf_event_open(2) is unavailable")
        rows = (f"{used_s:.3f}\t{self._elapsed_s[name]:.3f}\t{name}\n" for name, used_s in self._cpu_s.most_common())
        try:
            self._path.parent.mkdir(parents=True, exist_ok=True)
            self._path.write_text("cpu_s\telapsed_s\ttest\n" + "".join(rows), encoding="utf-8", errors="replace")
        except OSError as error:
            write(f"can't write the CPU times: {error}")
        else:
            write(f"the times of all tests are in {self._path}")


def by_file(times_s: Counter[str]) -> Counter[str]:
    sums_s: Counter[str] = Counter()
    for test, time_s in times_s.items():
        sums_s[test.partition("::")[0]] += time_s
    return sums_s


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--cpu-times", metavar="FILE", help="report the tests' CPU times, and write them to FILE")


def pytest_configure(config: pytest.Config) -> None:
    def new_clock() -> Clock:
        clock = Clock()
        config.add_cleanup(clock.close)
        return clock

    if not (path := config.getoption("cpu_times")):
        return
    if not config.getoption("numprocesses", None):  # xdist resets the option in its workers
        config.pluginmanager.register(Meter(new_clock()))
    if not hasattr(config, "workerinput"):
        config.pluginmanager.register(Table(new_clock(), config.invocation_params.dir / path))
