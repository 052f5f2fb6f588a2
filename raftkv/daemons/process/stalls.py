"""Logs when a daemon's event loop has stalled, and where the time went.

Clients and peers only see timeouts. The kernel's accounting tells a busy daemon from an overloaded machine, and both
from a daemon that was blocked or paused.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

log = logging.getLogger("raftkv.daemons.stalls")

PROBE_S = 0.5
STALL_S_MIN = 1.0
"""A probe that is this late is reported. The stall may have begun up to PROBE_S before the probe was due."""

_SCHEDSTAT = Path("/proc/thread-self/schedstat")


class Times(NamedTuple):
    """The clocks of a thread, in seconds. `queued_s`, its wait for a CPU, is None if the system doesn't count it."""

    now_s: float
    running_s: float
    queued_s: float | None


def thread_times() -> Times:
    try:
        queued_s = int(_SCHEDSTAT.read_bytes().split()[1]) / 1e9
    except (OSError, IndexError, ValueError):
        queued_s = None
    return Times(time.monotonic(), time.thread_time(), queued_s)


def describe(before: Times, after: Times) -> str:
    """Say how the thread has spent the time between two samples."""
    running_s = after.running_s - before.running_s
    rest_s = after.now_s - before.now_s - running_s
    if before.queued_s is None or after.queued_s is None:
        return f"{running_s:.1f} s running, {max(0.0, rest_s):.1f} s blocked, paused or waiting for a CPU"
    queued_s = after.queued_s - before.queued_s
    blocked_s = max(0.0, rest_s - queued_s)
    return f"{running_s:.1f} s running, {queued_s:.1f} s waiting for a CPU, {blocked_s:.1f} s blocked or paused"


def watch(name: str, sample: Callable[[], Times] = thread_times) -> None:
    """Probe the running event loop for as long as it runs."""
    loop = asyncio.get_running_loop()

    def probe(before: Times) -> None:
        after = sample()
        took_s = after.now_s - before.now_s
        if took_s >= PROBE_S + STALL_S_MIN:
            log.warning("%s: the event loop stalled for up to %.1f s: %s", name, took_s, describe(before, after))
        loop.call_later(PROBE_S, probe, after)

    loop.call_later(PROBE_S, probe, sample())
