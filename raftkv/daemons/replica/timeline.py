"""Times a replica's log writes and quorum rounds, once per batch, so that a slow request can be explained.

A blocked event loop notices a finished write or an acknowledgement late. That time must not be blamed on the disk or
the network, so waits are measured on a clock that stops while the loop is blocked.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections import deque
from collections.abc import Callable
from typing import Final

PROBE_S: Final = 0.02
LATE_S: Final = 0.005
"""While anything is in flight, a timer fires every PROBE_S. If it is later than LATE_S, the loop is blocked."""
SYNC_S_MIN: Final = 0.01
"""Shorter log writes aren't reported."""
PENDING: Final = -1.0
READ_WAITS_MAX: Final = 4_096


class Batch:
    """An entry or a quorum round in flight.

    `began_ms` and `client_queued_ms` are for `QueueingDelay.observe`. `sent_s` is when it began, on the timeline's
    clock. `disk_s` is the wait for this replica's log write, and `quorum_s` that for a majority, both from `sent_s`.
    """

    def __init__(self, began_ms: int, client_queued_ms: int, sent_s: float, awake_s: float) -> None:
        self.began_ms = began_ms
        self.client_queued_ms = client_queued_ms
        self.sent_s = sent_s
        self.awake_s = awake_s
        self.disk_s = PENDING
        self.quorum_s = PENDING


class Timeline:
    """`is_waiting()` says whether a batch is in flight. `answering` is the batch whose callers are being answered.

    `on_sync(took_s)` is called after each log write that has taken at least SYNC_S_MIN. `real_clock` replaces the
    event loop's clock, and also advances while the loop is blocked.
    """

    def __init__(
        self,
        is_waiting: Callable[[], bool],
        on_sync: Callable[[float], None] | None = None,
        real_clock: Callable[[], float] | None = None,
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._clock: Callable[[], float] = self._loop.time if real_clock is None else real_clock
        self._is_waiting = is_waiting
        self._on_sync = on_sync
        self._needs_probe = real_clock is not None
        self._due_s = 0.0
        """When the probe is to fire; 0 if it isn't set."""
        self._blocked_s = 0.0
        self._syncs: deque[tuple[int, float]] = deque()
        self.answering: Batch | None = None
        self.parked_s = 0.0
        """How long the request that is being answered has waited for its rows to be prefetched."""
        self._read_waits: deque[tuple[float, float]] = deque(maxlen=READ_WAITS_MAX)
        """When each recent wait for a read ended, and the total of all waits before it."""
        self._read_waits_s = 0.0

    def now_s(self) -> float:
        return self._clock()

    def note_read_wait(self, took_s: float) -> None:
        """Note that all requests have just waited for the disk, because the loop or the next entry needed a read."""
        self._read_waits.append((self._clock(), self._read_waits_s))
        self._read_waits_s += took_s

    def read_s(self, began_s: float) -> float:
        """Return about how long the request that is being answered has waited for reads. It arrived at `began_s`."""
        at = bisect_left(self._read_waits, (began_s, 0.0))
        if at == len(self._read_waits):
            return self.parked_s
        _, before_s = self._read_waits[at]
        return self.parked_s + self._read_waits_s - before_s

    def begin(self, began_ms: int, client_queued_ms: int) -> Batch:
        now_s = self._clock()
        return Batch(began_ms, client_queued_ms, now_s, self._begin_wait(now_s))

    def waited_s(self, batch: Batch) -> float:
        return self._awake_s(self._clock()) - batch.awake_s

    def sync_began(self, seq: int) -> None:
        self._syncs.append((seq, self._begin_wait(self._clock())))

    def synced(self, seq: int) -> None:
        """Note that the log writes up to `seq` are durable."""
        while self._syncs:
            oldest, began_s = self._syncs[0]
            if oldest > seq:
                return
            self._syncs.popleft()
            took_s = self._awake_s(self._clock()) - began_s
            if took_s >= SYNC_S_MIN and self._on_sync is not None:
                self._on_sync(took_s)

    def _begin_wait(self, now_s: float) -> float:
        if self._needs_probe:
            self._needs_probe, self._due_s = False, now_s + PROBE_S
            self._loop.call_later(PROBE_S, self._probe)
        return self._awake_s(now_s)

    def _awake_s(self, now_s: float) -> float:
        return (min(now_s, self._due_s + LATE_S) if self._due_s else now_s) - self._blocked_s

    def _probe(self) -> None:
        now_s = self._clock()
        self._blocked_s += max(0.0, now_s - self._due_s - LATE_S)
        self._needs_probe, self._due_s = True, 0.0
        if self._syncs or self._is_waiting():
            self._begin_wait(now_s)
