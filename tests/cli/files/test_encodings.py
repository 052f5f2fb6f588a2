"""Text in any encoding becomes UTF-8; a byte that is no text is named with its place."""

from __future__ import annotations

import codecs

import pytest

from raftkv.cli.files.encodings import RAW, Decoder, check_encoding
from raftkv.cli.files.records import Unreadable

TEXT = "Zoë\tΩ\r\n👩‍🎨\t1\n"


def decoded(data: bytes, encoding: str | None = None, part_bytes: int = 1 << 30) -> str:
    decoder, found = Decoder(data, encoding), b""
    for at in range(0, len(data), part_bytes):
        found += b"".join(decoder.feed(data[at : at + part_bytes]))
    return (found + b"".join(decoder.feed(b"", is_last=True))).decode()


@pytest.mark.parametrize("part_bytes", [1, 3, 1000])
@pytest.mark.parametrize(
    ("mark", "codec"),
    [
        (b"", "utf-8"),
        (codecs.BOM_UTF8, "utf-8"),
        (codecs.BOM_UTF16_LE, "utf-16-le"),
        (codecs.BOM_UTF16_BE, "utf-16-be"),
        (codecs.BOM_UTF32_LE, "utf-32-le"),
        (codecs.BOM_UTF32_BE, "utf-32-be"),
    ],
)
def test_a_mark_says_what_it_is(mark: bytes, codec: str, part_bytes: int) -> None:
    data = mark + TEXT.encode(codec)
    assert decoded(data, None, part_bytes) == TEXT
    assert decoded(data, "windows-1252" if mark else None, part_bytes) == TEXT


def test_an_encoding_that_is_given() -> None:
    assert decoded("José €\t1\n".encode("cp1252"), "windows-1252") == "José €\t1\n"
    assert decoded("日本\t1\n".encode("shift_jis"), "shift_jis", 1) == "日本\t1\n"


@pytest.mark.parametrize(
    ("data", "encoding", "line", "why"),
    [
        (b"a\t1\nJos\xe9\tx\n", None, 2, "column 4: the byte 0xe9 is not valid UTF-8: specify the encoding"),
        ("Ωé\t".encode() + b"\xff", None, 1, "column 4: the byte 0xff is not valid UTF-8"),
        (b"a\t\x81\n", "windows-1252", 1, "column 3: the byte 0x81 is not valid windows-1252"),
        (b"a\t1\n\xc3", None, 2, "column 1: the byte 0xc3"),
    ],
)
def test_bytes_that_are_no_text(data: bytes, encoding: str | None, line: int, why: str) -> None:
    for part_bytes in (1, 1000):
        with pytest.raises(Unreadable) as caught:
            decoded(data, encoding, part_bytes)
        assert why in str(caught.value)
        assert caught.value.line == line


def test_what_stands_before_a_wrong_byte_is_given_out() -> None:
    parts = Decoder(b"a\t1\n\xff", None).feed(b"a\t1\n\xff")
    assert next(parts) == b"a\t1\n"
    with pytest.raises(Unreadable):
        next(parts)


def test_raw_takes_all_bytes() -> None:
    assert b"".join(Decoder(b"\xff\xfe", RAW).feed(b"\xff\xfe\r\xe9")) == b"\xff\xfe\r\xe9"
    assert b"".join(Decoder(b"", RAW).feed(codecs.BOM_UTF8 + b"a")) == b"a"


def test_carriage_returns_alone_are_line_ends() -> None:
    assert decoded(b"a\t1\rb\t2\r") == "a\t1\nb\t2\n"
    assert decoded(b"a\t1\r\nb\t2\r") == "a\t1\r\nb\t2\r"


def test_wide_text_without_a_mark_is_named() -> None:
    for codec in ("utf-16-le", "utf-16-be"):
        with pytest.raises(Unreadable, match="UTF-16 without a byte-order mark"):
            decoded("key\tvalue\n".encode(codec))
    assert decoded("key\tvalue\n".encode("utf-16-be"), "utf-16-be") == "key\tvalue\n"


def test_names_of_encodings() -> None:
    assert check_encoding("Windows-1252") == "windows-1252"
    assert check_encoding("RAW") == RAW
    for name in ("klingon", "base64", "rot13"):
        with pytest.raises(ValueError, match="is not a known encoding"):
            check_encoding(name)


@pytest.mark.parametrize("encoding", ["iso2022_jp", "iso2022_kr", "hz"])
def test_the_text_before_an_invalid_byte_keeps_the_shift_state_of_earlier_chunks(encoding: str) -> None:
    data = "k\t日本人\n".encode(encoding) + b"\xff"
    for cut in range(len(data)):
        decoder = Decoder(data, encoding)
        texts = list(decoder.feed(data[:cut]))
        with pytest.raises(Unreadable, match="column 1: the byte 0xff"):
            texts.extend(decoder.feed(data[cut:], is_last=True))
        assert b"".join(texts).decode() == "k\t日本人\n"
