"""Detects whether the backslashes in `KEY<TAB>VALUE` lines begin escapes (`tsv`) or are literal (`scan`).

Export and Scan write different sets of backslash sequences, so the sequences show which command could have written a
file. If both dialects fit and give different data, the file is rejected, unless it is an ordinary export.
"""

from __future__ import annotations

import json
import re

from raftkv.cli.files.dialects import decode_scan, decode_tsv
from raftkv.cli.files.records import Unreadable, excerpt

_SEQUENCE = re.compile(rb"\\(?:x20\t|x[0-9A-Fa-f]{2}|.?)", re.DOTALL)
_DOUBLED = b"\\\\"
_SHORT = {b"\\n", b"\\r", b"\\t", b"\\0"}
_UNPRINTABLE = {b"\\x%02x" % byte for byte in range(256) if not 0x20 <= byte < 0x7F}
"""The escapes of Scan. They stand for the same bytes in a `tsv`."""
_ONLY_SCAN = {b"\\x09", b"\\x0a", b"\\x0d"}
_NUL = b"\\x00"
"""Export never writes this one either, but other programs write it beside `\\n`."""
_LAST_SPACE = b"\\x20\t"
"""A `text` export escapes a space only at the end of a field."""
_EXPORTED = (_UNPRINTABLE - _ONLY_SCAN - {_NUL}) | _SHORT | {_DOUBLED, _LAST_SPACE}
_PATH = re.compile(rb"(?:^|[\t\"'=;,(])(?:[A-Za-z]:|\\\\[\w.-]+)\\[nrt0x]")
"""The beginning of a Windows path in which a backslash would begin an escape, such as `C:\\new`."""


class Escapes:
    """Collects the backslash sequences of a file, line by line.

    `first_difference` is the number of the first line that is valid in both dialects with different pairs, or 0.
    While `is_suspicious`, a Windows path or JSON with escapes of its own makes even a valid export ambiguous.
    Unless the file `is_as_exported`, `\\n` and `\\t` alone don't show that it has escapes: `CORP\\tom` may be a name.
    """

    def __init__(self, *, is_suspicious: bool, is_as_exported: bool) -> None:
        self._is_as_exported = is_as_exported
        self.is_suspicious = is_suspicious
        self.first_difference = 0
        self._seen: set[bytes] = set()
        self._is_valid_tsv = True
        self._has_doubled = False
        # The first line of each kind, with its number.
        self._json: tuple[bytes, int] | None = None  # valid JSON only if backslashes are literal
        self._path: tuple[bytes, int] | None = None
        self._escaped: tuple[bytes, int] | None = None  # any other line that the dialects read differently
        self._binary: tuple[bytes, int] | None = None  # `\xHH` that is no text, beside a literal backslash

    def add(self, line: bytes, number: int) -> None:
        """Take a line, without its end, into account."""
        if b"\\" not in line or line.count(b"\t") != 1:
            return
        sequences = set(_SEQUENCE.findall(line + b"\t"))
        self._seen |= sequences
        if sequences <= _UNPRINTABLE:
            return
        literal = decode_scan(line)
        if self._binary is None and any(b"\\" in field and not _is_text(field) for field in literal[:2]):
            self._binary = line, number
        try:
            unescaped = decode_tsv(line)
        except Unreadable:
            self._is_valid_tsv = False
            return
        self.first_difference = self.first_difference or number
        if self.is_suspicious and _is_json(literal[1]) and not _is_json(unescaped[1]):
            self._json = self._json or (line, number)
        elif self.is_suspicious and _PATH.search(line):
            self._path = self._path or (line, number)
        else:
            self._escaped = self._escaped or (line, number)
            self._has_doubled |= _DOUBLED in sequences

    def dialect(self) -> str:
        """Return `tsv` or `scan`. Raises Unreadable if the lines so far are ambiguous."""
        if self._is_valid_tsv and not self.first_difference:
            return "tsv"  # both give the same pairs
        if self._seen <= _EXPORTED:
            dialect, doubtful = "tsv", self._json or (None if self._has_doubled else self._path)
            if not self._is_as_exported and self._seen <= _SHORT:
                doubtful = doubtful or self._escaped
        elif self._seen & _ONLY_SCAN and (self._seen & _SHORT or not self._is_valid_tsv):
            return "scan"
        else:
            dialect, doubtful = "scan", self._escaped
        if doubtful is not None:
            raise _ambiguous(*doubtful, "--format tsv reads them as escapes, --format scan as literal backslashes")
        if dialect == "scan" and self._binary is not None:
            raise _ambiguous(*self._binary, "--format scan reads \\xHH as a byte, --format csv as text")
        return dialect


def _ambiguous(line: bytes, number: int, advice: str) -> Unreadable:
    field = next(field for field in line.split(b"\t") if b"\\" in field)
    return Unreadable(f"the backslashes in {excerpt(field)} are ambiguous: {advice}", number)


def _is_text(data: bytes) -> bool:
    try:
        data.decode()
    except UnicodeDecodeError:
        return False
    return True


def _is_json(data: bytes) -> bool:
    """Whether it is a JSON object or array."""
    try:
        return data[:1] in (b"{", b"[") and json.loads(data) is not None
    except (ValueError, RecursionError):
        return False
