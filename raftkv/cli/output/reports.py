"""Cells and rows that the reports on shards, hot keys, slow requests and clients share."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence

from raftkv.cli.output.forms import Paragraph, Row, as_typed, table, width_of
from raftkv.protocol.cluster_versions import DATABASES_PREFIX

HIDDEN = "(hidden)"
LAST_COLUMNS_MIN = 16
_IN_DATABASE = re.compile(re.escape(DATABASES_PREFIX) + rb"([1-9][0-9]?):(.*)", re.DOTALL)


def key_cell(key: bytes | None) -> str:
    """Return a key as it would be typed, with its Redis database unless that is 0. None is a key that is hidden."""
    if key is None:
        return HIDDEN
    if in_database := _IN_DATABASE.fullmatch(key):
        database, name = in_database.groups()
        return f"{as_typed(name)} (db {int(database)})"
    return f'"{HIDDEN}"' if key == HIDDEN.encode() else as_typed(key)


def clipped(text: str, columns: int) -> str:
    """Shorten a text in the middle, because keys and addresses often differ only at their end."""
    if width_of(text) <= columns:
        return text
    head, tail = text[:columns], text[-columns:]
    while width_of(head) + 1 + width_of(tail) > columns:
        head, tail = (head[:-1], tail) if len(head) > len(tail) else (head, tail[1:])
    return f"{head}…{tail}"


class ClippedRow(Row):
    """A row that takes one line of a window. Its last cell is shortened, and then the widest of the others."""

    def in_window(self, columns: int) -> list[str]:
        widths = list(self._widths)
        excess = sum(widths) + 2 * len(widths) - 2 - columns
        from_last = max(0, min(excess, widths[-1] - LAST_COLUMNS_MIN))
        widths[-1] -= from_last
        for _ in range(excess - from_last):
            widths[widths.index(max(widths))] -= 1
        return [Row([clipped(cell, max(1, width)) for cell, width in zip(self._cells, widths, strict=True)], widths)]


def report(header: Sequence[str], rows: Sequence[Sequence[str]], sentences: Iterable[str]) -> list[str]:
    """Return a table, unless it has no rows, and the sentences below it."""
    lines = [ClippedRow(row._cells, row._widths) for row in table(header, rows)]
    return [*([*lines, ""] if rows else []), *map(Paragraph, sentences)]
