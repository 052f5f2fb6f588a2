"""The default export is recognised by its header, and refused unless it is whole."""

from __future__ import annotations

import asyncio
import gzip
import json
import os
from contextlib import nullcontext
from pathlib import Path

import pytest

from raftkv.cli.files import pair_file
from raftkv.cli.files.framing import Framing, encode_export_end, encode_export_header
from raftkv.cli.files.recognition import Stated
from raftkv.cli.files.records import Record, Unreadable
from tests.cli.fakes import Shell
from tests.cli.files.reading import read_into
from tests.cli.kv.transfer_rig import run, stored


def framed(*records: dict[str, object]) -> bytes:
    lines = [json.dumps(record, ensure_ascii=False).encode() for record in records]
    return b"".join(line + b"\n" for line in [encode_export_header(), *lines, encode_export_end(len(lines))])


STRINGS = framed({"key": "a", "value": "Zoë"}, {"key": "b", "value": 12})
EXPORT = framed(
    {"key": "a", "value": "Zoë"},
    *({"key": "l", "type": "list", "length": 3, "offset": at, "elements": [str(at)]} for at in range(3)),
    {"key": "z", "value": 12},
)


async def from_pipe(records: list[Record], data: bytes, stated: Stated, from_line: int = 1) -> None:
    read_end, write_end = os.pipe()
    os.write(write_end, data)
    os.close(write_end)
    try:
        await read_into(records, read_end, stated, from_line)
    finally:
        os.close(read_end)


@pytest.fixture
def small_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make a small file behave like one of many megabytes."""
    monkeypatch.setattr(pair_file, "FIRST_PART_BYTES", 32)
    monkeypatch.setattr("raftkv.cli.interpreter.lines.CHUNK_BYTES", 32)
    monkeypatch.setattr("raftkv.cli.files.content.CHUNK_BYTES", 32)


@pytest.mark.long
@pytest.mark.usefixtures("small_parts")
@pytest.mark.parametrize("stated", [Stated(), Stated("jsonl")])
def test_an_export_cut_at_any_byte_is_refused_and_yields_no_partial_value(stated: Stated, tmp_path: Path) -> None:
    async def check() -> None:
        whole: list[Record] = []
        await from_pipe(whole, EXPORT, stated)
        assert [record.part.elements for record in whole if record.part] == [[[b"0"]], [[b"1"]], [[b"2"]]]
        lengths = set()
        for size in range(bool(stated.form), len(EXPORT)):
            records: list[Record] = []
            with pytest.raises(Unreadable, match="truncated" if size else "empty"):
                await from_pipe(records, EXPORT[:size], stated)
            assert [(each.key, each.value, each.part) for each in records] == [
                (each.key, each.value, each.part) for each in whole[: len(records)]
            ]
            lengths.add(len(records))
            records.clear()
            (tmp_path / "cut").write_bytes(EXPORT[:size])
            with (tmp_path / "cut").open("rb") as file, pytest.raises(Unreadable, match=r"truncated|empty"):
                await read_into(records, file.fileno(), stated)
            assert not records
        assert lengths == set(range(6))

    asyncio.run(check())


@pytest.mark.parametrize("name", ["dump", "dump.env", "dump.csv", "dump.json", "dump.yaml"])
@pytest.mark.parametrize(
    "data",
    [
        STRINGS,
        gzip.compress(STRINGS),
        b"\xef\xbb\xbf" + STRINGS.replace(b"\n", b"\r\n\r\n"),
        STRINGS.decode().encode("utf-16"),
        STRINGS.replace(b": ", b":"),
        framed() + framed({"key": "a", "value": "Zoë"}) + framed({"key": "b", "value": "12"}),
    ],
    ids=["plain", "gzip", "windows", "utf-16", "compact", "appended"],
)
def test_the_header_identifies_an_export(name: str, data: bytes, tmp_path: Path) -> None:
    (tmp_path / name).write_bytes(data)
    shell = Shell()
    assert run(shell, "Import", tmp_path / name) == 0
    assert stored(shell) == {b"a": "Zoë".encode(), b"b": b"12"}


@pytest.mark.parametrize(("after", "is_whole"), [(b"a", True), (b"a}\xff", False), (b"", True), (b"b", False)])
def test_a_resumed_export_must_leave_no_gap(after: bytes, is_whole: bool) -> None:
    header, first, second, _ = STRINGS.splitlines()
    data = b"\n".join([header, first, encode_export_header(after), second, encode_export_end(1), b""])
    records: list[Record] = []
    with nullcontext() if is_whole else pytest.raises(Unreadable, match="before this header is truncated"):
        asyncio.run(from_pipe(records, data, Stated()))
        assert [record.key for record in records] == [b"a", b"b"]


def test_skipped_lines_are_counted() -> None:
    records: list[Record] = []
    asyncio.run(from_pipe(records, EXPORT, Stated(), 6))
    assert [(record.key, record.line) for record in records] == [(b"z", 6)]
    with pytest.raises(Unreadable, match="its end record is missing"):
        asyncio.run(from_pipe(records, EXPORT.removesuffix(encode_export_end(5) + b"\n"), Stated(), 6))


@pytest.mark.parametrize(
    ("data", "why", "line"),
    [
        (STRINGS.replace(b'{"key": "b", "value": 12}\n', b""), "counts 2 lines, but there are 1", 3),
        (STRINGS + b'{"key": "c", "value": 3}\n', "follows the export's end record", 5),
        (encode_export_header() + b"\n" + STRINGS, "the export before this header is truncated", 2),
        (STRINGS.replace(b": 1}", b": 2}"), r"a newer release wrote this export \(format 2\)", 1),
        (STRINGS.partition(b"\n")[2], "doesn't begin with the export's header", 3),
        (encode_export_end(0) + b"\n", "its header is missing", 1),
    ],
)
def test_a_damaged_export_is_refused(data: bytes, why: str, line: int) -> None:
    with pytest.raises(Unreadable, match=why) as caught:
        asyncio.run(from_pipe([], data, Stated()))
    assert caught.value.line == line


@pytest.mark.parametrize("form", ["tsv", "csv", "env", "json"])
def test_an_export_is_not_read_in_another_format(form: str) -> None:
    with pytest.raises(Unreadable, match=f"omit --format {form}"):
        asyncio.run(from_pipe([], STRINGS, Stated(form)))


def test_markers_become_blank_lines_however_the_text_is_split() -> None:
    framing = Framing()
    text = b"".join(lines for at in range(len(STRINGS)) for lines in framing.feed(STRINGS[at : at + 1]))
    framing.end()
    assert text.split(b"\n") == [b"", *STRINGS.split(b"\n")[1:3], b"", b""]
