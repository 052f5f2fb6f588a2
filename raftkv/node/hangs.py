"""Tells a daemon that hangs from one that is slow.

Silence alone proves nothing: a start may replay a long log, and an overloaded machine may not run the daemon for a long
time. Killing such a daemon only adds work. So a daemon hangs only if it is silent while it sleeps or is suspended, or
while it uses far more CPU time than any request takes. One that waits for a CPU or for the disk is never killed.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final, NamedTuple

IDLE_S: Final = 30.0
STARTING_IDLE_S: Final = 120.0
"""A daemon that starts may wait for a name server."""
SPINNING_S: Final = 120.0
STEP_S_MAX: Final = 2.0
"""One look counts for at most this long, because the node may have been suspended together with its daemons."""


class Activity(NamedTuple):
    """`cpu_s` is the CPU time of the main thread. It `is_busy` if a thread runs, or waits for a CPU or for the disk."""

    cpu_s: float
    is_busy: bool


def activity_of(pid: int) -> Activity | None:
    """Return None if the system has no /proc, or a thread has just ended."""
    try:
        stats = {
            int(task.name): (task / "stat").read_bytes().rpartition(b")")[2].split()
            for task in Path(f"/proc/{pid}/task").iterdir()
        }
        user_ticks, system_ticks = stats[pid][11:13]
        is_busy = any(fields[0] in (b"R", b"D") for fields in stats.values())
    except (OSError, LookupError, ValueError):
        return None
    return Activity((int(user_ticks) + int(system_ticks)) / os.sysconf("SC_CLK_TCK"), is_busy)


class Silence:
    """One period in which a daemon sends no status."""

    def __init__(self, now_s: float, *, is_starting: bool) -> None:
        self._is_starting = is_starting
        self._looked_s = now_s
        self._idle_s = 0.0
        self._first_cpu_s: float | None = None
        self._cpu_s = 0.0

    def verdict(self, activity: Activity | None, now_s: float) -> str | None:
        """Return how the daemon hangs; None if it may just be slow. Call this about once a second."""
        step_s, self._looked_s = min(now_s - self._looked_s, STEP_S_MAX), now_s
        if activity is None:
            return None
        has_run, self._cpu_s = activity.cpu_s != self._cpu_s, activity.cpu_s
        self._idle_s = 0.0 if activity.is_busy or has_run else self._idle_s + step_s
        if self._first_cpu_s is None:
            self._first_cpu_s = activity.cpu_s
        limit_s = STARTING_IDLE_S if self._is_starting else IDLE_S
        if self._idle_s >= limit_s:
            return f"it hung: it neither responded nor ran for {limit_s:g} s"
        if not self._is_starting and activity.cpu_s - self._first_cpu_s >= SPINNING_S:
            return f"it hung: it used {SPINNING_S:g} s of CPU time without responding"
        return None
