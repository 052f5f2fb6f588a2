"""Delimited tables from spreadsheets and databases: CSV, also with tabs, semicolons or `|` as the separator.

A double-quoted field may contain separators and newlines, and `""` in it is a literal quote (RFC 4180). `Layout`
specifies the key and value columns; `layout_of` detects it from the first rows.
"""

from __future__ import annotations

import csv
import json
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import accumulate
from typing import NamedTuple

from raftkv.cli.files.records import Record, Unreadable, excerpt
from raftkv.cli.interpreter.lines import LINE_BYTES_MAX, LineBuffer, LineTooLong
from raftkv.cli.interpreter.words import show_word
from raftkv.cli.output.results import count

csv.field_size_limit(LINE_BYTES_MAX)

SEPARATORS = {"comma": ",", "semicolon": ";", "tab": "\t", "pipe": "|"}
USUAL_NAMES = frozenset({
    "address", "body", "category", "city", "code", "color", "colour", "comment", "content", "count", "country",
    "created", "currency", "data", "date", "description", "e-mail", "email", "firstname", "host", "id", "ip", "key",
    "label", "language", "lastname", "link", "login", "mail", "message", "name", "note", "number", "owner", "path",
    "phone", "price", "quantity", "size", "sku", "slug", "state", "status", "street", "tag", "text", "time",
    "timestamp", "title", "token", "type", "updated", "url", "user", "username", "uuid", "value", "version", "zip",
})  # fmt: skip
"""Names of columns. Two of these in the first row are hardly a pair."""
TITLES_MAX = 10
"""A header may stand below so many rows, such as a title."""
_IN_QUOTES = re.compile(rb'(?:[^"]++|"")*+')
_DEFAULTS = tuple(Record._field_defaults.values())


class Row(NamedTuple):
    """The fields of one row, which stands on the lines from `line` to `last_line`, and ends at byte `end`."""

    fields: list[str]
    line: int
    last_line: int
    size_bytes: int
    end: int

    @property
    def is_blank(self) -> bool:
        """Whether the row has nothing but separators and spaces."""
        return not "".join(self.fields).strip()


class Rows:
    """Splits a table into rows, as its text arrives. `skips_spaces` drops those after a separator."""

    def __init__(self, separator: str, *, skips_spaces: bool = False) -> None:
        self.line = 0
        self._lines = LineBuffer()
        self._separator = separator
        self._skips_spaces = skips_spaces
        self._open: list[str] = []  # the lines of a row with a quote that is still open
        self._open_bytes = 0
        self._open_line = 0  # the first of them
        self._is_last = False

    def feed(self, text: bytes) -> Iterator[Row]:
        self._lines.feed(text)
        return self._rows()

    def end(self) -> Iterator[Row]:
        self._lines.end()
        self._is_last = True
        return self._rows()

    def _rows(self) -> Iterator[Row]:
        yield from self._by_line(until_closed=True)
        if not self._open:
            yield from self._at_once()
        yield from self._by_line(until_closed=False)
        if self._open and self._is_last:
            raise Unreadable("a quote that opens here is never closed", self._open_line)

    def _at_once(self) -> Iterator[Row]:
        """Parse the complete lines with one reader. Leave a row that is open or malformed to `_by_line`."""
        lines, before, start = self._lines.complete(), self.line, self._lines.passed_bytes
        ends = list(accumulate(map(len, lines), initial=start))
        texts = [line.decode("utf-8", "surrogateescape") for line in lines]
        reader = csv.reader(texts, delimiter=self._separator, skipinitialspace=self._skips_spaces, strict=True)
        end = start
        with suppress(csv.Error):
            for fields in reader:
                first, begin, end = self.line + 1, end, ends[reader.line_num]
                self.line = last = before + reader.line_num
                yield tuple.__new__(Row, (fields, first, last, end - begin, end))
        self._lines.pass_over(end - start)

    def _by_line(self, *, until_closed: bool) -> Iterator[Row]:
        while (self._open or not until_closed) and (line := self._next_line()) is not None:
            text = line.decode("utf-8", "surrogateescape")
            self._open.append(text)
            self._open_bytes += len(line)
            first = self._open_line
            try:
                # A later line of a row begins inside quotes. Parsing it alone first keeps a long row linear.
                if len(self._open) > 1 and ('"' not in text or self._fields(['"' + text]) is None):
                    continue
                fields = self._fields(self._open)
            except csv.Error as error:
                raise Unreadable(f"{error} in {show_word(text.strip().encode(errors='replace'))}", first) from None
            if fields is None:
                continue
            size_bytes, self._open_bytes = self._open_bytes, 0
            self._open.clear()
            yield Row(fields, first, self.line, size_bytes, self._lines.passed_bytes)

    def _next_line(self) -> bytes | None:
        if not self._open:
            self._open_line = self.line + 1
        elif inside := self._lines.lines_within(_IN_QUOTES):  # at once, because there may be millions
            self._open.append(inside.decode("utf-8", "surrogateescape"))
            self._open_bytes += len(inside)
            self.line += inside.count(b"\n")
        if self._open_bytes > LINE_BYTES_MAX:
            raise Unreadable(f"a row is longer than {LINE_BYTES_MAX} bytes", self._open_line)
        try:
            line = self._lines.next()
        except LineTooLong as error:
            raise Unreadable(str(error), self.line + 1) from None
        self.line += line is not None
        return line

    def _fields(self, lines: list[str]) -> list[str] | None:
        """Return the fields of a row; None if a quote is open at its end. Raises csv.Error."""
        try:
            return next(csv.reader(lines, delimiter=self._separator, skipinitialspace=self._skips_spaces, strict=True))
        except csv.Error as error:
            if "unexpected end" in str(error):
                return None
            raise


class Layout(NamedTuple):
    """Where the pairs of a table are.

    `key` and `value` are the positions of their columns. Only the first `width` columns have anything. The rows up to
    `header_line` hold no pairs, and `names` are the fields of the header, if there is one. `line_end` is what a line
    feed inside a field was in the file. With `whole_record`, the value is the row as a JSON object.
    """

    separator: str
    key: int = 0
    value: int = 1
    width: int = 2
    header_line: int = 0
    names: tuple[str, ...] = ()
    skips_spaces: bool = False
    line_end: str = "\n"
    whole_record: bool = False


class TableRecords:
    """Reads a record from each row of a table, from `from_line` on. A title, header or blank row has no value."""

    def __init__(self, layout: Layout, from_line: int = 1) -> None:
        self._layout = layout
        self._from_line = from_line
        self._rows = Rows(layout.separator, skips_spaces=layout.skips_spaces)

    @property
    def line(self) -> int:
        return self._rows.line

    def feed(self, text: bytes) -> Iterator[Record]:
        return self._records(self._rows.feed(text))

    def end(self) -> Iterator[Record]:
        return self._records(self._rows.end())

    def _records(self, rows: Iterator[Row]) -> Iterator[Record]:
        layout = self._layout
        key_at, value_at = layout.key, layout.value
        width = -1 if layout.whole_record or max(key_at, value_at) >= layout.width else layout.width
        first_line = max(self._from_line, layout.header_line + 1)
        for row in rows:
            fields, line, last_line, size_bytes, end = row
            if len(fields) == width and line == last_line >= first_line and fields[key_at].strip():  # nearly all rows
                key = fields[key_at].encode("utf-8", "surrogateescape")
                value = fields[value_at].encode("utf-8", "surrogateescape")
                yield tuple.__new__(Record, (key, value, line, last_line, size_bytes, end, *_DEFAULTS))
                continue
            if row.line < self._from_line or (row.is_blank and len(row.fields) < 2):
                continue
            if row.is_blank or row.line <= layout.header_line:
                yield Record(b"", None, row.line, row.last_line, row.size_bytes, row.end, None, self._why_skipped(row))
                continue
            if len(row.fields) <= max(layout.key, layout.value) or any(row.fields[layout.width :]):
                advice = f"a field that contains {name_of(layout.separator)}s must be in double quotes"
                if len(row.fields) == 1:
                    advice = f"if the row is not data, --from-line {row.last_line + 1} starts after it"
                raise Unreadable(
                    f"the row has {count(len(row.fields), 'field')}, but the table has {layout.width}; {advice}",
                    row.line,
                )
            key, value = (_bytes(row.fields[at].replace("\n", layout.line_end)) for at in (layout.key, layout.value))
            remark = ""
            if layout.whole_record:
                value = _json_object(row, layout)
                size_bytes = len(key) + len(value)
                remark = "the row is short: its last members are omitted" if len(row.fields) < layout.width else ""
            yield Record(key, value, row.line, row.last_line, size_bytes, row.end, None, remark)

    def _why_skipped(self, row: Row) -> str:
        if row.is_blank:
            return "skipped: all fields are blank"
        kind = "header" if self._layout.names and row.last_line == self._layout.header_line else "title"
        return f"skipped as a {kind}: {_shown(row, self._layout.separator)}"


def _json_object(row: Row, layout: Layout) -> bytes:
    """Return a row as JSON. Every member is a string, because a table has no types: 007 may be a name."""
    fields = (field.replace("\n", layout.line_end) for field in row.fields[: layout.width])
    try:
        return json.dumps(dict(zip(layout.names, fields, strict=False)), ensure_ascii=False).encode()
    except UnicodeEncodeError:
        raise Unreadable("--record needs text, but the row is not UTF-8: specify its --encoding", row.line) from None


def _bytes(field: str) -> bytes:
    return field.encode("utf-8", "surrogateescape")


def _shown(row: Row, separator: str) -> str:
    return excerpt(_bytes(separator.join(row.fields)))


def name_of(separator: str) -> str:
    """Return what a separator is called, such as `comma`."""
    return next(name for name, char in SEPARATORS.items() if char == separator)


def layout_of(
    rows: Sequence[Row],
    separator: str,
    *,
    key: str = "",
    value: str = "",
    header: bool | None = None,
    from_line: int = 1,
    whole_record: bool = False,
) -> Layout:
    """Find out where a table that begins with these rows has its pairs.

    `key` and `value` are the columns that were asked for: a name, or a number from 1 on. `header` says whether there is
    a header; otherwise only the names of the columns show one. Raises Unreadable if it can't be told which columns to
    take, or whether a row from `from_line` on is a title, a header or a pair.
    """
    title = _title(rows)
    filled = [row for row in rows if not row.is_blank and row.line > title]
    if not filled:  # a title needs a table below it
        title, filled = 0, [row for row in rows if not row.is_blank]
    if not filled:
        return Layout(separator)
    usual = Counter(len(row.fields) for row in filled).most_common(1)[0][0]
    whole = [row for row in filled if len(row.fields) == usual]
    width = max(2, *(at + 1 for row in whole for at, field in enumerate(row.fields) if field.strip()))
    wanted = [name for name in (key, value) if name and not name.isdecimal()]
    head = _header(filled, wanted, header)
    names = tuple(field.strip() for field in head.fields) if head else ()
    columns = [_column(name, names, width) for name in (key, value)]
    if whole_record:
        if head is None:
            raise Unreadable("--record needs column names: use --header if the first row has them")
        width = max(width, *(at + 1 for at, name in enumerate(names) if name))
        names = _member_names(head, width)
        columns[1] = 1  # as in any table, a row with a single field is not a record
    if columns == [None, None] and {"key", "value"} <= set(map(str.casefold, names)):
        columns = [_column(name, names, width) for name in ("key", "value")]
    if width == 2 and None in columns:  # the other one, or both in their order
        given = next((column for column in columns if column is not None), None)
        columns = [0, 1] if given is None else [1 - given if column is None else column for column in columns]
    if columns[0] is None or columns[1] is None:
        shown = ", ".join(names[:width] or filled[0].fields[:width])
        raise Unreadable(
            f"the table has {width} columns ({shown}): select two by name or number, such as --key 1 --value 2, "
            "or store whole rows with --key 1 --record"
        )
    layout = Layout(
        separator, columns[0], columns[1], width, head.last_line if head else title, names, whole_record=whole_record
    )
    above = [row for row in rows if row.line <= layout.header_line and row is not head and _may_be_pair(row, layout)]
    if header is False and above:
        return layout._replace(header_line=above[0].line - 1)
    for row in above:
        # Above a header, a row with empty fields is a title that a spreadsheet has padded.
        is_title = head is not None and (wanted or _filled_fields(row) < width)
        if not is_title and row.line >= from_line:
            raise Unreadable(
                f"{_shown(row, separator)} may be data or a title: --no-header stores every row, "
                f"--from-line {head.line if head else filled[0].line} skips the title",
                row.line,
            )
    first = filled[0]
    if head is None and header is None and first.line >= from_line and _may_be_header(first, layout):
        advice = "specify --header or --no-header"
        raise Unreadable(f"{_shown(first, separator)} may be a header or data: {advice}", first.line)
    return layout


def _member_names(head: Row, width: int) -> tuple[str, ...]:
    """Return a JSON member name for each column: its name, or its number if it has none. Raises Unreadable."""
    fields = [*head.fields, *[""] * width][:width]
    names = tuple(field.strip() or str(number) for number, field in enumerate(fields, 1))
    name, uses = Counter(names).most_common(1)[0]
    if uses > 1:
        raise Unreadable(f"{uses} columns are named {excerpt(_bytes(name))}: rename them to use --record", head.line)
    return names


def _may_be_pair(row: Row, layout: Layout) -> bool:
    return not row.is_blank and len(row.fields) > max(layout.key, layout.value) and not any(row.fields[layout.width :])


def _may_be_header(row: Row, layout: Layout) -> bool:
    """Only a number other than a year shows that a full row is data. A row that can't be a pair fails later."""
    fields = [field.strip() for field in row.fields[: layout.width]]
    has_number = any(_is_number(field) and not re.fullmatch(r"(19|20)\d\d", field) for field in fields)
    return _may_be_pair(row, layout) and not (has_number and fields[layout.key])


def _filled_fields(row: Row) -> int:
    return sum(bool(field.strip()) for field in row.fields)


def _column(wanted: str, names: Sequence[str], width: int) -> int | None:
    """Return the position of a column; None if no column is wanted. Raises Unreadable if there is none like this."""
    if not wanted:
        return None
    for same in (str, str.casefold):
        if same(wanted.strip()) in [same(name) for name in names]:
            return [same(name) for name in names].index(same(wanted.strip()))
    if wanted.isdecimal() and 0 < int(wanted) <= width:
        return int(wanted) - 1
    shown = f"only {', '.join(name for name in names if name)}" if names else f"{width} columns without names"
    raise Unreadable(f"there is no column {show_word(_bytes(wanted))}, {shown}")


def _title(rows: Sequence[Row]) -> int:
    """Return the last line of a title: rows with one field that has anything, and then a blank one. 0 is none."""
    for number, row in enumerate(rows[:TITLES_MAX]):
        if row.is_blank:
            return row.last_line if number else 0
        if _filled_fields(row) > 1:
            return 0
    return 0


def _header(filled: Sequence[Row], wanted: Sequence[str], stated: bool | None) -> Row | None:
    """Return the row with the columns' names, if there is one.

    That is a row with the `wanted` names, or with `key` and `value`; the rows above it are a title. Otherwise it is the
    first row, if that was `stated`. Raises Unreadable if the wanted names aren't there.
    """
    if stated is False:
        return None
    for row in filled[:TITLES_MAX]:
        names = {field.strip().casefold() for field in row.fields}
        if {name.strip().casefold() for name in wanted or ("key", "value")} <= names:
            return row
    first = filled[0]
    there = {field.strip().casefold() for field in first.fields}
    for name in wanted:
        if name.strip().casefold() not in there:
            shown = ", ".join(field for field in first.fields if field.strip())
            raise Unreadable(f"there is no column {show_word(_bytes(name))} in the first row: {shown}")
    return first if stated else None


def likely_header(text: bytes, *, is_whole: bool) -> int:
    """Return the line that looks like the header of two tab-separated columns, or 0.

    It has `key` and `value`; or it is the first, and has usual names only, or a name with only numbers below it.
    """
    rows = [row for row in first_rows(text, "\t", is_whole=is_whole) if len(row.fields) == 2]
    if len(rows) < 2:
        return 0
    if head := _header(rows, (), None):
        return head.line
    first, *others = rows
    names = {field.strip().casefold() for field in first.fields}
    if len(names) < 2 or "" in names or any(map(_is_number, names)):
        return 0
    has_numbers = len(others) > 1 and any(all(_is_number(row.fields[at]) for row in others) for at in (0, 1))
    return first.line if has_numbers or names <= USUAL_NAMES else 0


def _is_number(text: str) -> bool:
    try:
        float(text.replace(",", "."))
    except ValueError:
        return False
    return True


def separator_of(text: bytes, *, is_whole: bool) -> str | None:
    """Return what separates the fields of a table that begins with `text`; None if nothing.

    It is what gives most rows the same number of fields. Raises Unreadable if several do so equally well.
    """
    scores: dict[str, float] = {}
    for separator in SEPARATORS.values():
        if separator.encode() not in text:
            continue
        rows = first_rows(text, separator, is_whole=is_whole)
        counts = Counter(len(row.fields) for row in rows if not row.is_blank)
        usual, number = counts.most_common(1)[0] if counts else (1, 0)
        if usual > 1:
            scores[separator] = number / counts.total()
    if not scores:
        return None
    best = [separator for separator, score in scores.items() if score == max(scores.values())]
    if len(best) > 1:
        names = " or ".join(f"--separator {name_of(separator)}" for separator in best)
        raise Unreadable(f"the field separator is ambiguous: specify {names}")
    return best[0]


_QUOTED = re.compile(rb'"[^"]*"')


def has_spaces_after(text: bytes, separator: str) -> bool:
    """Whether a space follows every separator that isn't in quotes or before them, as people type `a, b`."""
    mark, rest = separator.encode(), _QUOTED.sub(b'"', text)
    return 0 < rest.count(mark) - rest.count(mark + b'"') == rest.count(mark + b" ")


def first_rows(text: bytes, separator: str, *, is_whole: bool, skips_spaces: bool = False) -> list[Row]:
    """Return the complete rows of a table's beginning, up to the first that can't be read."""
    rows, found = Rows(separator, skips_spaces=skips_spaces), []
    with suppress(Unreadable):
        for row in rows.feed(text):
            found.append(row)
        for row in rows.end() if is_whole else ():
            found.append(row)
    return found
