"""What a file is, by its first part: what RaftKV writes is read as such, and what could be two things is asked for."""

from __future__ import annotations

import json

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftkv.cli.files.dialects import TEXT_HEADER, encode_text, encode_tsv
from raftkv.cli.files.json_pairs import encode_jsonl
from raftkv.cli.files.recognition import FirstPart, Stated, needs_more_rows
from raftkv.cli.files.records import Misread, Unreadable
from raftkv.cli.output.forms import PAIRS
from tests.cli.files.reading import Found, read, recognised
from tests.cli.strategies import ANY

STORES = st.dictionaries(ANY, ANY, max_size=5)


def test_jsonl_escapes_every_character_as_the_standard_library_does() -> None:
    text = "".join(map(chr, [*range(0x3000), 0xD7FF, 0xE000, 0xFEFF, 0xFFFF, 0x10FFFF]))
    expected = json.dumps({"key": "k", "value": text}, ensure_ascii=False)
    assert encode_jsonl(b"k", text.encode()) == expected.encode()


@pytest.mark.long
@given(store=STORES)
def test_text_and_jsonl_are_always_recognised(store: dict[bytes, bytes]) -> None:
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
        assert "--format tsv" in str(error)


@pytest.mark.parametrize(
    "value",
    [
        b'"a JSON string"',
        b'{"a": "b"}',
        b"line 1\nline 2",
        b"C:\\new\\table",
        b"\\\\server\\new",
        b'"',
        b'say "hi"',
        b'""',
    ],
)
def test_exports_of_what_people_store(value: bytes) -> None:
    assert read(encode_tsv(b"a", b"1") + b"\n" + encode_tsv(b"k", value) + b"\n")[0] == [(b"a", b"1"), (b"k", value)]


@pytest.mark.parametrize(
    "value", [b"C:\\Users\\ada", b"\\d+\\s", b"a\\nb\n", "Zoë".encode(), b"\xff", b"", b"\n", b"{\\b}"]
)
def test_output_of_scan(value: bytes) -> None:
    (line,) = PAIRS.lines((b"k", value), "plain")
    assert read(line + b"\n")[0] == [(b"k", value)]


@pytest.mark.parametrize(
    ("text", "options"),
    [
        (b"p\tC:\\new\\table\n", ("--format tsv", "--format scan")),
        (b"p\t\\\\server\\new\n", ("--format tsv", "--format scan")),
        (b"p\tC:\\Users\nq\tline 1\\nline 2\n", ("--format tsv", "--format scan")),  # an export that somebody edited
        (b'b\t"hello, world"\na\tx\n', ("--format tsv", "--format csv")),
        (b'"a"\t1\n"b"\t2\n', ("--format tsv", "--format csv")),
        (b"a;1,5\nb;2,5\n", ("--separator comma", "--separator semicolon")),
        (b"app\tD:\\x86\\Setup\n", ("--format scan", "--format csv")),
        (b"p\tC:\\new\nq\ta\\nb\n", ("--format tsv", "--format scan")),
        (b'd\t{"t":"1\\n2","re":"\\\\d"}\n', ("--format tsv", "--format scan")),
        (b"k\ta\\nb\\x00\n", ("--format tsv", "--format scan")),  # Scan, or Python's repr
        (b"k\t\\\\\\x0a\n", ("--format tsv", "--format scan")),  # Scan, or a program that writes \xHH and \\
        (b"k\t\\x41\n", ("--format tsv", "--format scan")),
        (b'k\t{"t":"1\\n2"}\n', ("--format tsv", "--format scan")),  # Scan, or an export of a line end
        (b'a\t"JSON"\r\n', ("--format tsv", "--format csv")),
        (b'a\t"x""y"\nb\tC:\\Users\n', ("--format scan", "--format csv")),
        (b"a,1\nb,2\nkey,value\nc,3\n", ("--no-header", "--from-line 3")),
        (b"a,\n\nb,2\n", ("--no-header", "--from-line 3")),
        (b"a\tx\\ny\n\t\n", ("--format tsv", "--format csv")),
        (b"a, 1\nb, 2\n", ("--spaces strip", "--spaces keep")),
        (b'a, "x, y"\nb, "z, w"\n', ("--spaces strip", "--spaces keep")),
        (b"a\tCORP\\tom\r\n", ("--format tsv", "--format scan")),
        (b"b\tCORP\\tom\na\tCORP\\nina\n", ("--format tsv", "--format scan")),
        (b"a\tx:\\n  y: \\x20\n", ("--format tsv", "--format scan")),
        (b"a\tx\\x20y\n", ("--format tsv", "--format scan")),  # Export escapes only a space at the end
    ],
)
def test_what_could_be_two_things_is_asked_for(text: bytes, options: tuple[str, str]) -> None:
    with pytest.raises(Unreadable) as caught:
        read(text)
    assert all(option in str(caught.value) for option in options)


AB: Found = [(b"a", b"x, 1"), (b"b", b'say "hi"')]


@pytest.mark.parametrize(
    ("text", "pairs", "how"),
    [
        (b"p\tC:\\Users\nq\tD:\\new\n", [(b"p", b"C:\\Users"), (b"q", b"D:\\new")], "(scan)"),
        (b"p\tA:\\new\nq\ta\\\\b\n", [(b"p", b"A:\new"), (b"q", b"a\\b")], "--format scan reads backslashes literally"),
        (b'd\t{"t":"1\\n2","q":"\\""}\n', [(b"d", b'{"t":"1\\n2","q":"\\""}')], "(scan)"),
        (b"C:\\temp\t\\\\s\nk\t\\x0a\n", [(b"C:\\temp", b"\\\\s"), (b"k", b"\n")], "(scan)"),
        (b'C:\\temp\t"x"\nk\t\\x0a\n', [(b"C:\\temp", b'"x"'), (b"k", b"\n")], "(scan)"),
        (b"k\texpires_unix_ms=5\n", [(b"k", b"expires_unix_ms=5")], "(tsv)"),
        (b"key, value\na, 1\n", [(b"a", b"1")], "leading spaces are removed"),
        (b'key, value\na, "x, y"\nb, "z, w"\n', [(b"a", b"x, y"), (b"b", b"z, w")], "leading spaces are removed"),
        (b"b\tx\\ny\r\na\t\\\\\r\n", [(b"b", b"x\ny"), (b"a", b"\\")], "(tsv)"),
        (b"b\tx\\ny\r\na\t\\xff\r\n", [(b"b", b"x\ny"), (b"a", b"\xff")], "(tsv)"),
        (b"a\\x20\ttrail\\x20\nb\tx\\ny\n", [(b"a ", b"trail "), (b"b", b"x\ny")], "(tsv)"),  # grep of a text export
        ("a\tZoë\\nx\n".encode(), [(b"a", "Zoë\nx".encode())], "(tsv)"),
        (b"k\tv\texpires_unix_ms=1893456000000\n", [(b"k", b"v")], "(text)"),
        (b'a\t"x, 1"\r\nb\t"say ""hi"""\r\n', AB, "a table with tabs (csv)"),
        (b'b\t"x\n1"\n', [(b"b", b"x\n1")], "a table with tabs (csv)"),
        (b'"b"\t"say ""hi"""\n"a"\t"x, 1"\n', AB[::-1], "--format tsv keeps the quotes"),
        (b'a\t"x"\nb\ty\n', [(b"a", b'"x"'), (b"b", b"y")], "--format csv removes the quotes"),
        (b'a,"x, 1"\nb,"say ""hi"""\n', AB, "a table with commas (csv)"),
        (b'sep=;\na;"x, 1"\nb;"say ""hi"""\n', AB, "a table with semicolons (csv)"),
        (
            b"key\tvalue\nb\t2\na\t1\n",
            [(b"key", b"value"), (b"b", b"2"), (b"a", b"1")],
            "--header reads it as column names",
        ),
        (b"a\t1\n\t\nb\t2\n", [(b"a", b"1"), (b"b", b"2")], "a table"),
        (b'{"a": "x, 1", "b": "say \\"hi\\""}', AB, "with a member per key"),
        (b'[{"key": "a", "value": "x, 1"}, {"key": "b", "value": "say \\"hi\\""}]', AB, "an array"),
        (b'{"key": "a", "value": "1"}\n', [(b"a", b"1")], "(jsonl)"),
        (b"{user1}:a\t1\n", [(b"{user1}:a", b"1")], "(tsv)"),
        (b"{user1}:a,1\n", [(b"{user1}:a", b"1")], "commas"),
        (b"[a]\t1\n", [(b"[a]", b"1")], "(tsv)"),
        (b"", [], ""),
        (b"\n \n", [], ""),
    ],
)
def test_files_of_others(text: bytes, pairs: Found, how: str) -> None:
    found, said = read(text)
    assert found == pairs
    assert how in said


def test_a_mark_before_quotes_is_a_spreadsheets() -> None:
    assert read(b'b\t"hello, world"\na\tx\n', has_mark=True)[0] == [(b"b", b"hello, world"), (b"a", b"x")]


def test_what_was_said_counts() -> None:
    assert read(b'a\t"x"\n', Stated("csv"))[0] == [(b"a", b"x")]
    assert read(b"a\t\\n\n", Stated("scan"))[0] == [(b"a", b"\\n")]
    assert read(b"a;1,5\nb;2,5\n", Stated(separator=";"))[0] == [(b"a", b"1,5"), (b"b", b"2,5")]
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


@pytest.mark.parametrize(
    ("line", "option"),
    [
        (b"dir\tC:\\new\n", "--format scan"),
        (b"dir\tC:\\Users\n", "--format scan"),
        (b'a\t"say ""hi"""\n', "--format csv"),
        (b'a\t"one\n', "--format csv"),
    ],
)
def test_the_first_backslash_or_quote_of_a_long_file_may_come_late(line: bytes, option: str) -> None:
    reader, _ = recognised(FirstPart(b"a\t1\nb\t2\n", False), Stated())
    assert len(list(reader.feed(b"a\t1\nb\t2\n"))) == 2
    with pytest.raises(Unreadable) as caught:
        list(reader.feed(line))
    assert option in str(caught.value)
    reader, _ = recognised(FirstPart(b"a\t1\n", False), Stated())
    assert [record.value for record in reader.feed(b'a\tone\\ntwo\nb\t"JSON"\n')] == [b"one\ntwo", b'"JSON"']


def test_a_quoted_code_block_is_named() -> None:
    with pytest.raises(Unreadable, match="remove the ``` lines"):
        read(b"```\na\t1\n```\n")


@pytest.mark.release
def test_a_stray_quote_costs_no_time() -> None:
    """Quadratic time would take hours, so the timeout of all tests would end it."""
    lines = b"".join(b"key:%06d\tsome text\n" % number for number in range(100_000))
    assert len(read(b'a\t"open\n' + lines)[0]) == 100_001
    assert len(read(b'a\t"open\n' + lines.replace(b"text", b'5" text'))[0]) == 100_001


def test_a_first_part_that_ends_inside_a_line() -> None:
    part = FirstPart(b"a\t1\nb\t2\nc", False)
    assert recognised(part, Stated())[1].startswith("KEY<TAB>VALUE")
    part = FirstPart(b'{"a": "1", "b": "' + b"x" * 100, False)
    assert "with a member per key" in recognised(part, Stated())[1]
    part = FirstPart(b"a\t" + b"x" * 1000, False)
    assert recognised(part, Stated())[1].startswith("KEY<TAB>VALUE")


def test_an_empty_file_has_no_columns() -> None:
    with pytest.raises(Unreadable, match="the file is empty"):
        read(b"", Stated(key="id", value="name"))


def test_the_options_that_a_refusal_names_resolve_it() -> None:
    named = b"a,1\nkey,value\nc,3\n"
    assert read(named, Stated(header=False))[0] == [(b"a", b"1"), (b"key", b"value"), (b"c", b"3")]
    assert read(named, from_line=2)[0] == [(b"c", b"3")]
    assert read(b"a,\n\nb,2\n", Stated(header=False))[0] == [(b"a", b""), (b"b", b"2")]
    assert read(b"a,\n\nb,2\n", from_line=3)[0] == [(b"b", b"2")]
    assert read(b'a, "x, y"\nb, "z, w"\n', Stated(strips_spaces=True))[0] == [(b"a", b"x, y"), (b"b", b"z, w")]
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
        read(text)
    assert caught.value.line == 1
    assert read(text, from_line=2)[0] == [(b"a", b"1"), (b"b", b"2")]


def test_a_pipe_that_turns_out_not_to_be_an_export_says_that_earlier_lines_were_misread() -> None:
    reader, _ = recognised(FirstPart(b"a\tdir\\temp\n", False), Stated())
    with pytest.raises(Misread, match="--format scan") as caught:
        list(reader.feed(b"a\tdir\\temp\nb\t\\x0a\n"))
    assert caught.value.line == 2


def test_late_quotes_in_a_file_that_is_no_export_are_ambiguous() -> None:
    reader, _ = recognised(FirstPart(b"b\t1\na\t2\n", False), Stated())
    with pytest.raises(Unreadable, match="--format csv"):
        list(reader.feed(b'b\t1\na\t2\nc\t"x, y"\n'))


@pytest.mark.parametrize(
    "part", [FirstPart(b"a\t1\r\n", False), FirstPart(b"a\t1\n", False, True), FirstPart(b"a\t1\n", False, False, "\r")]
)
@pytest.mark.parametrize(("line", "option"), [(b'z\t"x, y"\n', "--format csv"), (b"z\tCORP\\tom\n", "--format scan")])
def test_late_lines_of_a_resaved_file_are_ambiguous(part: FirstPart, line: bytes, option: str) -> None:
    reader, _ = recognised(part, Stated())
    with pytest.raises(Unreadable, match=option):
        list(reader.feed(part.text + line))


@pytest.mark.parametrize(
    ("undecided", "line"),
    [
        (b"id,score\n1,5\n", b"2,6\n"),
        (b"name,email\n", b"Ada,a@b\n"),
        (b"a,x\n", b"b,y\n"),
        (b"a;1,5\n", b"b;2\n"),
        (b"Title\n", b"\nkey,value\n"),
        (b"Title,\n,\nid,score\n1,5\n", b"2,6\n"),
    ],
)
def test_a_slow_table_is_awaited_only_until_its_first_row_is_known(undecided: bytes, line: bytes) -> None:
    assert needs_more_rows(FirstPart(undecided, False), Stated())
    assert not needs_more_rows(FirstPart(undecided + line, False), Stated())


def test_a_single_line_may_be_enough() -> None:
    assert not needs_more_rows(FirstPart(b"a,1\n", False), Stated(header=False))
    for line in (b"a\t1\n", b'{"key": "a", "value": "1"}\n'):
        assert not needs_more_rows(FirstPart(line, False), Stated())
