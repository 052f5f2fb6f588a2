"""A simulated engine's cache: a read that misses it blocks the process, unless it is a fetch in the background."""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable, Sequence
from typing import Protocol

from raftkv.sim.loop import SimLoop
from raftkv.storage.disk_waits import DiskWaits
from raftkv.storage.engine import Range

CAPACITIES = (2, 16, 128)
"""How many rows and ranges are cached. The smallest cache evicts rows between their fetch and their use."""
HUNG_POLL_S = 0.1
STRAGGLERS, STRAGGLER_S_MAX = 0.03, 1.0
"""This share of the fetches takes much longer, so that a shard can leave while a request is parked."""


class Reader(Protocol):
    """The process that has the engine."""

    loop: SimLoop | None
    read_s: float
    reads_hang_until: float


class ColdReads:
    """The cache of one engine. It has everything while the process's `read_s` is 0."""

    def __init__(self, process: Reader, rng: random.Random) -> None:
        assert process.loop is not None
        self._process = process
        self._loop = process.loop
        self._rng = rng
        self._cached: deque[Range] = deque(maxlen=rng.choice(CAPACITIES))

    def has(self, start: bytes, end: bytes) -> bool:
        return not self._process.read_s or any(low < end and start < high for low, high in self._cached)

    def read(self, start: bytes, end: bytes, waits: DiskWaits) -> None:
        if start < end and self._loop.is_running() and not self.has(start, end):
            took_s = max(self._latency_s(), self._hung_s())
            self._loop.block(took_s)
            self._cached.append((start, end))
            waits.note_wait(took_s)

    def fetch(self, ranges: Sequence[Range], done: Callable[[], None]) -> None:
        late_s = self._rng.uniform(0, STRAGGLER_S_MAX) if self._rng.random() < STRAGGLERS else 0.0
        self._loop.call_later(self._latency_s() + late_s, self._arrive, ranges, done)

    def _arrive(self, ranges: Sequence[Range], done: Callable[[], None]) -> None:
        if self._hung_s() > 0:
            self._loop.call_later(HUNG_POLL_S, self._arrive, ranges, done)
        else:
            self._cached.extend(ranges)
            done()

    def _latency_s(self) -> float:
        return self._process.read_s * self._rng.uniform(0.5, 1.5)

    def _hung_s(self) -> float:
        scheduler = self._loop.scheduler
        return self._process.reads_hang_until - scheduler.now - scheduler.blocked_s  # `now` stands still in a callback
