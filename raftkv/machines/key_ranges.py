"""`KeyRange`, the keys that a scan reads, and `RangeSet`, which tests a key against several ranges at once.

A key's *name* below a prefix ends with the first delimiter after the prefix, or else is the whole key. The keys that
share a name are a range, its *subtree*.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, final

if TYPE_CHECKING:
    from raftkv.protocol.parts import Part


@final
class KeyRange:
    """The keys that begin with `prefix`, from `low` up to but excluding `high`. Immutable by convention.

    Permissions are checked against the prefix. `start` and `end` are the bounds that all three imply; None means no
    upper bound.
    """

    __slots__ = ("end", "high", "low", "prefix", "start")

    def __init__(self, prefix: bytes, low: bytes = b"", high: bytes | None = None) -> None:
        self.prefix = prefix
        self.low = low
        self.high = high
        self.start = max(prefix, low)
        stem = prefix.rstrip(b"\xff")
        end = stem[:-1] + bytes((stem[-1] + 1,)) if stem else None
        self.end: bytes | None = high if end is None or (high is not None and high < end) else end

    def holds(self, key: bytes) -> bool:
        return key >= self.start and (self.end is None or key < self.end)

    @property
    def is_empty(self) -> bool:
        return not self.holds(self.start)

    def covers(self, other: KeyRange) -> bool:
        return self.start <= other.start and (self.end is None or (other.end is not None and other.end <= self.end))

    def first_of(self, keys: list[bytes]) -> bytes | None:
        """Return the lowest of the sorted `keys` that is in the range."""
        at = bisect_left(keys, self.start)
        return keys[at] if at < len(keys) and self.holds(keys[at]) else None

    def to_wire(self) -> list[Any]:
        return [self.prefix, self.low, self.high]

    def __eq__(self, other: object) -> bool:
        return isinstance(other, KeyRange) and self.to_wire() == other.to_wire()

    def __repr__(self) -> str:
        return f"KeyRange({self.prefix!r}, {self.low!r}, {self.high!r})"

    def __reduce__(self) -> tuple[Any, ...]:
        return KeyRange, (self.prefix, self.low, self.high)


@final
class RangeSet:
    """The union of some ranges."""

    __slots__ = ("_bounds",)

    def __init__(self, ranges: Iterable[KeyRange]) -> None:
        bounds: list[bytes] = []
        self._bounds = bounds
        """The start and the end of each disjoint part, ascending. The last part may have no end."""
        for each in sorted([each for each in ranges if not each.is_empty], key=lambda each: each.start):
            if bounds and each.start <= bounds[-1]:
                covered = bounds.pop()
            else:
                bounds.append(covered := each.start)
            if each.end is None:
                break
            bounds.append(max(covered, each.end))

    def holds(self, key: bytes) -> bool:
        return bisect_right(self._bounds, key) % 2 == 1


def subtree_of(key: bytes, prefix: bytes, delimiters: tuple[bytes, ...]) -> KeyRange | None:
    """Return the subtree that has the key's name as its prefix; None if no delimiter follows `prefix`."""
    name = key
    is_delimited = False
    for delimiter in delimiters:
        at = name.find(delimiter, len(prefix))
        if at >= 0:
            name, is_delimited = name[: at + len(delimiter)], True
    return KeyRange(name) if is_delimited else None


def ranges_of(part: Part) -> tuple[KeyRange, ...]:
    """Return the ranges that a transaction has scanned in a shard."""
    scanned = part.ranges
    return tuple([KeyRange(each.prefix, each.low, each.high) for each in scanned]) if scanned else ()
