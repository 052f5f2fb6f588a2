"""A set of engine key ranges in which rows may be lost."""

from __future__ import annotations

from bisect import bisect_left, bisect_right

from raftkv.storage.engine import Range

EVERYTHING: Range = (b"", b"\xff")


def only(key: bytes) -> Range:
    return key, key + b"\0"


class Holes:
    """Disjoint ranges [start, end). Adjacent ones are merged."""

    def __init__(self) -> None:
        self._bounds: list[bytes] = []
        """Starts and ends, alternating."""

    def __bool__(self) -> bool:
        return bool(self._bounds)

    def __contains__(self, key: bytes) -> bool:
        return bisect_right(self._bounds, key) % 2 == 1

    def add(self, start: bytes, end: bytes) -> None:
        self._set(start, end, True)

    def remove(self, start: bytes, end: bytes) -> None:
        self._set(start, end, False)

    def within(self, start: bytes, end: bytes) -> list[Range]:
        """Return the parts of [start, end) that are in the set."""
        low, high = bisect_right(self._bounds, start), bisect_left(self._bounds, end)
        bounds = [start] * (low % 2) + self._bounds[low:high] + [end] * (high % 2)
        return list(zip(bounds[::2], bounds[1::2], strict=True)) if start < end else []

    def _set(self, start: bytes, end: bytes, is_in: bool) -> None:
        if start < end:
            low, high = bisect_left(self._bounds, start), bisect_right(self._bounds, end)
            self._bounds[low:high] = [start] * (low % 2 != is_in) + [end] * (high % 2 != is_in)
