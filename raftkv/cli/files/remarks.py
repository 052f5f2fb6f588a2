"""Reports the records that an import skips or can't store in full, with their line numbers, in bounded memory."""

from __future__ import annotations

import time
from collections.abc import Callable

from raftkv.cli.files.records import NO_VALUE, Record

RANGES_PER_NOTE = 20


class Remarks:
    """Passes the remarks on records to `tell`, several lines in one note. `close` reports the last ones.

    `absent` counts the records whose value is null, and `expired` those whose expiry time has passed.
    """

    def __init__(self, tell: Callable[[str], None]) -> None:
        self.absent = self.expired = 0
        self._tell = tell
        self._ranges: dict[str, list[list[int]]] = {}  # first and last line, by remark

    def admit(self, record: Record) -> bool:
        """Note a record's remark, and return whether the record is to be stored."""
        if record.value is not None and record.expires_ms is not None and record.expires_ms <= time.time() * 1000:
            self.expired += not record.is_continuation
            self._add("skipped: the key has expired", record.line)
            return False
        if record.remark:
            self.absent += record.remark == NO_VALUE
            self._add(record.remark, record.line)
        return record.value is not None

    def close(self) -> None:
        """Report the remarks that have not been reported yet."""
        for remark in list(self._ranges):
            self._report(remark)

    def _add(self, remark: str, line: int) -> None:
        ranges = self._ranges.get(remark, [])
        if ranges and line <= ranges[-1][1] + 1:
            ranges[-1][1] = line
            return
        if len(ranges) == RANGES_PER_NOTE:
            self._report(remark)
        self._ranges.setdefault(remark, []).append([line, line])

    def _report(self, remark: str) -> None:
        ranges = self._ranges.pop(remark)
        numbers = ", ".join(str(first) if first == last else f"{first}-{last}" for first, last in ranges)
        self._tell(f"{'line' if numbers.isdecimal() else 'lines'} {numbers}: {remark}")
