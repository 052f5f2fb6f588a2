"""Lines of pairs: each dialect gives back what it can hold, and what is no pair says why."""

from __future__ import annotations

import unicodedata

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.cli.files.dialects import (
    DECODERS,
    TEXT_HEADER,
    LineRecords,
    decode_scan,
    decode_text,
    decode_tsv,
    encode_text,
    encode_tsv,
)
from raftkv.cli.files.records import Record, Unreadable
from raftkv.cli.output.forms import PAIRS
from tests.cli.strategies import ANY

ENCODERS = {"tsv": encode_tsv, "text": encode_text}


def records(dialect: str, data: bytes, from_line: int = 1) -> list[Record]:
    reader = LineRecords(dialect, from_line, trusts_end=True)
    return [*reader.feed(data), *reader.end()]


@pytest.mark.release
@pytest.mark.parametrize("form", ENCODERS)
@given(key=ANY, value=ANY)
def test_any_bytes_come_back_from_one_line(form: str, key: bytes, value: bytes) -> None:
    line = ENCODERS[form](key, value)
    assert b"\n" not in line and b"\r" not in line
    assert DECODERS[form](line) == (key, value, None)


@pytest.mark.long
@given(key=ANY, value=ANY)
def test_a_tsv_is_printable_ascii(key: bytes, value: bytes) -> None:
    fields = encode_tsv(key, value).split(b"\t")
    assert len(fields) == 2
    assert all(0x20 <= byte < 0x7F for field in fields for byte in field)


@pytest.mark.release
@given(value=ANY)
def test_text_has_no_control_characters_and_no_space_at_the_end(value: bytes) -> None:
    line = encode_text(b"k", value).decode()
    assert not [char for char in line[2:] if unicodedata.category(char) in ("Cc", "Zl", "Zp")]
    assert line.count("\t") == 1
    assert not line.endswith(" ")


def test_the_escapes() -> None:
    assert encode_tsv(b"a\\b", b"\n\r\t\x00\x1b\xff \"'") == b"a\\\\b\t\\n\\r\\t\\0\\x1b\\xff \"'"
    assert encode_text("Zoë\\".encode(), "Ωμέγα 👩‍🎨\n\xff \u2028".encode() + b"\xff ") == (
        "Zoë\\\\\tΩμέγα 👩‍🎨\\nÿ \\xe2\\x80\\xa8\\xff\\x20".encode()
    )


def test_text_says_when_a_pair_expires() -> None:
    line = encode_text(b"k", b"v", 1893456000123)
    assert line == b"k\tv\texpires_unix_ms=1893456000123"
    assert decode_text(line) == (b"k", b"v", 1893456000123)


@pytest.mark.parametrize(
    ("line", "pair"),
    [
        ("käse\twörter".encode(), ("käse".encode(), "wörter".encode())),  # what other programs write
        (b"\xff\t\x01", (b"\xff", b"\x01")),
        (b'a\\"\t\\x41\\x0a', (b'a"', b"A\n")),
        (b"\\0001\tx", (b"\x00001", b"x")),  # not an octal number
        (b"a\t", (b"a", b"")),
        (b"\t", (b"", b"")),
        (b"a \t b", (b"a ", b" b")),
        (b'{"key": "a"}\tx', (b'{"key": "a"}', b"x")),
    ],
)
def test_lines_of_a_tsv(line: bytes, pair: tuple[bytes, bytes]) -> None:
    assert decode_tsv(line) == (*pair, None)


@pytest.mark.parametrize(
    ("line", "why"),
    [
        (b"a", "there is no tab between key and value in a"),
        (b"", "there is no tab between key and value"),
        (b"a\tb\tc", "there is more than one tab"),
        (b"a\tb\\", "unknown escape at byte 2 of"),
        (b"a\\q\tb", "unknown escape at byte 2 of"),
        (b"a\tb\\x4", "unknown escape at byte 2 of"),
        (b"a\t\\xgg", "write a literal backslash as"),
    ],
)
def test_what_is_no_line_of_a_tsv(line: bytes, why: str) -> None:
    with pytest.raises(Unreadable, match=why):
        decode_tsv(line)


@pytest.mark.long
@given(key=ANY, value=ANY)
def test_what_scan_prints_comes_back_unless_it_looks_like_an_escape(key: bytes, value: bytes) -> None:
    (line,) = PAIRS.lines((key, value), "plain")
    if b"\\x" not in key + value:
        assert decode_scan(line) == (key, value, None)


def test_a_backslash_of_scan_is_one() -> None:
    assert decode_scan(b"p\tC:\\new\\table \\x41 \\x0a\\xff\\xFF") == (b"p", b"C:\\new\\table \\x41 \n\xff\\xFF", None)


def test_blank_lines_line_ends_and_the_last_line() -> None:
    found = records("tsv", b"a\t1\r\n\n \r\nb\t2\r\r\nc\t")
    assert [(record.key, record.value, record.line) for record in found] == [
        (b"a", b"1", 1),
        (b"b", b"2\r", 4),
        (b"c", b"", 5),
    ]


def test_headers_of_text_may_stand_anywhere() -> None:
    found = records("text", TEXT_HEADER + b"\r\na\t1\n" + TEXT_HEADER + b"\nb\t2\n")
    assert [record.key for record in found] == [b"a", b"b"]
    with pytest.raises(Unreadable, match="the file was written by a newer release"):
        records("text", b"# raftkv text 2\n")


def test_lines_before_the_first_may_hold_anything() -> None:
    assert [record.key for record in records("tsv", b"no tab\n\\q\t1\nb\t2\n", 3)] == [b"b"]


@pytest.mark.long
@pytest.mark.parametrize("dialect", DECODERS)
@given(data=st.binary(max_size=80), cut=st.integers(0, 80))
def test_any_bytes_are_pairs_or_say_why_not_however_they_arrive(dialect: str, data: bytes, cut: int) -> None:
    def outcome(*parts: bytes) -> object:
        reader, found = LineRecords(dialect), list[Record]()
        try:
            for part in parts:
                found.extend(reader.feed(part))
            found.extend(reader.end())
        except Unreadable as error:
            return error.line, str(error)
        return found

    assert outcome(data) == outcome(data[:cut], data[cut:])


@pytest.mark.parametrize(("encode", "decode"), [(encode_tsv, decode_tsv), (encode_text, decode_text)])
def test_formulas_are_escaped_and_numbers_are_not(encode, decode) -> None:
    escaped = {
        b"=1+1": rb"\x3d1+1",
        b"+A1": rb"\x2bA1",
        b"-1+1": rb"\x2d1+1",
        b"@SUM(A1)": rb"\x40SUM(A1)",
        b" =1": rb"\x20=1",
        b'"=1"': rb'\x22=1"',
        b'a,=1;"=2"': rb'a,\x3d1;"\x3d2"',
    }
    plain = (b"-5", b"+1.5e-3", b"-.5", b"a=b", b"a@b", b'"a"', b"[1,-2]")
    for field, written in {**escaped, **dict(zip(plain, plain, strict=True))}.items():
        line = encode(field, field)
        assert (line, decode(line)) == (written + b"\t" + written, (field, field, None))
