"""RaftKV's line formats: `KEY<TAB>VALUE`, in three dialects.

* `tsv`, which Export writes: printable ASCII, with the escapes `\\\\ \\n \\r \\t \\0 \\xHH` for other bytes. Non-ASCII
  bytes are read literally, so UTF-8 files from other programs also work.
* `text`: the same escapes, but non-ASCII text is not escaped. The first line is `TEXT_HEADER`. An optional third field
  holds the expiry time.
* `scan`, the output of Scan: bytes outside printable ASCII are `\\xHH`, and backslashes are not escaped. The byte 0xFF
  is therefore indistinguishable from the four characters `\\xff`.

`tsv` and `text` are lossless. The encode and decode functions work on lines without line endings.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator

from raftkv.cli.files.records import NO_NEWLINE, Record, Unreadable
from raftkv.cli.lines import LineBuffer, LineTooLong
from raftkv.cli.words import WordError, escape_exactly, show_word, unescape

TEXT_HEADER = b"# raftkv text 1"
_ANY_HEADER = re.compile(rb"# raftkv text \d+[ \r\n]*\Z")
_EXPIRING = re.compile(rb"([^\t]*\t[^\t]*)\texpires_unix_ms=([0-9]{1,18})")

Pair = tuple[bytes, bytes, int | None]
"""Key, value, and when it expires, in Unix time, or None."""


def encode_tsv(key: bytes, value: bytes, expires_ms: int | None = None) -> bytes:
    """Return a pair as a line of the dialect `tsv`, which has no place for its expiry."""
    return escape_exactly(key) + b"\t" + escape_exactly(value)


def decode_tsv(line: bytes) -> Pair:
    """Return the pair on a line of the dialect `tsv`. Raises Unreadable."""
    key, value = _fields(line)
    return _unescaped(key), _unescaped(value), None


def encode_text(key: bytes, value: bytes, expires_ms: int | None = None) -> bytes:
    """Return a pair as a line of the dialect `text`."""
    line = readable(key) + b"\t" + readable(value)
    return line if expires_ms is None else line + b"\texpires_unix_ms=%d" % expires_ms


def decode_text(line: bytes) -> Pair:
    """Return the pair on a line of the dialect `text`. Raises Unreadable."""
    expiring = _EXPIRING.fullmatch(line)
    if expiring is None:
        return decode_tsv(line)
    key, value, _ = decode_tsv(expiring[1])
    return key, value, int(expiring[2])


def has_expiry(line: bytes) -> bool:
    """Return whether a line has the third field that only the dialect `text` has."""
    return _EXPIRING.fullmatch(line) is not None


def decode_scan(line: bytes) -> Pair:
    """Return the pair on a line that Scan has printed. Raises Unreadable."""
    key, value = _fields(line)
    return _SCANNED.sub(_scanned, key), _SCANNED.sub(_scanned, value), None


def _fields(line: bytes) -> list[bytes]:
    fields = line.split(b"\t")
    if len(fields) != 2:
        problem = "no tab" if len(fields) == 1 else "more than one tab"
        raise Unreadable(f"there is {problem} between key and value in {show_word(line)}")
    return fields


def _unescaped(field: bytes) -> bytes:
    try:
        return unescape(field)
    except WordError as error:
        raise Unreadable(str(error)) from None


_SCANNED = re.compile(rb"\\x([0-9a-f]{2})")


def _scanned(match: re.Match[bytes]) -> bytes:
    byte = bytes.fromhex(match[1].decode())
    return match[0] if 0x20 <= byte[0] < 0x7F else byte  # Scan never escapes a printable one


_ESCAPES = {
    **{code: f"\\x{code:02x}" for code in (*range(0x20), 0x7F)},
    **{code: "".join(f"\\x{byte:02x}" for byte in chr(code).encode()) for code in (*range(0x80, 0xA0), 0x2028, 0x2029)},
    **{0xDC00 + byte: f"\\x{byte:02x}" for byte in range(0x80, 0x100)},  # bytes that aren't UTF-8
    **{ord("\\"): "\\\\", ord("\n"): "\\n", ord("\r"): "\\r", ord("\t"): "\\t", 0: "\\0"},
}
"""What stands for control characters, line ends of any kind, and bytes that aren't UTF-8."""


def readable(data: bytes) -> bytes:
    """Return `data` as a field of the dialect `text`. `unescape` gives it back.

    A space at the end is escaped, too, because editors remove it there.
    """
    shown = data.decode("utf-8", "surrogateescape").translate(_ESCAPES).encode()
    return shown[:-1] + b"\\x20" if shown.endswith(b" ") else shown


DECODERS: dict[str, Callable[[bytes], Pair]] = {"tsv": decode_tsv, "text": decode_text, "scan": decode_scan}


class LineRecords:
    """Reads files that have one pair a line, in one of the dialects. Blank lines are skipped.

    So are those before `from_line`, however long they are. A carriage return at the end belongs to the line's end.
    `check` gets each line that has a backslash or a quote, with its number, and may raise Unreadable.

    RaftKV ends every line, so a last line without an end may be truncated. That is an error if the file `is_export`.
    """

    def __init__(
        self,
        dialect: str,
        from_line: int = 1,
        check: Callable[[bytes, int], None] | None = None,
        *,
        is_export: bool = False,
    ) -> None:
        self._check = check
        self._is_export = is_export
        self.line = 0
        self._decode = DECODERS[dialect]
        self._is_text = dialect == "text"
        self._from_line = from_line
        self._lines = LineBuffer()

    def feed(self, text: bytes) -> Iterator[Record]:
        self._lines.feed(text)
        return self._records()

    def end(self) -> Iterator[Record]:
        self._lines.end()
        return self._records()

    def _records(self) -> Iterator[Record]:
        while True:
            try:
                line = self._lines.next()
            except LineTooLong as error:
                self.line += 1
                if self.line < self._from_line:
                    continue
                raise Unreadable(str(error), self.line) from None
            if line is None:
                return
            self.line += 1
            if self.line < self._from_line or not line.strip(b" \r\n"):
                continue
            try:
                record = self._record(line)
            except Unreadable as error:
                error.line = error.line or self.line
                raise
            if record is not None:
                yield record

    def _record(self, line: bytes) -> Record | None:
        if self._is_text and begins_text(line):
            _check_header(line)
            return None
        remark = "" if line.endswith(b"\n") else NO_NEWLINE
        if remark and self._is_export:
            raise Unreadable("the export is truncated: this line has no newline; copy the file again, or add one")
        fields = line.removesuffix(b"\n").removesuffix(b"\r")
        if self._check is not None and (b"\\" in fields or b'"' in fields):
            self._check(fields, self.line)
        key, value, expires_ms = self._decode(fields)
        return Record(key, value, self.line, self.line, len(line), self._lines.passed_bytes, expires_ms, remark)


def begins_text(line: bytes) -> bool:
    """Return whether a file with this first line is of the dialect `text`."""
    return _ANY_HEADER.match(line) is not None


def _check_header(line: bytes) -> None:
    """Raise Unreadable if a header names a later dialect. A file may have several: exports can be appended."""
    if line.rstrip() != TEXT_HEADER:
        raise Unreadable(
            f"{show_word(line.strip())}: the file was written by a newer release; import it with that release"
        )
