"""A low-overhead histogram: an observation costs one search in a short list and two additions.

It reads no clock and needs no metrics library, so simulated daemons can use it too.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence

REQUEST_BOUNDS_S = (
    0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0,
)  # fmt: skip
SYNC_BOUNDS_S = (0.0001, 0.0002, 0.0005, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0)
LAG_BOUNDS_S = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5)
LONG_BOUNDS_S = (0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 300.0, 1800.0)


class Histogram:
    """Counts values in buckets, and keeps their sum in `total`.

    `bounds` are the upper ends of the buckets, in ascending order; a value equal to an end is in the bucket below it.
    One more bucket holds the values above the last end.

    Hot paths write `h.counts[bisect_left(h.bounds, x)] += 1; h.total += x` instead of calling `observe`.
    """

    __slots__ = ("bounds", "counts", "total")

    def __init__(self, bounds: Sequence[float]) -> None:
        self.bounds = tuple(bounds)
        self.counts = [0] * (len(self.bounds) + 1)
        self.total = 0.0

    def observe(self, value: float) -> None:
        self.counts[bisect_left(self.bounds, value)] += 1
        self.total += value

    @property
    def count(self) -> int:
        return sum(self.counts)

    def cumulative(self) -> list[tuple[str, int]]:
        """Return (upper end, how many values aren't above it) for each bucket. For Prometheus, the last end is
        "+Inf"."""
        found = []
        below = 0
        for bound, count in zip((*map(repr, self.bounds), "+Inf"), list(self.counts), strict=True):
            below += count
            found.append((bound, below))
        return found
