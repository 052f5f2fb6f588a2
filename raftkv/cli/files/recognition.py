"""Detects the format of a file from its first chunk and the user's options.

If two interpretations give different data, the file is rejected, and the error lists the options that select one. The
exception is an ordinary `tsv` export, which has no identifying header and is read as `tsv`.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from itertools import pairwise
from typing import Any, NamedTuple

from raftkv.cli.files.dialects import DECODERS, LineRecords, begins_text, has_expiry
from raftkv.cli.files.documents import DOCUMENTS
from raftkv.cli.files.escapes import Escapes
from raftkv.cli.files.framing import ExportRecords, begins_export
from raftkv.cli.files.json_collections import is_collection
from raftkv.cli.files.json_pairs import JsonRecords, Shape, first_objects
from raftkv.cli.files.records import Misread, RecordReader, Unreadable, excerpt
from raftkv.cli.files.stores import STORES, store_of
from raftkv.cli.files.tables import (
    TITLES_MAX,
    Layout,
    TableRecords,
    begins_with_header,
    first_rows,
    has_spaces_after,
    layout_of,
    may_gain_header,
    name_of,
    separator_of,
)
from raftkv.cli.lines import LINE_BYTES_MAX
from raftkv.cli.words import show_word

FORMATS = ("tsv", "text", "jsonl", "json", "csv", "scan", *STORES, *DOCUMENTS)
SAMPLED_OBJECTS = 100


class Stated(NamedTuple):
    """What the user has said about a file. What is None or empty has to be recognised."""

    form: str | None = None
    encoding: str | None = None
    separator: str | None = None
    key: str = ""
    value: str = ""
    header: bool | None = None
    strips_spaces: bool | None = None
    whole_record: bool = False

    @property
    def is_table(self) -> bool:
        """Whether something was said that only a table has."""
        return bool(
            self.separator or self.key or self.value or self.header is not None or self.strips_spaces is not None
        )


class FirstPart(NamedTuple):
    """The text that a file begins with, or all of it. `has_mark` and `line_end` are those of its `Decoder`."""

    text: bytes
    is_whole: bool
    has_mark: bool = False
    line_end: str = "\n"

    @property
    def is_resaved(self) -> bool:
        """Whether it has a byte-order mark or line ends that RaftKV doesn't write."""
        return self.has_mark or self.line_end != "\n" or b"\r\n" in self.text

    def lines(self) -> list[bytes]:
        """Return the complete lines that aren't blank, without their ends."""
        text = self.text if self.is_whole else self.text[: self.text.rfind(b"\n") + 1] or self.text
        return [line.removesuffix(b"\r") for line in text.split(b"\n") if line.strip(b" \r")]


def is_recognisable(text: bytes, stated: Stated) -> bool:
    """Return whether the beginning of a file has enough complete records to show its format."""
    if b"\n" not in text.lstrip():
        return False
    if stated.form or stated.is_table or not _begins_json(text) or begins_export(text):
        return True
    objects, _ = first_objects(text.decode("utf-8", "replace"), 2)
    return len(objects) == 2 or any(map(_is_record, objects))


def _is_record(found: dict[str, Any]) -> bool:
    return {"key", "value"} <= found.keys() or is_collection(found)


def needs_more_rows(part: FirstPart, stated: Stated, from_line: int = 1) -> bool:
    """Return whether a slow pipe may be a table whose next rows decide what its first row is."""
    lines = part.lines()
    try:
        if (stated.form or _form_of(part, lines, stated)[0]) != "csv":
            return not stated.form and len(lines) == 1 and b"\t" not in lines[0] and not _begins_json(part.text)
        layout = _layout_of(part, stated, from_line)
    except Unreadable:
        return len(lines) < TITLES_MAX  # the next rows may resolve it
    rows, _ = first_rows(part.text, layout.separator, is_whole=False, skips_spaces=layout.skips_spaces)
    return stated.header is None and may_gain_header(rows, layout)


async def recognise(
    part: FirstPart, stated: Stated, from_line: int = 1, whole: AsyncIterator[bytes] | None = None
) -> tuple[RecordReader, str]:
    """Return what reads the file, and a text that tells the user how.

    `whole` yields all text of a file that can be read twice. Raises Unreadable if the file is ambiguous.
    """
    if begins_export(part.text):
        if stated.form not in (None, "jsonl"):
            raise Unreadable(f"the file is a RaftKV export in JSON Lines: omit --format {stated.form}")
        reader, _ = _json_reader(part, stated._replace(form="jsonl"), from_line)
        return ExportRecords(reader), "a RaftKV export"
    lines = part.lines()
    form, remark = (stated.form, "") if stated.form else _form_of(part, lines, stated)
    if form == "csv":
        layout = _layout_of(part, stated, from_line)
        return TableRecords(layout, from_line), _described(layout) + remark
    if form not in DECODERS:
        return _json_reader(part, stated, from_line)
    if stated.is_table and not lines:
        raise Unreadable("the file is empty, so it has no columns")
    if stated.is_table:
        raise Unreadable(f"--format {form} has no header or selectable columns: omit it, or use --format csv")
    check = None
    if form == "tsv" and not stated.form:
        tabbed = _TabbedLines(part, lines)
        form = await tabbed.dialect(None if part.is_whole else whole)
        if form == "tsv":
            check = tabbed.check
            remark += "; --format scan reads backslashes literally" if tabbed.has_escapes else ""
    is_export = form == "text" and bool(lines) and begins_text(lines[0])
    return LineRecords(form, from_line, check, is_export=is_export), _LINES[form] + remark


_LINES = {
    "tsv": "KEY<TAB>VALUE per line (tsv)",
    "text": "KEY<TAB>VALUE per line (text)",
    "scan": "KEY<TAB>VALUE per line, with literal backslashes (scan)",
}
_JSON = re.compile(rb'\s*(?:\{\s*(?:"|\}|\Z)|\[\s*(?:[\[{"\]]|\Z))')


def _begins_json(text: bytes) -> bool:
    return bool(_JSON.match(text)) and b"\t" not in text.lstrip(b" \r\n").partition(b"\n")[0]  # a key may begin so


def _form_of(part: FirstPart, lines: Sequence[bytes], stated: Stated) -> tuple[str, str]:
    """Return the format of the file, and a remark if another one would give other pairs. `tsv` may yet be `scan`."""
    if not lines:
        return "tsv", ""
    if begins_text(lines[0]) or any(map(has_expiry, lines)):
        return "text", ""
    if lines[0].startswith(b"```") and b"\t" not in lines[0]:
        raise Unreadable("the file begins with a Markdown code fence: remove the ``` lines", 1)
    if _begins_json(part.text) or _has_json_line(lines):
        return "json", ""
    if stated.is_table:
        return "csv", ""
    if 2 * sum(b"\t" in line for line in lines) >= len(lines):
        return _form_with_tabs(part, lines)
    return ("tsv" if separator_of(part.text, is_whole=part.is_whole) is None else "csv"), ""


def _has_json_line(lines: Sequence[bytes]) -> bool:
    """Whether JSON follows a comment or title. Its commas must not be taken for the separators of a table."""
    for line in lines[:TITLES_MAX]:
        if b"\t" not in line and _JSON.match(line):
            objects, rest = first_objects(line.decode("utf-8", "replace"), 1)
            return (any(objects) and not rest) or lines[0].startswith((b"#", b"//"))
    return False


# ---- lines with tabs

_QUOTED = re.compile(rb'(?:^|\t)"')
_WHOLLY_QUOTED = re.compile(rb'(?:^|\t)"[^\t"]*"(?:\t|\Z)')
_OF_SPREADSHEETS = re.compile(rb'^"(?:[^\t"]|"")*"\t|\t"[^\t]+""[^\t]*"\Z')
"""A key in quotes, or a quote that is written twice: hardly any program stores such keys or values."""


def _form_with_tabs(part: FirstPart, lines: Sequence[bytes]) -> tuple[str, str]:
    """Tell the lines of RaftKV (`tsv`) from those of spreadsheets (`csv`)."""
    tabs = Counter(line.count(b"\t") for line in lines)
    rows, is_table = first_rows(part.text, "\t", is_whole=part.is_whole)
    quoted = next(filter(_QUOTED.search, lines), None) if is_table else None
    has_blank_rows = any(not line.strip(b"\t") for line in lines[1:])  # only the first key of an export may be empty
    if has_blank_rows and b"\\" in part.text and _keys(lines, "tsv"):
        raise Unreadable(
            "the file has both backslashes and blank rows: --format tsv reads escapes, --format csv skips blank rows"
        )
    if has_blank_rows or tabs.most_common(1)[0][0] > 1 or (quoted is not None and len(tabs) > 1):
        return "csv", ""
    if quoted is None:
        is_named = is_table and len(tabs) == 1 and b"\\" not in part.text and begins_with_header(rows)
        return "tsv", "; the first line is imported as data; --header reads it as column names" if is_named else ""
    is_usual = any(map(_OF_SPREADSHEETS.search, lines))
    is_resaved = part.is_resaved
    is_export = _may_be_written(lines, "tsv")
    if (is_usual and is_resaved) or ((is_usual or is_resaved) and not is_export and not _may_be_written(lines, "scan")):
        return "csv", "; --format tsv keeps the quotes"
    if is_usual or is_resaved or not is_export:
        raise _ambiguous_quotes(quoted)
    return "tsv", "; --format csv removes the quotes"


def _keys(lines: Sequence[bytes], dialect: str) -> list[bytes]:
    """Return the keys on the lines; none if a line is invalid in the dialect."""
    try:
        return [DECODERS[dialect](line)[0] for line in lines]
    except Unreadable:
        return []


def _ambiguous_quotes(line: bytes) -> Unreadable:
    field = next(field for field in line.split(b"\t") if field.startswith(b'"'))
    advice = "--format tsv or --format scan keeps them, --format csv removes them"
    return Unreadable(f"the quotes in {excerpt(field)} are ambiguous: {advice}")


def _may_be_written(lines: Sequence[bytes], dialect: str) -> bool:
    """Whether RaftKV may have written these lines in a dialect: in ASCII, and in the order of the keys."""
    return all(line.isascii() for line in lines) and _is_sorted(lines, dialect)


def _is_sorted(lines: Sequence[bytes], dialect: str) -> bool:
    keys = _keys(lines, dialect)
    return bool(keys) and all(one < other for one, other in pairwise(keys))


class _TabbedLines:
    """Chooses between `tsv` and `scan`, and checks that the lines after the first part agree with the choice."""

    def __init__(self, part: FirstPart, lines: Sequence[bytes]) -> None:
        self._has_quotes = any(map(_QUOTED.search, lines))
        self._is_plain = not self._has_quotes and b"\\" not in part.text
        is_as_exported = not part.is_resaved and _is_sorted(lines, "tsv")  # lines of a `text` export needn't be ASCII
        self._may_be_export = is_as_exported and part.text.isascii()
        self._checked_lines = 0
        # Quotes that a spreadsheet could have written get here only in a file that has the key order of an export.
        is_vetted = self._has_quotes and first_rows(part.text, "\t", is_whole=part.is_whole)[1]
        self._escapes = Escapes(is_suspicious=not is_vetted, is_as_exported=is_as_exported)
        self._add(part.text if part.is_whole else part.text[: part.text.rfind(b"\n") + 1], 0)

    @property
    def has_escapes(self) -> bool:
        """Whether the two dialects give different pairs."""
        return self._escapes.first_difference > 0

    async def dialect(self, whole: AsyncIterator[bytes] | None) -> str:
        """Return the dialect, judged by the `whole` file if there is one. Raises Unreadable if it is ambiguous."""
        with suppress(Unreadable):
            if self._escapes.dialect() == "scan":
                return "scan"
            # Once a file reads as an export, only a sequence that Export doesn't write counts against that.
            self._escapes.is_suspicious = self._is_plain
        if whole is not None:
            with suppress(Unreadable):  # an encoding error is reported when the import reaches its line
                await self._survey(whole)
        return self._escapes.dialect()

    def check(self, line: bytes, number: int) -> None:
        """Raise Unreadable if a line of a `tsv` shows that the file may be something else."""
        if not self._has_quotes and _QUOTED.search(line):
            is_spreadsheets = _OF_SPREADSHEETS.search(line) or line.count(b'"') % 2
            is_quoted = is_spreadsheets or _WHOLLY_QUOTED.search(line)
            if (self._is_plain and is_spreadsheets) or (is_quoted and not self._may_be_export):
                raise _ambiguous_quotes(line)
        if number <= self._checked_lines:
            return
        is_stored_differently = self.has_escapes
        self._escapes.add(line, number)
        with suppress(Unreadable):
            if self._escapes.dialect() == "tsv":
                return
        kind = Misread if is_stored_differently else Unreadable
        raise kind(f"the backslashes in {excerpt(line)} may be literal: specify --format scan or --format tsv")

    async def _survey(self, whole: AsyncIterator[bytes]) -> None:
        rest, lines = b"", 0
        async for part in whole:
            text, end, rest = (rest + part).rpartition(b"\n")
            lines = self._add(text + end, lines)
            if len(rest) > LINE_BYTES_MAX:
                return
        self._add(rest, lines)

    def _add(self, text: bytes, lines_before: int) -> int:
        """Add the lines of a text to the evidence, and return the number of its last complete line."""
        if b"\\" in text:
            for number, line in enumerate(text.split(b"\n"), lines_before + 1):
                if number > self._checked_lines:
                    self._escapes.add(line.removesuffix(b"\r"), number)
        lines = lines_before + text.count(b"\n")
        self._checked_lines = max(self._checked_lines, lines)
        return lines


# ---- JSON

_ETCD_RESPONSE = re.compile(
    r'\{\s*(?:"(?:count|more)"\s*:[^,{]*,\s*)*'
    r'(?:"header"\s*:\s*\{[^{}]*"cluster_id"|"kvs"\s*:\s*\[\s*\{[^{}]*"mod_revision")'
)
_SHAPES = {
    Shape.OBJECTS: " (jsonl)",
    Shape.ARRAY: " (json)",
    Shape.MEMBERS: " (json); --format jsonl reads the object as one key-value pair",
}


def _json_reader(part: FirstPart, stated: Stated, from_line: int) -> tuple[JsonRecords, str]:
    if stated.separator or stated.header is not None or stated.strips_spaces is not None:
        raise Unreadable("the file is JSON, so the header and separator options do not apply")
    if stated.form in STORES and stated.is_table:
        raise Unreadable(f"--format {stated.form} has no selectable members: omit --key and --value")
    text = part.text.decode("utf-8", "replace").strip()
    objects, rest = first_objects(text, SAMPLED_OBJECTS)
    is_response = _ETCD_RESPONSE.match(text) is not None
    exporter = "etcd" if is_response else store_of(objects)
    store = stated.form if stated.form in STORES else None if stated.form or stated.is_table else exporter
    if text.startswith("["):
        shape = Shape.ARRAY
    elif store == "etcd" and (is_response or store_of(objects) != "etcd"):
        shape = Shape.ETCD
    elif store or stated.form == "jsonl" or stated.is_table:
        shape = Shape.OBJECTS
    elif stated.form == "json":
        shape = Shape.MEMBERS
    elif not objects:  # broken, or longer than any pair
        shape = Shape.OBJECTS if part.is_whole or "\n{" in text else Shape.MEMBERS
    else:
        is_one = len(objects) == 1 and not rest and part.is_whole
        shape = Shape.MEMBERS if is_one and not _is_record(objects[0]) else Shape.OBJECTS
    value = None if stated.whole_record else stated.value or "value"
    reader = JsonRecords(shape, stated.key or "key", value, from_line, store)
    if store:
        plain = "jsonl" if shape is Shape.OBJECTS else "json"
        return reader, f"{shape.value}, decoded from base64 ({store}); --format {plain} does not decode"
    return reader, shape.value + _SHAPES[shape] + (f"; --format {exporter} decodes its base64" if exporter else "")


# ---- tables

_SEPARATOR_LINE = re.compile(rb"(?i)sep=([,;\t|])\r?\n")


def _layout_of(part: FirstPart, stated: Stated, from_line: int) -> Layout:
    """Find out how a table has its pairs. Its first line may say what separates the fields, as Excel understands it."""
    said = _SEPARATOR_LINE.match(part.text)
    rest = part.text[said.end() :] if said else part.text
    separator = stated.separator or (said[1].decode() if said else separator_of(rest, is_whole=part.is_whole))
    if separator is None:
        raise Unreadable("no field separator found: the file needs at least two columns")
    strips_spaces = has_spaces_after(rest, separator) if stated.strips_spaces is None else stated.strips_spaces
    rows, _ = first_rows(part.text, separator, is_whole=part.is_whole, skips_spaces=strips_spaces)
    layout = layout_of(
        rows[1:] if said else rows,
        separator,
        key=stated.key,
        value=stated.value,
        header=stated.header,
        from_line=from_line,
        whole_record=stated.whole_record,
    )
    if strips_spaces and stated.strips_spaces is None:
        header = part.text.split(b"\n")[layout.header_line - 1] if layout.names else b""
        if not has_spaces_after(header, separator):  # in a header they can only be padding
            raise Unreadable(
                f"a space follows every {name_of(separator)}: --spaces strip removes them, --spaces keep stores them"
            )
    header_line = max(layout.header_line, 1 if said else 0)
    return layout._replace(skips_spaces=strips_spaces, header_line=header_line, line_end=part.line_end)


def _described(layout: Layout) -> str:
    """Return how a table is read, and which option would read it otherwise."""

    def column(at: int) -> str:
        return show_word(layout.names[at].encode("utf-8", "surrogateescape")) if at < len(layout.names) else str(at + 1)

    spaces = "; leading spaces are removed, --spaces keep stores them" if layout.skips_spaces else ""
    table = f"a table with {name_of(layout.separator)}s (csv), key from column {column(layout.key)}"
    if layout.whole_record:
        return f"{table}, each row as a JSON object{spaces}"
    header = "a header; --no-header imports it as data" if layout.names else "no header; use --header if it has one"
    return f"{table}, value from column {column(layout.value)}, {header}{spaces}"
