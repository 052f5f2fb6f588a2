"""Wraps messages and lists to the terminal width. It is imported lazily, so that one-shot commands start fast."""

from __future__ import annotations

import os
import re
import textwrap
from typing import IO, Any
from unicodedata import east_asian_width

_BEFORE_TEXT = re.compile(r" *(?:\S+ )*\S+  +(?=\S)| *")
"""Matches what precedes the text of a line of help: the first of two columns, or the indentation."""
TEXT_COLUMNS_MIN = 30


def folded(text: str, stream: IO[Any]) -> str:
    """Word-wrap the lines of `text` that are wider than the terminal `stream`.

    Text in a second column wraps within that column. If `stream` is not a terminal, the text is unchanged.
    """
    try:
        columns = os.get_terminal_size(stream.fileno()).columns
    except (OSError, ValueError):
        columns = 0
    if not columns:
        return text  # not a terminal, or its width is unknown
    return "\n".join(fold(line, columns) for line in text.splitlines())


def fold(line: str, columns: int) -> str:
    """Wrap one line, as `folded` does."""
    columns = max(columns, 2 * TEXT_COLUMNS_MIN)
    if len(line) <= columns:
        return line
    before = _BEFORE_TEXT.match(line)
    assert before is not None
    indent = before.end() if before.end() <= columns - TEXT_COLUMNS_MIN else 6
    return fill(line, columns, indent)


def fill(line: str, columns: int, indent: int) -> str:
    """Word-wrap a line with a hanging indent. textwrap counts a wide character as one column, so it gets a filler."""
    padded = "".join(f"{char}\0" if east_asian_width(char) in "WF" else char for char in line)
    columns -= padded != line  # a break may separate the two
    return textwrap.fill(padded, columns, subsequent_indent=" " * indent, break_on_hyphens=False).replace("\0", "")
