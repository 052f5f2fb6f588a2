"""Measures a cluster. CPU time is that of all its daemons, and includes what they use when idle."""

from __future__ import annotations

import asyncio
import statistics
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import msgpack

from bench.age.subjects import TIMEOUT_S, Subject, open_files
from bench.common import memory_of
from raftkv.backup import instant
from raftkv.backup.requests import BackupClient
from raftkv.cli.ctl.status.command import cluster_health

Figures = dict[str, float]
REPEATS = 9


def cpu_by_pid(subject: Subject) -> dict[int, float]:
    """Read the processes' CPU clocks, which are finer than the ticks in /proc."""
    used_s = {}
    for pid in subject.pids():
        with suppress(OSError):
            used_s[pid] = time.clock_gettime(~pid << 3 | 2)  # what clock_getcpuclockid(3) returns on Linux
    return used_s


@contextmanager
def timed(subject: Subject, name: str, figures: Figures) -> Iterator[None]:
    """Add the block's duration and CPU time to `figures`. Processes that end during the block aren't counted."""
    before, began_s = cpu_by_pid(subject), time.monotonic()
    yield
    figures[f"{name}, ms"] = 1000 * (time.monotonic() - began_s)
    figures[f"{name}, CPU ms"] = 1000 * sum(used - before.get(pid, 0) for pid, used in cpu_by_pid(subject).items())


def sizes(subject: Subject) -> Figures:
    """Return the largest value among the measured processes of each role."""
    figures: Figures = {}
    for each in subject.measured():
        files = {}
        for path in each.directory.rglob("*"):
            with suppress(FileNotFoundError):
                files[path] = path.stat().st_size
        for name, value in {
            "memory, MB": memory_of(each).anonymous_mb,
            "descriptors": len(open_files(each.pid)),
            "files": len(files),
            "files, kB": sum(files.values()) / 1000,
            "engine, kB": sum(size for path, size in files.items() if each.directory / "engine" in path.parents) / 1000,
        }.items():
            figures[f"{each.role} {name}"] = max(value, figures.get(f"{each.role} {name}", 0))
    return figures


async def _requests(subject: Subject) -> Figures:
    """A checkpoint is a backup without the download: every group takes and verifies one under a write barrier."""
    rounds: list[Figures] = [{} for _ in range(REPEATS)]
    async with BackupClient(subject.controllers, timeout_s=TIMEOUT_S) as client:
        for figures in rounds:
            with timed(subject, "status", figures):
                health = await cluster_health(client, subject.controllers, TIMEOUT_S)
            replies = [await client.status_of(replica.address) for replica in health.replicas]
            figures["status, bytes"] = len(msgpack.packb(replies))
            with timed(subject, "checkpoint", figures):
                async with instant.take(client):
                    pass
    return {name: statistics.median(figures[name] for figures in rounds) for name in rounds[0]}


def measure(subject: Subject) -> Figures:
    """This ends the ageing: it restarts daemons, and adds a group."""
    figures = sizes(subject) | asyncio.run(_requests(subject))
    with timed(subject, "join", figures):
        subject.join()
    subject.stop_some()
    with timed(subject, "restart", figures):
        subject.start_them()
    return figures
