"""Finds out how a file has its pairs, from its first part and what the user has said.

A tab-separated file is read as `tsv` wherever that makes sense, since Export has always written it and escapes nothing
that a spreadsheet would put in quotes. If it may as well be something else, with other pairs, the user is asked.
"""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Sequence
from itertools import pairwise
from typing import NamedTuple

from raftkv.cli.files.dialects import DECODERS, EXPIRES, LineRecords, begins_text
from raftkv.cli.files.json_pairs import JsonRecords, Shape
from raftkv.cli.files.records import RecordReader, Unreadable
from raftkv.cli.files.tables import Layout, TableRecords, first_rows, has_spaces_after, layout_of, name_of, separator_of
from raftkv.cli.forms import printable
from raftkv.cli.words import show_word

FORMATS = ("tsv", "text", "jsonl", "json", "csv", "scan")


class Stated(NamedTuple):
    """What the user has said about a file. What is None or empty has to be recognised."""

    form: str | None = None
    encoding: str | None = None
    separator: str | None = None
    key: str = ""
    value: str = ""
    header: bool | None = None

    @property
    def is_table(self) -> bool:
        """Whether something was said that only a table has."""
        return bool(self.separator or self.key or self.value or self.header is not None)


class FirstPart(NamedTuple):
    """The text that a file begins with, or all of it. `has_mark` says that a byte-order mark stood before it."""

    text: bytes
    is_whole: bool
    has_mark: bool = False

    def lines(self) -> list[bytes]:
        """Return the complete lines that aren't blank, without their ends."""
        text = self.text if self.is_whole else self.text[: self.text.rfind(b"\n") + 1] or self.text
        return [line.removesuffix(b"\r") for line in text.split(b"\n") if line.strip(b" \r")]


def recognise(part: FirstPart, stated: Stated, from_line: int = 1) -> tuple[RecordReader, str]:
    """Return what reads the file, and a text that tells the user how.

    Raises Unreadable if the file could be several things, or if more has to be said about it.
    """
    form, remark = (stated.form, "") if stated.form else _form_of(part, stated)
    if form in DECODERS:
        if stated.is_table and not part.lines():
            raise Unreadable("it is empty, so it has no columns")
        if stated.is_table:
            raise Unreadable(f"--format {form} has neither a header nor columns to choose: leave it out, or say csv")
        is_plain = not stated.form and b"\\" not in part.text and not any(map(_QUOTED.search, part.lines()))
        return LineRecords(form, from_line, check_late if is_plain else None), _LINES[form] + remark
    if form in ("json", "jsonl"):
        if stated.separator or stated.header is not None:
            raise Unreadable("it is JSON, which has no header and no separators")
        shape = _shape_of(part, stated)
        names = (stated.key or "key", stated.value or "value")
        return JsonRecords(shape, *names, from_line), shape.value + _OTHER_SHAPES[shape]
    layout = _layout_of(part, stated)
    return TableRecords(layout, from_line), _described(layout) + remark


_LINES = {
    "tsv": "KEY<TAB>VALUE a line (tsv)",
    "text": "KEY<TAB>VALUE a line (text)",
    "scan": "KEY<TAB>VALUE a line, backslashes as they are (scan)",
}
_OTHER_SHAPES = {
    Shape.OBJECTS: " (jsonl)",
    Shape.ARRAY: " (json)",
    Shape.MEMBERS: " (json); --format jsonl takes the object as one pair",
}
_JSON = re.compile(rb'\s*(?:\{\s*(?:"|\}|\Z)|\[\s*(?:[\[{"\]]|\Z))')


def _form_of(part: FirstPart, stated: Stated) -> tuple[str, str]:
    """Return the format of the file, and a remark if another one would give other pairs."""
    lines = part.lines()
    if not lines:
        return "tsv", ""
    if begins_text(lines[0]) or any(map(EXPIRES.search, lines)):
        return "text", ""
    if lines[0].startswith(b"```") and b"\t" not in lines[0]:
        raise Unreadable("``` begins it, as code is quoted in a chat or a README: remove the lines that have it", 1)
    if _JSON.match(part.text) and b"\t" not in lines[0]:  # a key may begin so
        return "json", ""
    if stated.is_table:
        return "csv", ""
    if 2 * sum(b"\t" in line for line in lines) >= len(lines):
        return _form_with_tabs(part, lines)
    return ("tsv" if separator_of(part.text, is_whole=part.is_whole) is None else "csv"), ""


# ---- lines with tabs

_QUOTED = re.compile(rb'(?:^|\t)"')
_OF_SPREADSHEETS = re.compile(rb'^"(?:[^\t"]|"")*"\t|\t"[^\t]+""[^\t]*"\Z')
"""A key in quotes, or a quote that is written twice: hardly any program stores such keys or values."""
_OF_SCAN = re.compile(rb"(?<!\\)(?:\\\\)*\\x(?:00|09|0a|0d)")
"""Escapes that Scan prints, while Export has shorter ones. A doubled backslash before the x begins none."""
_PATH = re.compile(rb"(?:^|[\t\"'=;,(])(?:[A-Za-z]:|\\\\[\w.-]+)\\[nrt0x]")
"""The beginning of a path of Windows in which a backslash would begin an escape, such as `C:\\new`."""


def _form_with_tabs(part: FirstPart, lines: Sequence[bytes]) -> tuple[str, str]:
    """Tell the lines of Export (`tsv`), of Scan and of spreadsheets (`csv`) from each other."""
    tabs = Counter(line.count(b"\t") for line in lines)
    rows, is_table = first_rows(part.text, "\t", is_whole=part.is_whole)
    quoted = next(filter(_QUOTED.search, lines), None) if is_table else None
    has_blank_rows = any(not line.strip(b"\t") for line in lines[1:])  # only the first key of an export may be empty
    if has_blank_rows or tabs.most_common(1)[0][0] > 1 or (quoted is not None and len(tabs) > 1):
        return "csv", ""
    if quoted is not None:
        is_usual = any(map(_OF_SPREADSHEETS.search, lines))
        may_be_exported = _may_be_exported(lines)
        if part.has_mark or b"\r\n" in part.text or (is_usual and not may_be_exported):
            return "csv", "; --format tsv keeps the quotes"
        if is_usual or not may_be_exported:
            field = next(field for field in quoted.split(b"\t") if field.startswith(b'"'))
            raise Unreadable(
                f"the quotes in {_shown(field)} may belong to it, or be a spreadsheet's: "
                "--format tsv keeps them, --format csv takes them off"
            )
        return "tsv", "; --format csv takes off the quotes"
    if b"\\" not in part.text:
        is_named = is_table and len(tabs) == 1 and layout_of(rows, "\t").header_line
        return "tsv", "; its first line is a pair, too: --header takes it as names" if is_named else ""
    return _form_with_backslashes(lines)


def _may_be_exported(lines: Sequence[bytes]) -> bool:
    """Whether Export may have written these lines: in ASCII, and in the order of the keys."""
    try:
        keys = [DECODERS["tsv"](line)[0] for line in lines]
    except Unreadable:
        return False
    return all(line.isascii() for line in lines) and all(one < other for one, other in pairwise(keys))


def _form_with_backslashes(lines: Sequence[bytes]) -> tuple[str, str]:
    """Tell the lines of Export, in which a backslash begins an escape, from those where it stands for itself.

    Raises Unreadable if both are to be found, or if it can't be told.
    """
    is_scan = is_export = False
    path = escaped = binary = None
    for line in lines:
        if b"\\" not in line or line.count(b"\t") != 1:
            continue
        plain = DECODERS["scan"](line)
        if binary is None:
            fields = zip(line.split(b"\t"), plain[:2], strict=True)
            binary = next((shown for shown, field in fields if b"\\" in field and not _is_text(field)), None)
        try:
            found = DECODERS["tsv"](line)
        except Unreadable:
            is_scan = True
            continue
        if found == plain:
            continue
        if _OF_SCAN.search(line) or (_is_json(plain[1]) and not _is_json(found[1])):
            is_scan = True
        elif _PATH.search(line):
            path = path or line
        else:
            escaped = escaped or line
            is_export |= b"\\\\" in line
    doubtful = escaped if is_scan else None if is_export else path
    if doubtful is not None:
        field = next(field for field in doubtful.split(b"\t") if b"\\" in field)
        raise Unreadable(
            f"the backslashes in {_shown(field)} may be escapes, as Export writes them, or stand for themselves: "
            "--format tsv says the one, --format scan the other"
        )
    if is_scan and binary is not None:
        raise Unreadable(
            f"the escapes in {_shown(binary)} may be bytes or text: --format scan says the one, --format csv the other"
        )
    return ("scan", "") if is_scan else ("tsv", "; --format scan keeps backslashes as they are")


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


def check_late(line: bytes) -> None:
    """Raise Unreadable if a line of a `tsv` may be something else, though the first part of the file looked plain.

    That is the case if it has the first backslash or quotes of the file, and they are a spreadsheet's or a path's.
    """
    if b"\\" in line and _form_with_backslashes([line])[0] != "tsv":
        raise Unreadable(f"its backslashes seem to stand for themselves in {_shown(line)}: --format scan says so")
    if _OF_SPREADSHEETS.search(line) or (_QUOTED.search(line) and line.count(b'"') % 2):
        raise Unreadable(f"its quotes may be a spreadsheet's in {_shown(line)}: --format csv or --format tsv says it")


def _shown(field: bytes) -> str:
    """Return the beginning of a field as it stands in the file, without escapes for what can be printed."""
    return printable(field[:60]) + ("…" if len(field) > 60 else "")


# ---- JSON and tables

_SEPARATOR_LINE = re.compile(rb"(?i)sep=([,;\t|])\r?\n")


def _shape_of(part: FirstPart, stated: Stated) -> Shape:
    text = part.text.decode("utf-8", "replace").strip()
    if text.startswith("["):
        return Shape.ARRAY
    if stated.form == "jsonl" or stated.key or stated.value:
        return Shape.OBJECTS
    if stated.form == "json":
        return Shape.MEMBERS
    try:
        found, end = json.JSONDecoder().raw_decode(text)
    except (ValueError, RecursionError):  # broken, or longer than this part
        return Shape.OBJECTS if part.is_whole or b"\n{" in part.text else Shape.MEMBERS
    is_one = end == len(text) and part.is_whole
    return Shape.MEMBERS if is_one and not {"key", "value"} <= set(found) else Shape.OBJECTS


def _layout_of(part: FirstPart, stated: Stated) -> Layout:
    """Find out how a table has its pairs. Its first line may say what separates the fields, as Excel understands it."""
    said = _SEPARATOR_LINE.match(part.text)
    rest = part.text[said.end() :] if said else part.text
    separator = stated.separator or (said[1].decode() if said else separator_of(rest, is_whole=part.is_whole))
    if separator is None:
        raise Unreadable("nothing separates its fields: it would need two columns")
    rows, _ = first_rows(part.text, separator, is_whole=part.is_whole)
    layout = layout_of(rows[1:] if said else rows, separator, key=stated.key, value=stated.value, header=stated.header)
    return layout._replace(
        skips_spaces=has_spaces_after(rest, separator), header_line=max(layout.header_line, 1 if said else 0)
    )


def _described(layout: Layout) -> str:
    """Return how a table is read, and which option would read it otherwise."""

    def column(at: int) -> str:
        return show_word(layout.names[at].encode()) if at < len(layout.names) else str(at + 1)

    columns = f"key from column {column(layout.key)}, value from column {column(layout.value)}"
    header = "a header; --no-header takes that as a pair" if layout.names else "no header; --header says it has one"
    return f"a table with {name_of(layout.separator)}s (csv), {columns}, {header}"
