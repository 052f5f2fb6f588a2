"""Output formats for command results: plain (exact), json (one object per line) and table (human-readable).

Each entry of the command table specifies its `Forms`: pure functions from a result to lines, which `printers.py`
writes.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Self
from unicodedata import category, east_asian_width

from msgspec import Struct

from raftkv.cli.interpreter.words import escape_bytes, quote_word

LINE_END = "\N{DOWNWARDS ARROW WITH CORNER LEFTWARDS}"
CELL_CHARS_MAX = 200
"""The table format truncates keys and values that are longer than this."""

KEY_COLUMNS = 24
"""The width of the key column when pairs are streamed, except on a terminal."""

OutputLines = Iterable[str | bytes]
"""Lines of output without their line ends. Bytes are written unchanged, except to a terminal."""

UNICODE_CONTROLS = (*range(0x80, 0xA0), 0x61C, 0x200E, 0x200F, *range(0x2028, 0x202F), *range(0x2066, 0x206A))
"""The C1 controls, the line and paragraph separators, and the characters that reorder text."""
_FOR_TERMINALS = {
    **{chr(code): f"\\x{code:02x}" for code in range(0x20) if chr(code) not in "\t\n"},
    **{chr(code): f"\\u{code:04x}" for code in (0x7F, *UNICODE_CONTROLS)},
}
_CONTROL = re.compile(f"[{''.join(_FOR_TERMINALS)}]")


class Coloured(bytes):
    """A line whose only control sequences are RaftKV's own."""


def for_terminal(line: bytes) -> bytes:
    """Escape whatever a terminal would act on, except tabs and line feeds. JSON keeps its meaning."""
    if isinstance(line, Coloured):
        return line
    return _CONTROL.sub(lambda found: _FOR_TERMINALS[found[0]], line.decode("utf-8", "backslashreplace")).encode()


class Forms(Struct, frozen=True):
    """How the result of a command is shown in each output format.

    A result that arrives in parts, such as the pairs of Scan, is shown part by part: the functions then take one part.
    """

    plain: Callable[[Any], OutputLines]
    json: Callable[[Any], Mapping[str, Any]] | None  # None: as plain
    table: Callable[[Any], OutputLines] | None = None  # None: as plain
    coloured: Callable[[str], str] | None = None  # a line of the table on a terminal with colours
    terminal: Callable[[Any], OutputLines] | None = None  # the table, if it is shown on a terminal; None: as table
    terminator: bytes = b"\n"

    def lines(self, result: Any, form: str, *, colours: bool = False, columns: int | None = None) -> Iterable[bytes]:
        """Return the lines of `result` in the output format `form`: plain, json or table.

        A table is fitted to a window of `columns` columns; that is None if the output is not a terminal.
        """
        if form == "json" and self.json is not None:
            return [_json(self.json(result))]
        if form == "table" and columns:
            return self.in_window(self.rows(result), columns, colours)
        lines = (self.table or self.plain)(result) if form == "table" else self.plain(result)
        return [line if isinstance(line, bytes) else line.encode() for line in lines]

    def rows(self, result: Any) -> list[str | bytes]:
        """Return the table of `result` for a terminal, before it is fitted to the window."""
        return list((self.terminal or self.table or self.plain)(result))

    def in_window(self, rows: Sequence[str | bytes], columns: int, colours: bool) -> Iterable[bytes]:
        """Yield the lines that show `rows` in a window. The pairs among them share a key column."""
        _fit_key_column([row for row in rows if isinstance(row, PairRow)], columns)
        for row in rows:
            if isinstance(row, bytes):
                yield row
                continue
            for part in row.in_window(columns) if isinstance(row, Row) else (row,):
                if colours and self.coloured is not None and not _CONTROL.search(part):
                    yield Coloured(self.coloured(part).encode())
                else:
                    yield part.encode()


def _json(value: Mapping[str, Any]) -> bytes:
    import json

    return json.dumps(value, ensure_ascii=False).encode("utf-8")


def json_bytes(data: bytes) -> str | dict[str, str]:
    """Return bytes as a JSON value: a string if they are UTF-8, else {"b64": …}."""
    try:
        return data.decode("utf-8")
    except UnicodeDecodeError:
        import base64

        return {"b64": base64.b64encode(data).decode("ascii")}


def printable(data: bytes) -> str:
    """Return bytes as text for a terminal: UTF-8 is kept, and control characters are escaped."""
    text = data.decode("utf-8", "backslashreplace")
    return text if text.isprintable() else "".join(map(_printable_char, text))


def as_typed(data: bytes) -> str:
    """Return a word that the shell reads back as `data`. Letters of any script stay, and invisible ones are escaped."""
    chars = [(char, char.encode("utf-8", "surrogateescape")) for char in data.decode("utf-8", "surrogateescape")]
    kept = [not char.isascii() and char.isprintable() for char, _ in chars]
    masked = b"".join(b"a" if is_kept else raw for (_, raw), is_kept in zip(chars, kept, strict=True))
    if quote_word(masked) == masked:
        return data.decode()
    inside = (
        char if is_kept else quote_word(b" " + raw)[2:-1].decode()
        for (char, raw), is_kept in zip(chars, kept, strict=True)
    )
    return f'"{"".join(inside)}"'


def cell(data: bytes, line_end: str = "\\n") -> str:
    """Return bytes as a table cell, truncated if they are long. The other output formats never truncate."""
    text = line_end.join(map(printable, data[:CELL_CHARS_MAX].split(b"\n")))
    if len(data) <= CELL_CHARS_MAX and len(text) <= CELL_CHARS_MAX:
        return text
    return f"{text[:CELL_CHARS_MAX]}… ({len(data)} bytes)"


def _printable_char(char: str) -> str:
    return char if char.isprintable() else char.encode("unicode_escape").decode("ascii")


def width_of(text: str) -> int:
    """Return how many columns of a terminal a text takes."""
    if text.isascii():
        return len(text)
    return sum(0 if category(char) in ("Mn", "Me", "Cf") else 1 + (east_asian_width(char) in "WF") for char in text)


def _padded(text: str, width: int) -> str:
    return text + " " * (width - width_of(text))


class Row(str):
    """A line of a table. Each cell is padded to the width of its column, and two spaces separate the columns."""

    _cells: Sequence[str]
    _widths: Sequence[int]

    def __new__(cls, cells: Sequence[str], widths: Sequence[int]) -> Self:
        row = super().__new__(cls, "  ".join(map(_padded, cells, widths)).rstrip())
        row._cells, row._widths = cells, widths
        return row

    def in_window(self, columns: int) -> list[str]:
        """Return the lines that show the row in a window. In a narrow one the widest column is below the others."""
        if sum(self._widths) + 2 * len(self._widths) - 2 <= columns:
            return [self]
        widest = self._widths.index(max(self._widths))
        others = [position for position in range(len(self._cells)) if position != widest]
        first = Row([self._cells[position] for position in others], [self._widths[position] for position in others])
        return [str(first), *(f"    {line}" for line in _word_wrapped(self._cells[widest], columns - 4))]


def _word_wrapped(text: str, columns: int) -> list[str]:
    """Wrap a text into lines of at most `columns` columns. A longer word has a line of its own."""
    lines = [""]
    for word in text.split(" "):
        if lines[-1] and width_of(lines[-1]) + 1 + width_of(word) > columns:
            lines.append(word)
        else:
            lines[-1] += f" {word}" if lines[-1] else word
    return lines


class Paragraph(Row):
    """A line of prose among the rows of a table."""

    def __new__(cls, text: str) -> Self:
        return super().__new__(cls, (text,), (0,))

    def in_window(self, columns: int) -> list[str]:
        """Wrap the text with a hanging indent. It stays one string, so that it gets one colour."""
        from raftkv.cli.output.folding import fill

        return [fill(self, max(columns, 20), 4)]


class PairRow(Row):
    """A key and its value in a streamed table. `_fit_key_column` sets the width of the key."""

    def in_window(self, columns: int) -> list[str]:
        """Return the lines that show the pair. A long key gets its own line, and a long value is truncated."""
        (key, value), (key_room, _) = self._cells, self._widths
        room = max(1, columns - key_room - 2)
        if width_of(value) > room:
            value = value[: room - 1]
            while width_of(value) >= room:
                value = value[:-1]
            value += "…"
        if width_of(key) > key_room:
            return [key, " " * (key_room + 2) + value]
        return [f"{_padded(key, key_room)}  {value}".rstrip()]


def _fit_key_column(rows: Sequence[PairRow], columns: int) -> None:
    """Make the key column as wide as the longest key that leaves the values their width, or a quarter of the window."""
    keys, values = ([width_of(row._cells[at]) for row in rows] for at in (0, 1))
    room = columns - 2 - min(max(values, default=0), columns // 4)
    width = max((width for width in keys if width <= room), default=2)
    for row in rows:
        row._widths = width, 0


def pair_row(key: bytes, value: bytes | None) -> PairRow:
    """Return a key and its value as a row. A line end in the value is an arrow: `\\n` could be two characters of it."""
    return PairRow((cell(key), "(nil)" if value is None else cell(value, LINE_END)), (KEY_COLUMNS, 0))


def table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> list[Row]:
    """Lay out a header and rows of cells as lines with aligned columns, two spaces between them."""
    lines = [tuple(header), *map(tuple, rows)]
    widths = tuple(max(map(width_of, column)) for column in zip(*lines, strict=True))
    return [Row(cells, widths) for cells in lines]


def ranges(numbers: Sequence[int]) -> str:
    """Format numbers, with consecutive ones as ranges: `[0, 1, 2, 5]` becomes `0-2,5`."""
    parts: list[str] = []
    ordered = sorted(numbers)
    start = 0
    for position, number in enumerate(ordered):
        if position + 1 == len(ordered) or ordered[position + 1] != number + 1:
            parts.append(str(number) if position == start else f"{ordered[start]}-{number}")
            start = position + 1
    return ",".join(parts)


def shards_text(numbers: Sequence[int]) -> str:
    return f"{'shard' if len(numbers) == 1 else 'shards'} {ranges(numbers)}"


# ---- what most commands show


def one_line_of(template: str) -> Forms:
    """Return the output formats of a command that prints one line once it has succeeded.

    `{name}` in `template` stands for a field of its result (`Done`), as in `OK {txid}`.
    The json format shows all fields.
    """
    return Forms(
        plain=lambda done: [template.format_map(done.fields)],
        json=lambda done: {"ok": True, **done.fields},
    )


OK = one_line_of("OK")

TEXT = Forms(plain=lambda result: [result.text], json=None)
"""How help and other human-readable text is printed: the same in all output formats."""

LINES = Forms(plain=lambda line: [line], json=None)
"""How a line of an Export is printed: as it is, in all output formats."""


# ---- keys and values


def value_lines(value: bytes) -> list[str]:
    """Return a value as lines for a terminal. Line ends and tabs are shown as such, and not as `\\n` and `\\t`."""
    return ["\t".join(map(printable, line.split(b"\t"))) for line in value.split(b"\n")]


def terminal_value_lines(value: bytes) -> Sequence[str]:
    """Like `value_lines`, but a JSON object or array is indented."""
    from raftkv.cli.output.json_values import indented

    lines = indented(value)
    return value_lines(value) if lines is None else [_JsonLine(printable(line.encode())) for line in lines]


class _JsonLine(str):
    """A line of an indented JSON value."""


def coloured_json(line: str) -> str:
    from raftkv.cli.output.json_values import coloured

    return coloured(line) if isinstance(line, _JsonLine) else line


def pair_line(pair: tuple[bytes, bytes]) -> list[bytes]:
    key, value = pair
    return [escape_bytes(key) + b"\t" + escape_bytes(value)]


def _pair_object(pair: tuple[bytes, bytes]) -> Mapping[str, Any]:
    key, value = pair
    return {"key": json_bytes(key), "value": json_bytes(value)}


PAIRS = Forms(plain=pair_line, json=_pair_object, table=lambda pair: [pair_row(*pair)])
"""How Scan prints one key and its value."""


def json_score(score: float) -> float | str:
    """Return a score as a JSON value. JSON has no infinite numbers, so they are the strings "inf" and "-inf"."""
    return score if math.isfinite(score) else str(score)
