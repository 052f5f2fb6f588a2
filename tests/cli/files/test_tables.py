"""Tables: rows with quotes, and which columns hold the pairs."""

from __future__ import annotations

import csv
import io
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.cli.files.records import Unreadable
from raftkv.cli.files.tables import (
    Layout,
    Row,
    Rows,
    TableRecords,
    first_rows,
    has_spaces_after,
    layout_of,
    separator_of,
)

FIELDS = st.text(st.characters(exclude_categories=["Cs"], exclude_characters="\0"), max_size=6)


def rows_of(text: str, separator: str = ",") -> list[Row]:
    return first_rows(text.encode(), separator, is_whole=True)


def pairs(text: str, layout: Layout, from_line: int = 1) -> list[tuple[bytes, bytes | None]]:
    reader = TableRecords(layout, from_line)
    return [record[:2] for record in [*reader.feed(text.encode()), *reader.end()] if record.value is not None]


@pytest.mark.long
@given(rows=st.lists(st.lists(FIELDS, min_size=2, max_size=3), max_size=4), cut=st.integers(0, 60))
def test_what_python_writes_is_read_however_it_arrives(rows: list[list[str]], cut: int) -> None:
    text = io.StringIO(newline="")
    csv.writer(text, lineterminator="\r\n").writerows(rows)
    data = text.getvalue().encode()
    reader = Rows(",")
    found = [*reader.feed(data[:cut]), *reader.feed(data[cut:]), *reader.end()]
    assert [row.fields for row in found] == rows


def test_a_quote_inside_an_unquoted_field_opens_nothing() -> None:
    found = rows_of('1,"two\nlines",5" disk\n2,b,x\n3,d,3" disk\n')
    assert [row.fields for row in found] == [["1", "two\nlines", '5" disk'], ["2", "b", "x"], ["3", "d", '3" disk']]


def test_a_row_may_go_over_lines() -> None:
    found = rows_of('a,"1\n""2""\n\n3"\nb,x\n')
    assert found == [Row(["a", '1\n"2"\n\n3'], 1, 4, 15, 15), Row(["b", "x"], 5, 5, 4, 19)]


@pytest.mark.parametrize(
    ("text", "line", "why"),
    [
        ('a,1\nb,"2\nc,3\n', 2, "a quote that opens here is never closed"),
        ('a,"1"2\n', 1, "',' expected after '\"'"),
        ("a,1\nb\n", 2, "the row has 1 field, but the table has 2"),
        (
            "a,1\nb,2,3\n",
            2,
            "the row has 3 fields, but the table has 2; a field that contains commas must be in double quotes",
        ),
    ],
)
def test_what_is_no_row(text: str, line: int, why: str) -> None:
    with pytest.raises(Unreadable) as caught:
        pairs(text, Layout(","))
    assert (caught.value.line, why in str(caught.value)) == (line, True), caught.value


@pytest.mark.parametrize(
    ("text", "columns", "header_line"),
    [
        ("a,1\nb,2\n", (0, 1), 0),
        ("key,value\na,x\n", (0, 1), 1),
        ("Value , KEY\nx,a\n", (1, 0), 1),
        ("id,value,key,\n1,x,a,\n", (2, 1), 1),
        ("My table,\n,\nkey,value\na,1\n", (0, 1), 3),
        ("My table\n\na,1\nb,2\n", (0, 1), 2),
        ("a,1,,\nb,2,,\n", (0, 1), 0),  # columns without anything
        ("", (0, 1), 0),
    ],
)
def test_columns_that_are_recognised(text: str, columns: tuple[int, int], header_line: int) -> None:
    found = layout_of(rows_of(text), ",")
    assert (found.key, found.value) == columns
    assert found.header_line == header_line


@pytest.mark.parametrize("text", ["a,x\nb,y\n", "id,email\n1,a@b\n2,c@d\n", "name,email\n", "land,2024\n", ",0\na,1\n"])
def test_a_first_row_that_may_be_a_header_needs_an_option(text: str) -> None:
    with pytest.raises(Unreadable, match="specify --header or --no-header"):
        layout_of(rows_of(text), ",")
    assert [layout_of(rows_of(text), ",", header=header).header_line for header in (False, True)] == [0, 1]
    assert layout_of(rows_of(text), ",", from_line=2).header_line == 0


TABLE = "id,Name,e-mail\n1,Ada,a@b\n2,Bob,c@d\n"


@pytest.mark.parametrize(("key", "value"), [("a", "c"), ("c", "a")])
def test_a_named_column_that_the_rows_lack(key: str, value: str) -> None:
    text = "a,b,c\n1,2\n3,4\n5,6\n"
    with pytest.raises(Unreadable, match="the row has 2 fields"):
        pairs(text, layout_of(rows_of(text), ",", key=key, value=value))


def test_columns_by_name_and_number() -> None:
    rows = rows_of(TABLE)
    for names in (("id", "e-mail"), ("ID", "E-Mail "), ("1", "3")):
        assert pairs(TABLE, layout_of(rows, ",", key=names[0], value=names[1], header=True)) == [
            (b"1", b"a@b"),
            (b"2", b"c@d"),
        ]
    without = layout_of(rows, ",", key="1", value="2", header=False)
    assert pairs(TABLE, without) == [(b"id", b"Name"), (b"1", b"Ada"), (b"2", b"Bob")]
    assert pairs(TABLE, layout_of(rows, ",", key="1", value="2", from_line=3), 3) == [(b"2", b"Bob")]


@pytest.mark.parametrize(
    ("options", "why"),
    [
        ({}, "the table has 3 columns (id, Name, e-mail): select two by name or number"),
        ({"key": "id"}, "the table has 3 columns"),
        ({"key": "id", "value": "mail"}, "there is no column mail in the first row: id, Name, e-mail"),
        ({"key": "1", "value": "4", "header": True}, "there is no column 4, only id, Name, e-mail"),
        ({"key": "1", "value": "4", "header": False}, "there is no column 4, 3 columns without names"),
    ],
)
def test_columns_that_are_not_there(options: dict[str, Any], why: str) -> None:
    with pytest.raises(Unreadable) as caught:
        layout_of(rows_of(TABLE), ",", **options)
    assert why in str(caught.value)


def test_of_two_columns_one_name_is_enough() -> None:
    rows = rows_of("id,email\n1,a@b\n")
    assert layout_of(rows, ",", value="id")[1:3] == (1, 0)
    assert layout_of(rows, ",", key="id")[1:3] == (0, 1)


@pytest.mark.parametrize(
    ("text", "separator"),
    [
        (b"a,1\nb,2\n", ","),
        (b"a;1,5\nb;2\n", ";"),
        (b'a|"x|y"\nb|2\n', "|"),
        (b"a\t1, 2\nb\t3\n", "\t"),
        (b"just text\n", None),
        (b"", None),
    ],
)
def test_separators(text: bytes, separator: str | None) -> None:
    assert separator_of(text, is_whole=True) == separator


def test_two_separators_that_may_both_be_meant() -> None:
    with pytest.raises(Unreadable, match="--separator comma or --separator semicolon"):
        separator_of(b"a;1,5\nb;2,5\n", is_whole=True)


def test_spaces_after_separators() -> None:
    assert has_spaces_after(b'a, 1\nb,"x,y"\nc, 3\n', ",")
    assert not has_spaces_after(b"a, 1\nb,2\n", ",")
    assert not has_spaces_after(b'a,"1"\n', ",")
    assert pairs("a, 1\n", Layout(",", skips_spaces=True)) == [(b"a", b"1")]


def test_rows_of_separators_are_no_pairs() -> None:
    assert pairs("a,1\n,\n , \n\nb,2\n,\n", Layout(",")) == [(b"a", b"1"), (b"b", b"2")]
