"""Tables for people in windows of any width: columns stay where they are, and nothing is wider than the window."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.cli.output.forms import PAIRS, VALUE, table, width_of
from raftkv.cli.output.results import Found


def shown(key: bytes, value: bytes, columns: int | None) -> list[str]:
    return [line.decode() for line in PAIRS.lines((key, value), "table", columns=columns)]


def test_a_long_key_moves_no_column() -> None:
    assert shown(b"k", b"v", 80) == ["k" + " " * 25 + "v"]
    assert shown("日本".encode(), b"v", 80) == ["日本" + " " * 22 + "v"]
    assert shown(b"k" * 30, b"v", 80) == ["k" * 30, " " * 26 + "v"]
    assert shown(b"k" * 30, b"v", None) == ["k" * 30 + "  v"]
    assert shown(b"k" * 20, b"v" * 20, 40) == ["k" * 20, " " * 20 + "v" * 20]


def test_a_long_value_is_cut_at_the_edge_of_the_window() -> None:
    (line,) = shown(b"k", b"x" * 100, 80)
    assert line == "k" + " " * 25 + "x" * 53 + "…"
    (line,) = shown(b"k", "日".encode() * 60, 80)
    assert 78 <= width_of(line) <= 80


@pytest.mark.long
@given(key=st.binary(max_size=24), value=st.binary(max_size=300), columns=st.integers(40, 200))
def test_no_pair_is_wider_than_the_window(key: bytes, value: bytes, columns: int) -> None:
    lines = shown(key, value, columns)
    assert all(width_of(line) <= max(columns, width_of(lines[0]) if len(lines) > 1 else 0) for line in lines)


@pytest.mark.parametrize(("value", "printed"), [(b"1\n2\\n\t3\x1b\n", "1\n2\\n\t3\\x1b\n\n"), (b"", "\n")])
def test_lines_of_a_value_are_lines_on_a_terminal(value: bytes, printed: str) -> None:
    found = b"".join(line + b"\n" for line in VALUE.lines(Found(b"k", value, 1), "table"))
    assert found.decode() == printed
    assert shown(b"k", b"1\n2\\n", 80) == ["k" + " " * 25 + "1↵2\\n"]


def test_the_widest_column_goes_below_the_others_in_a_narrow_window() -> None:
    rows = table(["ID", "ADDRESS", "STATE"], [["0", "a.long.name.of.a.host:7000", "leader"], ["1", "b:1 c:2", "-"]])
    assert [str(row) for row in rows] == [
        "ID  ADDRESS                     STATE",
        "0   a.long.name.of.a.host:7000  leader",
        "1   b:1 c:2                     -",
    ]
    assert [line for row in rows for line in row.in_window(38)] == [str(row) for row in rows]
    assert [line for row in rows for line in row.in_window(30)] == [
        "ID  STATE",
        "    ADDRESS",
        "0   leader",
        "    a.long.name.of.a.host:7000",
        "1   -",
        "    b:1 c:2",
    ]
