"""Tells which of the values that threads have read are still current, so that they may enter an engine's row cache."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import final


@final
class Fetches:
    """The keys that are being fetched. The engine must report each write before its threads can see it."""

    def __init__(self) -> None:
        self._latest: dict[bytes, int] = {}
        """The number of each key's latest fetch, unless the key has been written since that began."""
        self._count = 0

    def begin(self, keys: list[bytes]) -> int:
        self._count += 1
        for key in keys:
            self._latest[key] = self._count
        return self._count

    def note_write(self, keys: Collection[bytes], range_deletes: Sequence[tuple[bytes, bytes]]) -> None:
        if range_deletes:
            self._latest.clear()
        elif self._latest:
            for key in self._latest.keys() & keys:
                del self._latest[key]

    def end(self, number: int, key: bytes) -> bool:
        """Return whether the value that this fetch has read is current."""
        if self._latest.get(key) != number:
            return False
        del self._latest[key]
        return True
