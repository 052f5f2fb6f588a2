"""Pairs in JSON of three shapes, whole and in parts; and what is said of what is none."""

from __future__ import annotations

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.cli.files.json_pairs import JsonRecords, Shape, encode_jsonl
from raftkv.cli.files.records import Unreadable
from raftkv.cli.interpreter.lines import LINE_BYTES_MAX
from tests.cli.files.reading import read_json
from tests.cli.strategies import ANY


def pairs(shape: Shape, text: str, key: str = "key", value: str = "value") -> list[tuple[bytes, bytes | None]]:
    whole = read_json(JsonRecords(shape, key, value), text.encode())
    in_parts = read_json(JsonRecords(shape, key, value), text.encode(), 1)
    assert [record[:3] for record in in_parts] == [record[:3] for record in whole]
    return [(record.key, record.value) for record in whole]


@pytest.mark.long
@given(key=ANY, value=ANY, expires=st.none() | st.integers(0, 1 << 50))
def test_any_bytes_come_back_from_one_line(key: bytes, value: bytes, expires: int | None) -> None:
    line = encode_jsonl(key, value, expires)
    assert b"\n" not in line
    (record,) = read_json(JsonRecords(Shape.OBJECTS), line)
    assert (record.key, record.value, record.expires_ms) == (key, value, expires)


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ('"b"', b"b"),
        ('{"b64": "/w=="}', b"\xff"),
        ('{"b64": ""}', b""),
        ("null", None),
        ("1.10", b"1.10"),
        ("123456789012345678901234567890", b"123456789012345678901234567890"),
        ("true", b"true"),
        ('{"a": [1, 2.0],  "b64": ""}', b'{"a": [1, 2.0],  "b64": ""}'),
        ("[]", b"[]"),
    ],
)
def test_values_of_other_programs(text: str, value: bytes | None) -> None:
    assert pairs(Shape.OBJECTS, f'{{"value" : {text} , "more": [{{}}], "key":"a"}}') == [(b"a", value)]
    assert pairs(Shape.ARRAY, f'[{{"key": "a", "value": {text}}}]') == [(b"a", value)]
    assert pairs(Shape.MEMBERS, f'{{"a": {text}}}') == [(b"a", value)]


def test_objects_one_after_another_on_any_lines() -> None:
    text = '{"key": "a",\n "value": "1"}\n\n{"key": "b", "value": "2"} {"key": "c", "value": "3"}\n'
    found = read_json(JsonRecords(Shape.OBJECTS), text.encode())
    assert [(record.key, record.line, record.lines_read) for record in found] == [
        (b"a", 1, 2),
        (b"b", 4, 3),  # c stands on the same line
        (b"c", 4, 4),
    ]


def test_members_by_name() -> None:
    text = '{"id": 5, "email": "a@b"}\n{"email": null, "id": 6}'
    assert pairs(Shape.OBJECTS, text, "id", "email") == [(b"5", b"a@b"), (b"6", None)]


@pytest.mark.parametrize("shape", [Shape.ARRAY, Shape.MEMBERS])
def test_a_document_may_be_indented_or_minified(shape: Shape) -> None:
    if shape is Shape.ARRAY:
        document: object = [{"key": "a", "value": "1"}, {"key": "b", "value": "2"}]
    else:
        document = {"a": "1", "b": "2"}
    for text in (json.dumps(document), json.dumps(document, indent=2), json.dumps(document, separators=(",", ":"))):
        assert pairs(shape, text) == [(b"a", b"1"), (b"b", b"2")]
    assert pairs(shape, json.dumps(type(document)())) == []


def test_a_document_goes_on_at_a_line() -> None:
    text = b'{\n"a": "1",\n"b": "2", "c": "3",\n"d": "4"\n}\n'
    found = read_json(JsonRecords(Shape.MEMBERS), text)
    assert [record.lines_read for record in found] == [2, 2, 3, 4]
    assert [record.key for record in read_json(JsonRecords(Shape.MEMBERS, from_line=3), text)] == [b"b", b"c", b"d"]


def test_lines_before_the_first_may_hold_anything() -> None:
    text = b'{"key": "a"\nnonsense\n{"key": "c", "value": "3"}\n'
    assert [record.key for record in read_json(JsonRecords(Shape.OBJECTS, from_line=3), text, 5)] == [b"c"]


@pytest.mark.parametrize(
    ("shape", "text", "line", "why"),
    [
        (Shape.OBJECTS, '{"key": "a", "value": "b"', 1, "invalid JSON"),
        (Shape.OBJECTS, '{"key": "a", "value": "b"} x', 1, "invalid JSON: Expecting value at 'x'"),
        (Shape.OBJECTS, '\n{"key": "a",\n"value" "b"}', 3, "Expecting ':' delimiter at '\"b\"}'"),
        (Shape.OBJECTS, "[" * 100_000, 1, "nested too deeply"),
        (Shape.OBJECTS, '["a", "b"]', 1, "expected a JSON object"),
        (Shape.OBJECTS, '{"key": "a"}', 1, 'there is no "value" among the members key; select the members'),
        (Shape.OBJECTS, '{"key": null, "value": "b"}', 1, '"key" is not a valid key: null'),
        (Shape.OBJECTS, '{"key": {"a": 1}, "value": "b"}', 1, '"key" is not a valid key'),
        (Shape.OBJECTS, '{"key": "a", "value": {"b64": "no"}}', 1, '"value" is not {"b64"'),
        (Shape.OBJECTS, '{"key": "a", "value": {"b64": 5}}', 1, '"value" is not {"b64"'),
        (Shape.OBJECTS, '{"key": "\\ud800", "value": "b"}', 1, '"key" contains an unpaired surrogate'),
        (Shape.OBJECTS, '{"key": "a", "value": NaN}', 1, "NaN is not a valid value"),
        (Shape.ARRAY, '[{"key": "a", "value": "b"},]', 1, "trailing comma"),
        (Shape.ARRAY, '[{"key": "a", "value": "b"} {', 1, "a comma is missing"),
        (Shape.ARRAY, '[{"key": "a", "value": "b"}', 1, "unexpected end of input"),
        (Shape.ARRAY, "[\n5]", 2, "expected a JSON object"),
        (Shape.MEMBERS, '{"a": "b"} {', 1, "extra data after the end of the document"),
        (Shape.MEMBERS, '{"a" "b"}', 1, "expected a member name and a colon"),
        (Shape.MEMBERS, "{5: 6}", 1, "expected a member name and a colon"),
    ],
)
def test_what_is_no_pair(shape: Shape, text: str, line: int, why: str) -> None:
    # Python 3.14 parses nesting until the stack is full, so a long text takes minutes if it comes byte by byte.
    for part_bytes in (1 + len(text) // 200, 1000, 1 << 30):
        with pytest.raises(Unreadable) as caught:
            read_json(JsonRecords(shape), text.encode(), part_bytes)
        assert why in str(caught.value)
        assert caught.value.line == line


@pytest.mark.long
def test_a_value_that_never_ends_is_refused_before_it_fills_memory() -> None:
    reader = JsonRecords(Shape.OBJECTS)
    part = b'"x",' * 25_000
    read_bytes = 0
    with pytest.raises(Unreadable, match="a value is longer than"):
        list(reader.feed(b'{"key": ['))
        while read_bytes < 10 * LINE_BYTES_MAX:
            read_bytes += len(part)
            list(reader.feed(part))
    assert read_bytes < 3 * LINE_BYTES_MAX


@pytest.mark.parametrize("ends", [True, False])
def test_a_huge_string_is_passed_over_without_filling_memory(ends: bool) -> None:
    reader = JsonRecords(Shape.OBJECTS)
    records = list(reader.feed(b'{"value": "\\'))
    for _ in range(400):  # each part begins within an escape
        records += reader.feed(b'"' + b"x" * 100_000 + b"\\")
        assert len(reader._text) < 3 * LINE_BYTES_MAX
    if not ends:
        with pytest.raises(Unreadable, match="Unterminated string"):
            list(reader.end())
        return
    records += [*reader.feed(b'n", "key": "big"}\n{"key": "next", "value": "v"}\n'), *reader.end()]
    assert [(each.key, each.line, each.oversize()) for each in records] == [
        (b"big", 1, "the value is larger than 1,048,576 bytes"),
        (b"next", 2, ""),
    ]
