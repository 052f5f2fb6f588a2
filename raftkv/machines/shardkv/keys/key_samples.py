"""Counts requests by key while an operator samples them, in bounded memory. No command may depend on the counts."""

from __future__ import annotations

from typing import Final

WEIGHT_MAX: Final = 2_048
KEY_BYTES_PER_WEIGHT: Final = 256
"""A counter holds WEIGHT_MAX short keys, and fewer long ones: less than 1 MB."""


class TopKeys:
    """Counts the most frequent keys (Misra and Gries, "Finding repeated elements", 1982, with batched decrements).

    A count is never too high. With short keys it is too low by at most 0.1 % of `total`.
    """

    def __init__(self) -> None:
        self.counts: dict[bytes, int] = {}
        self.total = 0
        self._weight = 0

    def add(self, key: bytes) -> None:
        self.total += 1
        count = self.counts.get(key, 0)
        self.counts[key] = count + 1
        if not count:
            self._weight += _weight_of(key)
            if self._weight >= WEIGHT_MAX:
                median = sorted(self.counts.values())[len(self.counts) // 2]
                self.counts = {kept: each - median for kept, each in self.counts.items() if each > median}
                self._weight = sum([_weight_of(kept) for kept in self.counts])

    def top(self, keys_max: int) -> list[bytes]:
        return sorted(self.counts, key=self.counts.__getitem__, reverse=True)[:keys_max]


def _weight_of(key: bytes) -> int:
    return 1 + len(key) // KEY_BYTES_PER_WEIGHT


class KeySample:
    """One operator's sample. A conflict is a request that found its key locked, or changed since it was read."""

    def __init__(self) -> None:
        self.reads = TopKeys()
        self.writes = TopKeys()
        self.conflicts = TopKeys()


class KeySamples:
    """The samples in progress at one replica. Hot paths check `active` before they call a method.

    Every replica applies each command, so only the leader (`leads`) counts commands.
    """

    def __init__(self) -> None:
        self.active: list[KeySample] = []
        self.leads = False

    def read(self, key: bytes) -> None:
        for sample in self.active:
            sample.reads.add(key)

    def write(self, key: bytes) -> None:
        for sample in self.active:
            sample.writes.add(key)

    def conflict(self, key: bytes) -> None:
        for sample in self.active:
            sample.conflicts.add(key)

    def applied(self, written: list[bytes], conflicting: list[bytes]) -> None:
        """Count the keys of a command in the log."""
        if self.leads:
            for key in written:
                self.write(key)
            for key in conflicting:
                self.conflict(key)
