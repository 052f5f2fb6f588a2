"""Measures how long clients' requests queue at a replica, so that background work can yield to them.

A request's latency is the unavoidable part (network round trip, fsync) plus queueing delay. As in LEDBAT (RFC 6817),
the shortest recent latency estimates the former. A distant quorum therefore doesn't look like load.
"""

from __future__ import annotations

from typing import Final

BASE_PERIOD_MS: Final = 15_000
"""The base latency is the minimum over one to two such periods, so that it follows a change of the quorum."""
TARGET_MS: Final = 4.0
"""The tolerated queueing delay, or half of the base latency if that is more."""
WEIGHT: Final = 0.125
"""The weight of the latest sample in the moving average."""
ACTIVE_MS: Final = 250
"""Clients count as idle if none was answered for this long, plus twice the base latency."""

_UNKNOWN_MS: Final = 1 << 30


class QueueingDelay:
    """The delay in one queue: that of writes, or that of reads. It takes one sample per entry or quorum round."""

    def __init__(self) -> None:
        self._base_ms = _UNKNOWN_MS
        self._earlier_base_ms = _UNKNOWN_MS
        self._period_end_ms = 0
        self._average_ms = 0.0
        self._active_until_ms = 0

    @property
    def base_ms(self) -> int:
        """The latency of a request that doesn't queue; huge before the first sample."""
        return min(self._base_ms, self._earlier_base_ms)

    def observe(self, now_ms: int, began_ms: int, client_queued_ms: int) -> None:
        """Record a batch that was sent to the quorum at `began_ms`, and is answered now.

        `client_queued_ms` is when its first client request was queued, or 0 if it had only background work.
        """
        if now_ms >= self._period_end_ms:
            is_recent = now_ms < self._period_end_ms + BASE_PERIOD_MS
            self._earlier_base_ms, self._base_ms = self._base_ms if is_recent else _UNKNOWN_MS, _UNKNOWN_MS
            self._period_end_ms = now_ms + BASE_PERIOD_MS
        self._base_ms = min(self._base_ms, now_ms - began_ms)
        if client_queued_ms:
            base_ms = self.base_ms
            weight = WEIGHT if now_ms < self._active_until_ms else 1.0
            self._average_ms += weight * (now_ms - client_queued_ms - base_ms - self._average_ms)
            self._active_until_ms = now_ms + ACTIVE_MS + 2 * base_ms

    def has_clients(self, now_ms: int) -> bool:
        return now_ms < self._active_until_ms

    def pressure(self, now_ms: int) -> float:
        """Return the clients' queueing delay as a multiple of the tolerated one; 0 if they are idle."""
        if not self.has_clients(now_ms):
            return 0.0
        return max(0.0, self._average_ms) / self._tolerated_ms

    def pressure_of(self, latency_ms: float) -> float:
        """Return the `pressure` of clients whose requests take this long."""
        return max(0.0, latency_ms - self.base_ms) / self._tolerated_ms

    @property
    def _tolerated_ms(self) -> float:
        return max(TARGET_MS, self.base_ms / 2)
