"""Reports the records that an import skips, overwrites or can't store in full, by line number, in bounded memory."""

from __future__ import annotations

import time
from collections.abc import Callable
from enum import Enum, auto

from raftkv.cli.files.records import AN_ELEMENT, NO_VALUE, Record, Unsupported
from raftkv.protocol.limits import KEY_BYTES_MAX, VALUE_BYTES_MAX

RANGES_PER_NOTE = 20
REMEMBERED_KEYS = 100_000
"""A repeated key is noticed if at most so many other keys lie in between."""


class OnRefusal(Enum):
    """What to do about a key that the cluster can't store."""

    STOP = auto()
    LIST = auto()
    SKIP = auto()


class Refused(Unsupported):
    """The cluster can't store a record. If `is_malformed`, the record's format doesn't allow it either."""

    def __init__(self, record: Record, why: str, is_malformed: bool) -> None:
        super().__init__(f"{record.place}: {why}")
        self.is_malformed = is_malformed


class Remarks:
    """Passes the remarks on records to `tell`, several lines in one note. `close` reports the last ones.

    `absent` counts the records whose value is null, and `expired` those whose expiry time has passed. With
    `skips_blank_keys`, a record whose key is empty or white space is not stored, and counts in `blank`.
    Without `checks_keys`, neither blank nor duplicate keys are reported.
    Unless `on_refusal` stops the import, `refused` counts the keys that the cluster can't store, and `incomplete` those
    that it can store only in part.
    """

    def __init__(
        self,
        tell: Callable[[str], None],
        *,
        skips_blank_keys: bool = False,
        checks_keys: bool = True,
        on_refusal: OnRefusal = OnRefusal.STOP,
    ) -> None:
        self.absent = self.expired = self.blank = self.refused = self.incomplete = 0
        self._checks_keys = checks_keys
        self._on_refusal = on_refusal
        self.first_refused: Refused | None = None
        self._reported_key: bytes | None = None
        self._is_skipping = False
        self._skips_blank_keys = skips_blank_keys
        self._recent_hashes: set[int] = set()
        self._older_hashes: set[int] = set()
        self.tell = tell
        self._ranges: dict[str, list[list[int]]] = {}  # first and last line, by remark

    def is_plain(self, record: Record) -> bool:
        """Admit a string that needs no remark and is within the limits, as nearly all are. Leave others to `admit`."""
        key, value, _, _, _, _, expires_ms, remark, part, refusal, _ = record
        if value is None or remark or refusal or part is not None or expires_ms is not None:
            return False
        if len(key) > KEY_BYTES_MAX or len(value) > VALUE_BYTES_MAX or not b"!" <= key < b"\x7f":
            return False
        if self._checks_keys:
            hashed, recent = hash(key), self._recent_hashes
            if hashed in recent or hashed in self._older_hashes or len(recent) >= REMEMBERED_KEYS:
                return False
            recent.add(hashed)
        self._reported_key = None
        return True

    def admit(self, record: Record) -> bool:
        """Note a record's remark, and return whether the record is to be stored or refused."""
        if (
            (record.value is not None or record.refusal)
            and record.expires_ms is not None
            and record.expires_ms <= time.time() * 1000
        ):
            self.expired += not record.is_continuation
            self._add("skipped: the key has expired", record.line)
            return False
        if record.remark:
            self.absent += record.remark == NO_VALUE
            self._add(record.remark, record.line)
        if record.value is None:
            return bool(record.refusal)
        return not self._checks_keys or record.is_continuation or self._admit_key(record)

    def storable(self, record: Record) -> Record | None:
        """Return what to store of an admitted record that has its final key. Raises Refused."""
        is_reported = record.key == self._reported_key and record.is_continuation
        if is_reported and self._is_skipping:
            return None
        oversize = record.oversize()
        is_unstorable = bool(oversize) or record.value is None
        if not is_unstorable and (is_reported or not record.refusal):
            self._reported_key = self._reported_key if is_reported else None
            return record
        is_malformed = bool(record.line) and oversize.startswith(AN_ELEMENT)  # Export never writes such a line
        refused = Refused(record, oversize or record.refusal, is_malformed)
        if self._on_refusal is OnRefusal.STOP:
            raise refused
        self.first_refused = self.first_refused or refused
        self._reported_key, self._is_skipping = record.key, is_unstorable
        if self._is_skipping:
            self.refused += 1
            self.incomplete -= is_reported
        else:
            self.incomplete += 1
        outcome = "skipped" if self._is_skipping else "the rest of the key is kept"
        self.tell(f"{refused}; {outcome}" if self._on_refusal is OnRefusal.SKIP else str(refused))
        return None if self._is_skipping else record

    def skipped(self) -> list[str]:
        """Return the numbers of skipped records, by reason, for a summary."""
        numbers = {
            "skipped (no value)": self.absent,
            "skipped (expired)": self.expired,
            "skipped (blank key)": self.blank,
            "skipped (refused)": self.refused,
            "incomplete": self.incomplete,
        }
        return [f"{number} {what}" for what, number in numbers.items() if number]

    def refusal_counts(self) -> dict[str, int]:
        """Return the members that --skip-refused adds to a command's JSON."""
        is_skipping = self._on_refusal is OnRefusal.SKIP
        return {"refused": self.refused, "incomplete": self.incomplete} if is_skipping else {}

    def _admit_key(self, record: Record) -> bool:
        if not record.key.decode(errors="replace").strip():
            if self._skips_blank_keys:
                self.blank += 1
                self._add("skipped: the key is blank", record.line)
                return False
            self._add("the key is blank", record.line)
        hashed = hash(record.key)
        if hashed in self._recent_hashes or hashed in self._older_hashes:
            self._add("duplicate key: overwrites an earlier record of this file", record.line)
        if len(self._recent_hashes) >= REMEMBERED_KEYS:
            self._older_hashes, self._recent_hashes = self._recent_hashes, set()
        self._recent_hashes.add(hashed)
        return True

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
        self.tell(remark if numbers == "0" else f"{'line' if numbers.isdecimal() else 'lines'} {numbers}: {remark}")
