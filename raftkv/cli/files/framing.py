"""The default export: JSON Lines between a header and an end record, which counts the lines between them.

    {"raftkv_export": 1}
    {"key": "a", "value": "1"}
    {"raftkv_export_end": 1}

So an export that was cut at any byte is recognised. Whole exports may be appended to each other. An export
that resumes another has `"after": KEY` in its header, and may follow one that has no end record but reaches that key.
"""

from __future__ import annotations

import base64
import json
import re
from collections.abc import Iterator
from typing import Any

from raftkv.cli.files.records import Record, RecordReader, Unreadable
from raftkv.cli.interpreter.lines import LINE_BYTES_MAX
from raftkv.cli.output.forms import json_bytes

_HEADER, _END = "raftkv_export", "raftkv_export_end"
_MARKER = rb'\{ *"raftkv_export(?:_end)?" *:[^\n]*'
_START = re.compile(rb"\s*" + _MARKER)
_NO_RECORD = re.compile(rb"\n[ \t]*(?:(%b)|\r*)(?=\n)" % _MARKER)
"""A blank line or a marker, with the line break before it."""
_AGAIN = "export or copy it again"
_EDITED = "to import an edited export, remove its header and its end record"


def encode_export_header(after: bytes | None = None) -> bytes:
    """Return the first line of an export, which may omit the keys up to `after`."""
    return json.dumps({_HEADER: 1} | ({} if after is None else {"after": json_bytes(after)})).encode()


def encode_export_end(lines: int) -> bytes:
    """Return the last line of an export that has so many lines after its header."""
    return json.dumps({_END: lines}).encode()


def begins_export(text: bytes) -> bool:
    """Return whether a file is an export, even if it ends inside its header."""
    return _START.match(text) is not None or (bool(text) and encode_export_header().startswith(text))


def begins_resumed_export(text: bytes) -> bool:
    """Return whether an export lacks the keys up to some key."""
    header = _START.match(text)
    return header is not None and _key_in(header[0], "after") is not None


def _members(line: bytes) -> dict[str, Any]:
    """Return the members of the JSON object on a line; none if it is malformed."""
    try:
        return dict(json.loads(line))
    except (TypeError, ValueError, RecursionError):
        return {}


def _key_in(line: bytes, name: str) -> bytes | None:
    key: Any = _members(line).get(name)
    try:
        return key.encode() if type(key) is str else base64.b64decode(key["b64"])
    except (KeyError, TypeError, ValueError):
        return None


class Framing:
    """Checks the headers and end records of a text. Both methods raise Unreadable."""

    def __init__(self) -> None:
        self._line = 0
        self._records: int | None = None  # since the header; None outside an export
        self._rest = b""
        self._latest = b""  # the last record or header

    def feed(self, text: bytes) -> Iterator[bytes]:
        """Yield the complete lines that have arrived, with a blank line in place of each marker."""
        text, end, self._rest = (self._rest + text).rpartition(b"\n")
        text, at = b"\n" + text + end, 1
        for found in _NO_RECORD.finditer(text):
            yield self._counted(text[at : found.start() + 1])
            self._line += 1
            if found[1]:
                self._mark(found[1])
            yield b"\n"
            at = found.end() + 1
        yield self._counted(text[at:])
        if len(self._rest) > LINE_BYTES_MAX:
            raise Unreadable(f"a line is longer than {LINE_BYTES_MAX} bytes", self._line + 1)

    def end(self) -> None:
        if self._rest.strip():
            raise Unreadable(f"the export is truncated inside this line: {_AGAIN}", self._line + 1)
        if self._records is not None:
            raise Unreadable(f"the export is truncated: its end record is missing; {_AGAIN}", self._line)

    def _counted(self, text: bytes) -> bytes:
        lines = text.count(b"\n")
        if lines and self._records is None:
            raise Unreadable(f"this line follows the export's end record; {_EDITED}", self._line + 1)
        self._line += lines
        if lines and self._records is not None:
            self._records += lines
            self._latest = text[text.rfind(b"\n", 0, -1) + 1 :]
        return text

    def _mark(self, line: bytes) -> None:
        members = _members(line)
        is_end = _END in members
        if not members:
            problem = f"the export is truncated or damaged inside this line: {_AGAIN}"
        elif is_end and self._records is None:
            problem = f"the export is truncated: its header is missing; {_AGAIN}"
        elif is_end and members[_END] != self._records:
            problem = f"the end record counts {members[_END]!r:.20} lines, but there are {self._records}; {_EDITED}"
        elif not is_end and members[_HEADER] != 1:
            problem = (
                f"a newer release wrote this export (format {members[_HEADER]!r:.20}); import it with that release"
            )
        elif not is_end and self._records is not None and not self._is_resumed_by(line):
            problem = f"the export before this header is truncated: its end record is missing; {_AGAIN}"
        else:
            self._records, self._latest = None if is_end else 0, line
            return
        raise Unreadable(problem, self._line)

    def _is_resumed_by(self, header: bytes) -> bool:
        after, reached = _key_in(header, "after"), _key_in(self._latest, "key" if self._records else "after")
        return after is not None and reached is not None and after <= reached


class ExportRecords:
    """Reads an export: checks its framing, and passes the lines of its records to a reader of JSON Lines."""

    def __init__(self, records: RecordReader) -> None:
        self._framing = Framing()
        self._records = records

    @property
    def line(self) -> int:
        return self._records.line

    def feed(self, text: bytes) -> Iterator[Record]:
        for lines in self._framing.feed(text):
            yield from self._records.feed(lines)

    def end(self) -> Iterator[Record]:
        self._framing.end()
        yield from self._records.end()
