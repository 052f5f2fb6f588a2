"""Detects reads that block the event loop on the disk, and decides when reads should be prefetched in threads.

A read from the page cache is cheaper than a handover to a thread, so an engine starts *warm*, and reads on the loop.
It is *cold* once such reads wait for the disk for more than BLOCKED_SHARE of the time. A thread can't tell when that
ends, because its time includes waits for the GIL. So the loop keeps using its share, which serves as the measurement.
"""

from __future__ import annotations

import resource
from collections.abc import Callable
from time import perf_counter
from typing import Final, final

from raftkv.protocol.runtime.long_work import PROGRESS_BYTES, note_work

WAIT_S_MIN: Final = 0.0001
WATCHED_READS: Final = 256
"""After a read that took WAIT_S_MIN, so many further ones are checked for a wait. Most slow reads were only preempted,
or had a large value, and telling those apart takes a system call."""
BLOCKED_SHARE: Final = 0.02
CREDIT_S: Final = 0.25
"""The share of this much time may be used at once."""
PAUSE_S_MAX: Final = 1.0
"""The longest time for which one wait keeps reads off the loop."""
WARM_AFTER_S: Final = 1.0
WARM_AFTER_READS: Final = 1_000
"""The engine is warm again after the loop has been reading for this long, and this often, within its share."""

_THIS_THREAD: Final[int] = getattr(resource, "RUSAGE_THREAD", resource.RUSAGE_SELF)


@final
class DiskWaits:
    """The waits of one replica's event loop. `on_wait(took_s)` is called for each."""

    def __init__(self, clock: Callable[[], float] = perf_counter) -> None:
        self.is_cold = False
        self.on_wait: Callable[[float], None] = lambda took_s: None
        self._clock = clock
        self._paused_until_s = float("-inf")
        self._warm_after_s = 0.0
        self._reads = 0
        self._watched = WATCHED_READS
        self._sleeps = -1
        """How often the thread had slept before the current read; -1 if that isn't watched."""

    def note_wait(self, took_s: float) -> None:
        now_s = self._clock()
        until_s = max(now_s - CREDIT_S, self._paused_until_s) + took_s / BLOCKED_SHARE
        self._paused_until_s = min(until_s, now_s + PAUSE_S_MAX)
        if until_s > now_s:
            self.is_cold, self._reads, self._warm_after_s = True, 0, self._paused_until_s + WARM_AFTER_S
        note_work(PROGRESS_BYTES)
        self.on_wait(took_s)

    def may_block(self) -> bool:
        """Whether the loop should do the next read itself."""
        if not self.is_cold:
            return True
        now_s = self._clock()
        if now_s < self._paused_until_s:
            return False
        self._reads += 1
        self.is_cold = now_s < self._warm_after_s or self._reads < WARM_AFTER_READS
        return True

    # ---- timing the calls of RocksDB

    def begin(self) -> float:
        """Call this before a read, and pass the result to `end`."""
        if self._watched or self.is_cold:
            self._watched, self._sleeps = max(0, self._watched - 1), _sleeps()
        else:
            self._sleeps = -1
        return perf_counter()

    def end(self, began_s: float) -> None:
        took_s = perf_counter() - began_s
        if took_s >= WAIT_S_MIN:
            before, self._sleeps = self._sleeps, _sleeps()
            if before < self._sleeps:  # it has slept, or wasn't watched
                self._watched = WATCHED_READS
                if before >= 0:
                    self.note_wait(took_s)

    def timed(self, step: Callable[[], None]) -> Callable[[], None]:
        """Return a cursor's `step`, with timing if its seek was watched."""
        if self._sleeps < 0:
            return step

        def timed_step() -> None:
            began_s = perf_counter()
            step()
            self.end(began_s)

        return timed_step


def _sleeps() -> int:
    return resource.getrusage(_THIS_THREAD).ru_nvcsw
