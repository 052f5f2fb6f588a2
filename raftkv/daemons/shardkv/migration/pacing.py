"""Paces the pages of incoming migrations: a congestion window through the log, the size of fetches, and the rate limit.

Nothing here affects safety, and nothing stops a copy completely: the smallest window still admits one page at a time.
"""

from __future__ import annotations

import asyncio
import statistics
from collections import deque
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

from raftkv.machines.shardkv.migration.exports import PAGE_BYTES_MAX
from raftkv.protocol.replies.migration import BATCH_BYTES_MAX

WINDOW_BYTES_MAX = 2 * 1024 * 1024
"""As much as Raft keeps in flight to a follower."""
WINDOW_BYTES_MIN = PAGE_BYTES_MAX // 16
"""A window smaller than a page admits one page at a time, and rests after each."""
REST_S = 0.002
"""The rest after a page if the window is half a page. It is 15 times as long for the smallest window."""
RELAXED = 0.5
"""Below this pressure the window doubles in each round trip; above, it grows by GROWTH."""
GROWTH = 1.125
ROUND_S_MIN = 0.01
"""The window changes at most once per round trip through the log, and at most this often."""
PROBE_S = 5.0
"""How often one page goes through the log alone. Otherwise the window's own queue would pass for network latency."""
MEASURE_S = 5.0
MEASURED_S = 45.0
ADDED_DELAY = 1.5
"""Clients may queue without any copy. If the window is at its smallest for MEASURE_S, their delay in that time counts
as normal for the next MEASURED_S, and the copy may multiply it by ADDED_DELAY. A compaction rarely lasts that long."""
FETCH_SLACK_S = 0.1
"""How long a fetch may queue, or two round trips if that is more. A frozen shard's requests queue behind it."""
FETCHES_MAX = 8
PAUSE_S_MIN = 0.02
"""Copies pause for the rate limit only if the pause would be longer than this."""


class Window:
    """Limits the bytes of pages that are proposed and not yet applied. Copies take turns in FIFO order.

    `pressure(took_s)` judges a page that took so long: above 1, the window is halved. Without it the size is fixed.
    """

    def __init__(self, pressure: Callable[[float], float] | None, size_bytes: int) -> None:
        self.size_bytes = float(size_bytes)
        self._pressure = pressure
        self._loop = asyncio.get_running_loop()
        self._turn = asyncio.Lock()
        self._has_room = asyncio.Event()
        self._in_flight_bytes = 0
        self._was_full = False
        self._is_alone = False
        self._changed_s = self._rest_until_s = float("-inf")
        self._probe_s = self._loop.time() + PROBE_S

    async def enter(self, size_bytes: int) -> None:
        """Wait until the window has room for a page. The caller must then call `leave`, whatever happens to it."""
        async with self._turn:
            is_probe = self._pressure is not None and self._loop.time() >= self._probe_s
            while self._in_flight_bytes and (
                is_probe or self._is_alone or self._in_flight_bytes + size_bytes > self.size_bytes
            ):
                self._has_room.clear()
                await self._has_room.wait()
            if (rest_s := self._rest_until_s - self._loop.time()) > 0:
                await asyncio.sleep(rest_s)
            if not self._in_flight_bytes:
                self._probe_s = self._loop.time() + PROBE_S
            self._is_alone = is_probe
            self._in_flight_bytes += size_bytes
            self._was_full |= 2 * self._in_flight_bytes > self.size_bytes

    def leave(self, size_bytes: int, entered_s: float) -> None:
        now = self._loop.time()
        self._in_flight_bytes -= size_bytes
        self._has_room.set()
        if self._pressure is not None and entered_s >= self._changed_s and now >= self._changed_s + ROUND_S_MIN:
            self._resize(self._pressure(now - entered_s))
            self._changed_s, self._was_full = now, False
        if self.size_bytes < PAGE_BYTES_MAX:
            self._rest_until_s = now + REST_S * (PAGE_BYTES_MAX / self.size_bytes - 1)

    def _resize(self, pressure: float) -> None:
        if pressure > 1:
            self.size_bytes = max(WINDOW_BYTES_MIN, self.size_bytes / 2)
        elif self._was_full:
            self.size_bytes = min(WINDOW_BYTES_MAX, self.size_bytes * (2 if pressure < RELAXED else GROWTH))


class NormalLoad:
    """Discounts the clients' pressure on each other, which the copy can't relieve by slowing down."""

    def __init__(self) -> None:
        self._tolerated = 1.0
        self._expires_s = 0.0
        self._samples: list[float] = []
        self._since_s = self._sampled_s = 0.0

    def discount(self, pressure: float, now: float, *, is_window_smallest: bool) -> float:
        if now >= self._expires_s:
            self._tolerated = 1.0
        is_after_gap, self._sampled_s = now > self._sampled_s + MEASURE_S / 2, now
        if not is_window_smallest or is_after_gap or not self._samples:
            self._samples, self._since_s = [], now
        if is_window_smallest:
            self._samples.append(pressure)
        if now >= self._since_s + MEASURE_S:
            self._tolerated = max(1.0, ADDED_DELAY * statistics.median(self._samples))
            self._samples, self._expires_s = [], now + MEASURED_S
        return pressure / self._tolerated


class Fetches:
    """The size and concurrency of the fetches from one source: enough to keep the log busy, but not to queue."""

    def __init__(self) -> None:
        self.size_bytes = 2 * PAGE_BYTES_MAX
        self.quickest_s = float("inf")
        """The shortest time that any request has taken: about two round trips, one of them within the source group."""
        self._limit = 1
        self._in_flight = 0
        self._waiting: deque[asyncio.Future[None]] = deque()

    @asynccontextmanager
    async def slot(self, *, is_urgent: bool) -> AsyncIterator[None]:
        """Wait until another fetch may be in flight: in FIFO order, or first if it is urgent."""
        turn: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.insert(0 if is_urgent else len(self._waiting), turn)
        self._admit()
        try:
            await turn
            yield
        finally:
            if not turn.cancelled():
                self._in_flight -= 1
                self._admit()

    def _admit(self) -> None:
        while self._waiting and self._in_flight < self._limit:
            turn = self._waiting.popleft()
            if not turn.cancelled():
                self._in_flight += 1
                turn.set_result(None)

    def _is_slow(self, took_s: float) -> bool:
        return took_s > self.quickest_s + max(FETCH_SLACK_S, self.quickest_s)

    def succeeded(self, asked_bytes: int, took_s: float) -> None:
        if not self._is_slow(took_s):
            self._limit = min(FETCHES_MAX, 2 * self._limit)
        elif asked_bytes > PAGE_BYTES_MAX:
            self.size_bytes = max(PAGE_BYTES_MAX, asked_bytes // 2)
        else:  # a page has at least one row, which may take seconds
            self._limit = max(1, self._limit // 2)

    def failed(self) -> None:
        self.size_bytes, self._limit = PAGE_BYTES_MAX, 1

    def used(self, asked_bytes: int, took_s: float, unused_s: float) -> None:
        """Adapt to a fetch whose pages waited `unused_s` for the earlier ones; 0 if the log waited for them."""
        if unused_s > took_s + ROUND_S_MIN:
            self.size_bytes = max(PAGE_BYTES_MAX, asked_bytes // 2)
        elif not unused_s and not self._is_slow(took_s):
            self.size_bytes = min(BATCH_BYTES_MAX, 2 * asked_bytes)


class RateLimit:
    """Keeps all copies to a group below `bytes_per_s`, and counts their bytes."""

    def __init__(self, bytes_per_s: int) -> None:
        self.bytes_per_s = bytes_per_s
        self.copied_bytes = 0
        self._paid_until_s = 0.0

    def pause_s(self, size_bytes: int, now: float) -> float:
        """Count a page, and return how long its copy has to pause."""
        self.copied_bytes += size_bytes
        self._paid_until_s = max(now, self._paid_until_s) + size_bytes / self.bytes_per_s
        pause_s = self._paid_until_s - now
        return pause_s if pause_s > PAUSE_S_MIN else 0.0
