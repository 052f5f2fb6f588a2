"""The discrete-event scheduler: virtual time, one event queue for the whole simulation, and a hash of the trace.

Events run in (time, sequence number) order, so a run depends only on its seed. Time advances only from one event to the
next. The scheduler must never read a real clock or run an event early.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Callable
from heapq import heappop, heappush
from typing import Any

_STAMP = struct.Struct("<d")


class VirtualTimeStandsStill(AssertionError):
    """Too many events at one instant: something runs in circles without waiting for anything."""


EVENTS_PER_INSTANT_MAX = 100_000


class Scheduler:
    """Keeps virtual time, and calls each event at its time.

    `now` is the true time of the simulated world in seconds. Processes see it through their own clocks.
    """

    def __init__(self) -> None:
        self.now = 0.0
        self.blocked_s = 0.0
        """For how long the running process has been blocked by long work since `now`. Its sends leave that late."""
        self.events = 0
        self._heap: list[tuple[float, int, Callable[..., None], tuple[Any, ...]]] = []
        self._sequence = 0
        self._trace = hashlib.blake2b(digest_size=16)
        self._stopped = False

    def at(self, time: float, callback: Callable[..., None], *args: Any) -> None:
        """Call `callback(*args)` at `time`, or now if that has passed.

        The call can't be cancelled: the callback itself has to check whether it still matters.
        """
        self._sequence = sequence = self._sequence + 1
        heappush(self._heap, (time if time > self.now else self.now, sequence, callback, args))

    def after(self, delay_s: float, callback: Callable[..., None], *args: Any) -> None:
        self.at(self.now + delay_s, callback, *args)

    def run_until(self, deadline: float) -> None:
        """Run all events up to `deadline`, and then set `now` to that. Return earlier if an event calls `stop`."""
        heap = self._heap
        self._stopped = False
        at_this_instant = 0
        while heap and heap[0][0] <= deadline and not self._stopped:
            time, _, callback, args = heappop(heap)
            if time > self.now:
                self.now = time
                at_this_instant = 0
            else:
                at_this_instant += 1
                if at_this_instant > EVENTS_PER_INSTANT_MAX:
                    raise VirtualTimeStandsStill(f"at {time:.6f} s, in {callback!r}")
            self.events += 1
            callback(*args)
        if not self._stopped and deadline > self.now:
            self.now = deadline

    def stop(self) -> None:
        """Let `run_until` return after the present event."""
        self._stopped = True

    def clear(self) -> None:
        """Forget all events that were still to come."""
        self._heap.clear()

    # ---- what happened

    def note(self, what: bytes) -> None:
        """Add something that happened, and when, to the trace, whose hash shows whether two runs are equal."""
        self._trace.update(_STAMP.pack(self.now) + what)

    @property
    def trace_hash(self) -> str:
        """A digest of every fact noted so far: equal for equal runs, whatever ran before them."""
        return self._trace.hexdigest()
