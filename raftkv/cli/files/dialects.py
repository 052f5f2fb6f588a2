"""RaftKV's line formats: `KEY<TAB>VALUE`, in three dialects.

* `tsv`, which Export writes: printable ASCII, with the escapes `\\\\ \\n \\r \\t \\0 \\xHH` for other bytes. Non-ASCII
  bytes are read literally, so UTF-8 files from other programs also work.
* `text`: the same escapes, but non-ASCII text is not escaped. The first line is `TEXT_HEADER`. An optional third field
  holds the expiry time.
* `scan`, the output of Scan: bytes outside printable ASCII are `\\xHH`, and backslashes are not escaped. The byte 0xFF
  is therefore indistinguishable from the four characters `\\xff`.

Nothing in a file tells `tsv` from `scan` or from a spreadsheet's tab-separated text, so without `--format` only the
lines that have one reading are accepted. `tsv` and `text` are lossless, and a spreadsheet finds no formula in them. The
encode and decode functions work on lines without line endings.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator

from raftkv.cli.files.records import Record, Unreadable, excerpt
from raftkv.cli.interpreter.lines import LineBuffer, LineTooLong
from raftkv.cli.interpreter.words import WordError, escape_exactly, show_word, unescape
from raftkv.cli.output.forms import UNICODE_CONTROLS

TEXT_HEADER = b"# raftkv text 1"
UNDECLARED = "undeclared"
"""The dialect of lines that were given no --format."""
_ANY_HEADER = re.compile(rb"# raftkv text \d+[ \r\n]*\Z")
_EXPIRING = re.compile(rb"([^\t]*+\t[^\t]*+)\texpires_unix_ms=([0-9]{1,18})")

Pair = tuple[bytes, bytes, int | None]
"""Key, value, and when it expires, in Unix time, or None."""


def encode_tsv(key: bytes, value: bytes, expires_ms: int | None = None) -> bytes:
    """Return a pair as a line of the dialect `tsv`, which has no place for its expiry."""
    return without_formula(escape_exactly(key)) + b"\t" + without_formula(escape_exactly(value))


def decode_tsv(line: bytes) -> Pair:
    """Return the pair on a line of the dialect `tsv`. Raises Unreadable."""
    key, value = _fields(line)
    return _unescaped(key), _unescaped(value), None


def encode_text(key: bytes, value: bytes, expires_ms: int | None = None) -> bytes:
    """Return a pair as a line of the dialect `text`."""
    line = without_formula(readable(key)) + b"\t" + without_formula(readable(value))
    return line if expires_ms is None else line + b"\texpires_unix_ms=%d" % expires_ms


def decode_text(line: bytes) -> Pair:
    """Return the pair on a line of the dialect `text`. Raises Unreadable."""
    expiring = _EXPIRING.fullmatch(line)
    if expiring is None:
        return decode_tsv(line)
    key, value, _ = decode_tsv(expiring[1])
    return key, value, int(expiring[2])


_FORMULA = re.compile(rb'(?![-+](?:\d++\.?\d*+|\.\d++)(?:[eE][-+]?\d++)?\Z)[ "]*+[-+=@]')
"""The beginning of a cell that a spreadsheet evaluates, after it has removed quotes and spaces; not a plain number."""
_LATER_FORMULA = re.compile(rb'([,;][ "]*+)=')
"""A spreadsheet may also split the line at commas and semicolons."""


def without_formula(field: bytes) -> bytes:
    """Escape what a spreadsheet would evaluate in a field of `tsv` or `text`."""
    if _FORMULA.match(field):
        field = b"\\x%02x%b" % (field[0], field[1:])
    return _LATER_FORMULA.sub(rb"\1\\x3d", field) if ord("=") in field else field


def has_expiry(line: bytes) -> bool:
    """Return whether a line has the third field that only the dialect `text` has."""
    return _EXPIRING.fullmatch(line) is not None


def decode_scan(line: bytes) -> Pair:
    """Return the pair on a line that Scan has printed. Raises Unreadable."""
    key, value = _fields(line)
    return _SCANNED.sub(_scanned, key), _SCANNED.sub(_scanned, value), None


def decode_undeclared(line: bytes) -> Pair:
    """Return the pair on a line that reads alike whichever program wrote it. Raises Unreadable."""
    if line == b"\t":
        raise Unreadable("the row is blank: --format csv skips it, --format tsv stores an empty key")
    if b'"' in line and (quoted := next(filter(_QUOTED.fullmatch, line.split(b"\t")), None)):
        advice = "--format tsv or --format scan keeps them, --format csv removes them"
        raise Unreadable(f"the quotes in {excerpt(quoted)} are ambiguous: {advice}")
    try:
        key, value = _fields(line)
    except Unreadable as error:
        raise Unreadable(f"{error}; specify --format, such as --format csv for a table") from None
    if b"\\" not in line:
        return key, value, None
    rest = _HIGH_BYTES.sub(lambda found: b"." if _is_utf8(unescape(found[0])) else found[0], line)
    if b"\\" in rest and (_SCANNED.sub(_scanned, rest) != rest or _is_tsv(line)):
        field = key if b"\\" in rest.partition(b"\t")[0] else value
        raise Unreadable(
            f"the backslashes in {excerpt(field)} are ambiguous: specify --format tsv for the output of Export, "
            "--format scan for that of Scan, or --format csv if all are literal"
        )
    return decode_scan(line)


_QUOTED = re.compile(rb'"(?:[^"]|"")*+"?')
"""A spreadsheet's quoted field, or its beginning."""
_HIGH_BYTES = re.compile(rb"(?:\\x[89a-f][0-9a-f])+")
"""Export and Scan both write non-ASCII text so."""


def _is_utf8(data: bytes) -> bool:
    return data.decode(errors="ignore").encode() == data


def _is_tsv(line: bytes) -> bool:
    try:
        decode_tsv(line)
    except Unreadable:
        return False
    return True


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
    **{code: "".join(f"\\x{byte:02x}" for byte in chr(code).encode()) for code in UNICODE_CONTROLS},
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


DECODERS: dict[str, Callable[[bytes], Pair]] = {
    "tsv": decode_tsv,
    "text": decode_text,
    "scan": decode_scan,
    UNDECLARED: decode_undeclared,
}


class LineRecords:
    """Reads files that have one pair a line, in one of the dialects. Blank lines are skipped.

    So are those before `from_line`, however long they are. A carriage return at the end belongs to the line's end.

    A last line without an end may be truncated, so it is refused unless the user `trusts_end`.
    """

    def __init__(self, dialect: str, from_line: int = 1, *, trusts_end: bool = False) -> None:
        self._trusts_end = trusts_end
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
        key, value, expires_ms = self._decode(line.removesuffix(b"\n").removesuffix(b"\r"))
        if not line.endswith(b"\n") and not self._trusts_end:
            raise Unreadable("the file may be truncated: its last line has no newline; add one, or pass --trust-end")
        return Record(key, value, self.line, self.line, len(line), self._lines.passed_bytes, expires_ms)


def begins_text(line: bytes) -> bool:
    """Return whether a file with this first line is of the dialect `text`."""
    return _ANY_HEADER.match(line) is not None


def _check_header(line: bytes) -> None:
    """Raise Unreadable if a header names a later dialect. A file may have several: exports can be appended."""
    if line.rstrip() != TEXT_HEADER:
        raise Unreadable(
            f"{show_word(line.strip())}: the file was written by a newer release; import it with that release"
        )
