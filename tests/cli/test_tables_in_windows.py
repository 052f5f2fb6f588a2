"""Tables for people in windows of any width: columns stay where they are, and nothing is wider than the window."""

from __future__ import annotations

import asyncio
import io
import json
import string
from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.cli.kv.strings import VALUE
from raftkv.cli.output.forms import PAIRS, table, width_of
from raftkv.cli.output.printers import FITTED_ROWS, Printer
from raftkv.cli.output.results import Found, Pairs


def shown(key: bytes, value: bytes, columns: int | None) -> list[str]:
    return [line.decode() for line in PAIRS.lines((key, value), "table", columns=columns)]


def scanned(pairs, columns: int, monkeypatch, is_terminal: bool = True) -> list[str]:
    async def stream():
        for pair in pairs:
            if isinstance(pair, Exception):
                raise pair
            yield pair

    monkeypatch.setenv("COLUMNS", str(columns))
    out = io.BytesIO()
    out.isatty = lambda: is_terminal
    with suppress(TimeoutError):
        asyncio.run(Printer("table", out).show(Pairs(stream()), PAIRS))
    return out.getvalue().decode().splitlines()


def test_the_key_column_fits_the_longest_key_that_leaves_room_for_values(monkeypatch) -> None:
    pairs = [(b"k", b"v"), ("日本".encode(), b"v" * 25), (b"k" * 30, b"v"), (b"k" * 70, b"v")]
    assert scanned(pairs, 80, monkeypatch) == [
        *("k" + " " * 31 + "v", "日本" + " " * 28 + "v" * 25, "k" * 30 + "  v"),
        *("k" * 70, " " * 32 + "v"),
    ]
    assert [line.index("v") for line in scanned(pairs[::2] + pairs[3:], 120, monkeypatch)] == [72] * 3


def test_a_pipe_keeps_the_fixed_key_column(monkeypatch) -> None:
    assert scanned([(b"k", b"v"), (b"k" * 30, b"v")], 80, monkeypatch, False) == [
        "k" + " " * 25 + "v",
        "k" * 30 + "  v",
    ]


def test_rows_that_are_held_back_are_printed_before_an_error(monkeypatch) -> None:
    pairs = [(b"%04d" % number, b"v") for number in range(FITTED_ROWS + 3)]
    assert scanned([*pairs, TimeoutError()], 80, monkeypatch) == [f"{key.decode()}  v" for key, _ in pairs]


def value_on_terminal(value: bytes, colours: bool = False) -> str:
    return b"\n".join(VALUE.lines(Found(b"k", value, 1), "table", columns=80, colours=colours)).decode()


@pytest.mark.long
@given(
    st.recursive(
        st.none() | st.integers() | st.text(string.printable),
        lambda inner: st.lists(inner) | st.dictionaries(st.text(string.printable), inner),
        max_leaves=8,
    )
)
def test_json_is_indented_as_by_the_standard_library(value) -> None:
    assert value_on_terminal(json.dumps([value]).encode()) == json.dumps([value], indent=2)


def test_json_keeps_its_numbers_escapes_and_duplicates_and_escapes_control_characters() -> None:
    value = '{"a":1.10,"a":[ ],"\\u00e9":"\x9b\u202e"}'.encode()
    assert value_on_terminal(value) == '{\n  "a": 1.10,\n  "a": [],\n  "\\u00e9": "\\x9b\\u202e"\n}'
    assert value_on_terminal(b'{"a": "b", "c": 1}', colours=True).splitlines()[1:3] == [
        '  \x1b[34m"a"\x1b[0m: \x1b[32m"b"\x1b[0m,',
        '  \x1b[34m"c"\x1b[0m: \x1b[36m1\x1b[0m',
    ]
    assert list(VALUE.lines(Found(b"k", b'{"a":1}', 1), "table")) == [b'{"a":1}']


@pytest.mark.parametrize(
    "value", [b'{"a": 1', b"12", b'"a"', b"{user}:1", b"[" * 40 + b"1" + b"]" * 40, b"[" * 9999], ids=len
)
def test_other_values_are_shown_as_they_are(value: bytes) -> None:
    assert value_on_terminal(value, colours=True) == value.decode()


def test_a_long_value_is_cut_at_the_edge_of_the_window() -> None:
    (line,) = shown(b"k", b"x" * 100, 80)
    assert line == "k  " + "x" * 76 + "…"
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
    assert shown(b"k", b"1\n2\\n", 80) == ["k  1↵2\\n"]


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
