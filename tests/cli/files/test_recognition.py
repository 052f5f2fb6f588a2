"""A file is read by its options, header, name or content, and refused if it has two readings."""

from __future__ import annotations

import json

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftkv.cli.files.dialects import TEXT_HEADER, encode_text, encode_tsv
from raftkv.cli.files.json_pairs import encode_jsonl
from raftkv.cli.files.recognition import FirstPart, Stated, form_named, recognise
from raftkv.cli.files.records import Unreadable
from raftkv.cli.output.forms import PAIRS
from tests.cli.files.reading import Found, read
from tests.cli.strategies import ANY

STORES = st.dictionaries(ANY, ANY, min_size=1, max_size=5)


def test_jsonl_escapes_every_character_as_the_standard_library_does() -> None:
    text = "".join(map(chr, [*range(0x3000), 0xD7FF, 0xE000, 0xFEFF, 0xFFFF, 0x10FFFF]))
    expected = json.dumps({"key": "k", "value": text}, ensure_ascii=False)
    assert encode_jsonl(b"k", text.encode()) == expected.encode()


@pytest.mark.long
@given(store=STORES)
def test_text_and_jsonl_are_always_recognise(store: dict[bytes, bytes]) -> None:
    pairs = sorted(store.items())
    text = b"".join(line + b"\n" for line in [TEXT_HEADER, *(encode_text(*pair) for pair in pairs)])
    assert read(text)[0] == pairs
    assert read(b"".join(encode_jsonl(*pair) + b"\n" for pair in pairs))[0] == pairs


@pytest.mark.release
@settings(max_examples=2000)
@given(store=STORES)
def test_a_tsv_of_export_is_read_as_ever_or_asked_for(store: dict[bytes, bytes]) -> None:
    pairs = sorted(store.items())
    lines = b"".join(encode_tsv(*pair) + b"\n" for pair in pairs)
    assert read(lines, Stated("tsv"))[0] == pairs
    try:
        assert read(lines)[0] == pairs
    except Unreadable as error:
        assert "--format" in str(error)


@pytest.mark.parametrize("value", [b'{"a": "b"}', b'say "hi"', b'"a" b', b"note: x", b"a=b", "Zoë".encode(), b""])
def test_an_export_with_one_reading_needs_no_option(value: bytes) -> None:
    assert read(encode_tsv(b"k", value) + b"\n")[0] == [(b"k", value)]


@pytest.mark.parametrize("value", [b"C:\\Users\\new", b"\\d+\\s", "C:\\Users\\Zoë".encode(), b"{\\b}"])
def test_output_of_scan_with_one_reading_needs_no_option(value: bytes) -> None:
    (line,) = PAIRS.lines((b"k", value), "plain")
    assert read(line + b"\n")[0] == [(b"k", value)]


@pytest.mark.parametrize("named", [None, "tsv", "csv"])
@pytest.mark.parametrize(
    ("line", "options"),
    [
        (b"p\tdir\\temp", ("--format tsv", "--format scan")),
        (b"p\t\\\\server\\new", ("--format tsv", "--format scan")),
        (b"CORP\\tom\t1\r", ("--format tsv", "--format scan")),
        (b'p\t{"t":"1\\n2"}', ("--format tsv", "--format scan")),
        (b"p\t\\x41", ("--format tsv", "--format scan")),
        (b"p\tZo\\xc3\\xab\\n", ("--format tsv", "--format scan")),
        (b"p\t\\\\xc3\\xab", ("--format tsv", "--format scan")),
        (b"p\tD:\\x86\\Setup", ("--format scan", "--format csv")),
        (b"p\t[\\x00-\\x1f]", ("--format scan", "--format csv")),
        (b'p\t"hello world"', ("--format tsv", "--format csv")),
        (b'"p"\t"say ""hi"""', ("--format tsv", "--format csv")),
        (b'p\t"two\nlines"', ("--format tsv", "--format csv")),
        (b"\t", ("--format tsv", "--format csv")),
        (b"key\tvalue", ("--format tsv", "--header")),
    ],
)
def test_a_line_with_two_readings_is_refused(line: bytes, options: tuple[str, str], named: str | None) -> None:
    with pytest.raises(Unreadable) as caught:
        read(b"a\t1\n" + line + b"\nz\t2\n", named=named)
    assert caught.value.line == 2
    assert all(option in str(caught.value) for option in options)


@pytest.mark.parametrize(
    ("named", "text", "options"),
    [
        (None, b"HOSTS=db1,db2\nURL=pg://app:pw@db1,db2\n", ["--format env"]),
        (None, b"A=1\t# one\n", ["--format env"]),
        (None, b"a:\t1\n", ["--format yaml"]),
        (None, b"a,1\nb,2\n", ["--format csv"]),
        (None, b"a\t1\t2\n", ["--format csv"]),
        (None, b"name\temail\nAda\ta@b\n", ["--header", "--format tsv"]),
        ("tsv", b"shoe\tsize\nboot\t5\nclog\t6\n", ["--header", "--format tsv"]),
        (None, b"a\tval", ["--trust-end"]),
        (None, b"\n \n", ["--format"]),
        ("env", b"", ["--format"]),
        ("csv", b"a;1,5\nb;2,5\n", ["--separator comma", "--separator semicolon"]),
        ("csv", b"a,1\nb,2\nkey,value\nc,3\n", ["--no-header", "--from-line 3"]),
        ("csv", b"a,\n\nb,2\n", ["--no-header", "--from-line 3"]),
        ("csv", b"a, 1\nb, 2\n", ["--spaces strip", "--spaces keep"]),
        ("csv", b"app,web\nport,80\nsize,5\n", ["--header", "--no-header"]),
        ("csv", b"shoe,colour\nboot,red\n", ["--header", "--no-header"]),
        ("csv", b'{"key": "a", "value": "1"}\n', ["--format"]),
        ("yaml", b'{"a": {"b": 1}}\n', ["--format"]),
        ("json", b'{"key": "abc", "value": "x", "host": "h"}', ["--format json ", "--format jsonl"]),
    ],
)
def test_a_file_with_two_readings_is_refused(named: str | None, text: bytes, options: list[str]) -> None:
    with pytest.raises(Unreadable) as caught:
        read(text, named=named)
    assert all(option in str(caught.value) for option in options)


AB: Found = [(b"a", b"x, 1"), (b"b", b'say "hi"')]


@pytest.mark.parametrize(
    ("name", "text", "pairs", "how"),
    [
        ("-", b"k\texpires_unix_ms=5\n", [(b"k", b"expires_unix_ms=5")], "(tsv)"),
        ("-", b"k\ta\\nb\texpires_unix_ms=1893456000000\n", [(b"k", b"a\nb")], "(text)"),
        ("a.env", TEXT_HEADER + b"\nk\ta\\nb\n", [(b"k", b"a\nb")], "(text)"),
        ("app.env", b"HOSTS=db1,db2\n", [(b"HOSTS", b"db1,db2")], "(env)"),
        ("a.yml", b"a:\tx, 1\n", AB[:1], "(yaml)"),
        ("a.csv", b"HOSTS=db1,2\n", [(b"HOSTS=db1", b"2")], "(csv)"),
        ("A.CSV.gz", b"key, value\na, 1\n", [(b"a", b"1")], "leading spaces are removed"),
        ("-", b'key,value\na,"x, 1"\nb,"say ""hi"""\n', AB, "a table with commas (csv)"),
        ("a.csv", b'sep=;\nkey;value\na;"x, 1"\nb;"say ""hi"""\n', AB, "a table with semicolons (csv)"),
        ("a.csv", b'key\tvalue\na\t"x, 1"\n', AB[:1], "a table with tabs (csv)"),
        ("a.csv", b"{user1}:a,1\n", [(b"{user1}:a", b"1")], "commas"),
        ("-", b'{"a": "x, 1", "b": "say \\"hi\\""}', AB, "with a member per key"),
        ("-", b'[{"key": "a", "value": "x, 1"}, {"key": "b", "value": "say \\"hi\\""}]', AB, "an array"),
        ("-", b'{"key": "a", "value": "1"}\n', [(b"a", b"1")], "(jsonl)"),
        ("a.ndjson", b'{"key": "a", "value": "1", "host": "h"}\n', [(b"a", b"1")], "(jsonl)"),
        ("-", b"{user1}:a\t1\n", [(b"{user1}:a", b"1")], "(tsv)"),
        ("-", b"[a]\t1\n", [(b"[a]", b"1")], "(tsv)"),
    ],
)
def test_files_with_one_reading(name: str, text: bytes, pairs: Found, how: str) -> None:
    found, said = read(text, named=form_named(name.encode()))
    assert found == pairs
    assert how in said


def test_what_was_said_counts() -> None:
    assert read(b'a\t"x"\n', Stated("csv", header=False))[0] == [(b"a", b"x")]
    assert read(b"a\t\\n\n", Stated("scan"))[0] == [(b"a", b"\\n")]
    assert read(b"a;1,5\nb;2,5\n", Stated(separator=";"), named="env")[0] == [(b"a", b"1,5"), (b"b", b"2,5")]
    assert read(b'{"a": 1, "b": 2}', Stated(key="a", value="b"))[0] == [(b"1", b"2")]
    assert read(b'{"key": "a", "value": "b"}', Stated("json"))[0] == [(b"key", b"a"), (b"value", b"b")]
    assert read(b"id\tmail\n1\ta@b\n", Stated(key="id", value="mail"))[0] == [(b"1", b"a@b")]
    assert read(b"id\tmail\n1\ta@b\n", Stated(header=True))[0] == [(b"1", b"a@b")]


def test_options_that_do_not_fit_the_format_are_refused() -> None:
    for text, stated in (
        (b"a\t1\n", Stated("tsv", header=True)),
        (b"a\t1\n", Stated("scan", key="a")),
        (b"{}", Stated(header=False)),
    ):
        with pytest.raises(Unreadable, match="header"):
            read(text, stated)


def test_a_quoted_code_block_is_named() -> None:
    with pytest.raises(Unreadable, match="remove the ``` lines"):
        read(b"```\na\t1\n```\n")


@pytest.mark.release
def test_a_stray_quote_costs_no_time() -> None:
    """Quadratic time would take hours, so the timeout of all tests would end it."""
    lines = b"".join(b"key:%06d\tsome text\n" % number for number in range(100_000))
    for rest in (lines, lines.replace(b"text", b'5" text')):
        with pytest.raises(Unreadable, match="quotes"):
            read(b'a\t"open\n' + rest)


def test_a_first_part_that_ends_inside_a_line() -> None:
    part = FirstPart(b"a\t1\nb\t2\nc", False)
    assert recognise(part, Stated())[1].startswith("KEY<TAB>VALUE")
    part = FirstPart(b'{"a": "1", "b": "' + b"x" * 100, False)
    assert "with a member per key" in recognise(part, Stated())[1]
    part = FirstPart(b"a\t" + b"x" * 1000, False)
    assert recognise(part, Stated())[1].startswith("KEY<TAB>VALUE")


def test_the_options_that_a_refusal_names_resolve_it() -> None:
    named = b"a,1\nkey,value\nc,3\n"
    assert read(named, Stated(header=False))[0] == [(b"a", b"1"), (b"key", b"value"), (b"c", b"3")]
    assert read(named, named="csv", from_line=2)[0] == [(b"c", b"3")]
    assert read(b"a,\n\nb,2\n", Stated(header=False))[0] == [(b"a", b""), (b"b", b"2")]
    assert read(b"a,\n\nb,2\n", named="csv", from_line=3)[0] == [(b"b", b"2")]
    assert read(b'a, "x, y"\nb, "z, w"\n', Stated(header=False, strips_spaces=True))[0] == [
        (b"a", b"x, y"),
        (b"b", b"z, w"),
    ]
    assert read(b"a, 1\n", Stated(strips_spaces=True))[0] == [(b"a", b"1")]
    assert read(b"key, value\na, 1\n", Stated(strips_spaces=False))[0] == [(b"a", b" 1")]


@pytest.mark.parametrize(
    ("first", "why"),
    [
        (b"# a comment", "JSON has no comments"),
        (b"// one, two", "JSON has no comments"),
        (b"Pairs\n", "invalid JSON"),
    ],
)
def test_json_below_another_line_is_no_table(first: bytes, why: str) -> None:
    text = first + b'\n{"key": "a", "value": "1"}\n{"key": "b", "value": "2"}\n'
    with pytest.raises(Unreadable, match=why) as caught:
        read(text, named="jsonl")
    assert caught.value.line == 1
    assert read(text, named="jsonl", from_line=2)[0] == [(b"a", b"1"), (b"b", b"2")]


def test_an_oversized_only_record_is_not_taken_for_an_object_of_members() -> None:
    assert recognise(FirstPart(b'{"key": "k", "value": "vvv', False), Stated()).how.endswith("(jsonl)")


def test_mixed_line_ends_are_named_as_the_cause() -> None:
    with pytest.raises(Unreadable, match="a mix of CR"):
        read(b'key,value\ra,"two\nlines"\r', named="csv")
