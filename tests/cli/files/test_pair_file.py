"""Seeded properties of whole files: exports round-trip without options, and CSV agrees with Python's `csv` module."""

from __future__ import annotations

import asyncio
import csv
import io
import os
import random
import select
from contextlib import suppress
from pathlib import Path

import pytest

from raftkv.cli.files.dialects import TEXT_HEADER
from raftkv.cli.files.recognition import Stated
from raftkv.cli.files.records import Record, Unreadable
from raftkv.cli.kv.exporting import ENCODERS
from raftkv.cli.output.forms import PAIRS
from raftkv.protocol.limits import VALUE_BYTES_MAX
from tests.cli.files.reading import read_into
from tests.seeds import seeds

FILES = 300
PIECES = [
    *(b"\\", b"\\\\", b"\\n", b"\\t", b"\\x0a", b"\\x41", b"C:", b"C:\\temp", b"\\\\server\\new", b"n", b"x"),
    *(b"\n", b"\r", b"\t", b"\0", b"\x1b", b"\xff", b"\xef\xbb\xbf", "ë\u2028".encode(), b" ", b",", b";", b"|"),
    *(b'"', b'""', b'"a"', b"{", b"}", b"[", b"]", b'{"key": "a", "value": "b"}', b'{"b64": ""}', b'{"a":"1\n2"}'),
    *(b"key", b"value", b"1", b"#", b"```", b"sep=", b"expires_unix_ms=5", TEXT_HEADER),
]

Pairs = list[tuple[bytes, bytes]]


def records_of(path: Path, data: bytes, stated: Stated) -> list[Record]:
    records: list[Record] = []
    path.write_bytes(data)
    with path.open("rb") as source:
        asyncio.run(read_into(records, source.fileno(), stated, path=bytes(path)))
    return records


def arbitrary_pairs(rng: random.Random) -> Pairs:
    def field() -> bytes:
        if rng.random() < 0.1:
            return rng.randbytes(rng.randrange(8))
        return b"".join(rng.choices(PIECES, k=rng.randrange(4)))

    return sorted({field(): field() for _ in range(rng.randrange(1, 5))}.items())


def check_round_trip(path: Path, form: str, pairs: Pairs) -> bool:
    """Assert that an export is restored exactly or refused, and return whether it was restored without options."""
    lines = [*([TEXT_HEADER] if form == "text" else []), *(ENCODERS[form](*pair) for pair in pairs)]
    data = b"".join(line + b"\n" for line in lines)
    try:
        records, is_restored = records_of(path, data, Stated()), True
    except Unreadable as error:
        assert form == "tsv", pairs  # the others can't be mistaken
        assert "--format" in str(error)
        records, is_restored = records_of(path, data, Stated(form)), False
    assert [(record.key, record.value) for record in records] == pairs
    assert not any(record.expires_ms or record.remark for record in records)
    return is_restored


@seeds(1, 80, quick=False)
@pytest.mark.parametrize("form", sorted(ENCODERS.keys() - {"env"}))
def test_an_export_is_restored_exactly_or_refused(form: str, seed: int, tmp_path: Path) -> None:
    rng = random.Random(seed)
    restored = sum(check_round_trip(tmp_path / "export", form, arbitrary_pairs(rng)) for _ in range(FILES))
    assert restored == FILES or (form == "tsv" and restored)


@seeds(1, 24, quick=False)
@pytest.mark.parametrize("form", sorted(ENCODERS.keys() - {"env"}))
def test_so_is_one_with_the_largest_values(form: str, seed: int, tmp_path: Path) -> None:
    rng = random.Random(seed)
    large = (b"\x1b" + b"".join(rng.choices(PIECES, k=3)) + b"x" * 20) * VALUE_BYTES_MAX
    pair = b"", large[:VALUE_BYTES_MAX]
    others = [other for other in arbitrary_pairs(rng) if other[0]]
    check_round_trip(tmp_path / "export", form, [pair])
    check_round_trip(tmp_path / "export", form, [pair, *others])


@seeds(1, 80, quick=False)
def test_the_output_of_scan_is_restored_or_refused(seed: int, tmp_path: Path) -> None:
    rng = random.Random(seed)
    for _ in range(FILES):
        pairs = [pair for pair in arbitrary_pairs(rng) if b"\\x" not in b"".join(pair)]
        pairs = pairs or [(b"a", b"1")]
        data = b"".join(line + b"\n" for pair in pairs for line in PAIRS.lines(pair, "plain"))
        try:
            assert [record[:2] for record in records_of(tmp_path / "scan", data, Stated())] == pairs
        except Unreadable as error:
            assert "--format" in str(error)
            assert [record[:2] for record in records_of(tmp_path / "scan", data, Stated("scan"))] == pairs


CELLS = [
    "",
    " ",
    "a",
    "b c",
    " d",
    "1",
    "2",
    "key",
    "value",
    "id",
    "name",
    '5" disk',
    '"',
    ",",
    "\n",
    "\r",
    "\r\n",
    "ë",
]


def arbitrary_table(rng: random.Random) -> str:
    """Return two columns as `csv.writer` writes them, or with quotes only where a reader needs them."""
    text, line_end, is_lax = io.StringIO(newline=""), rng.choice(["\n", "\r\n"]), rng.random() < 0.5
    for _ in range(rng.randrange(1, 7)):
        row = ["".join(rng.choices(CELLS, k=rng.choice([1, 1, 2]))) for _ in range(2)]
        if rng.random() < 0.15:
            row = rng.choice([[], ["key", "value"], ["title"], ["title", ""]])
        if is_lax:
            quoted = [cell.startswith('"') or not set(cell).isdisjoint(",\r\n") for cell in row]
            cells = [
                '"' + cell.replace('"', '""') + '"' if is_quoted else cell
                for cell, is_quoted in zip(row, quoted, strict=True)
            ]
            text.write(",".join(cells) + line_end)
        else:
            csv.writer(text, quoting=rng.choice([csv.QUOTE_ALL, csv.QUOTE_MINIMAL])).writerow(row)
    return text.getvalue()


@seeds(2, 80, quick=False)
def test_each_row_that_python_reads_is_stored_or_reported_with_its_line(seed: int, tmp_path: Path) -> None:
    rng = random.Random(seed)
    accepted = 0
    for _ in range(FILES):
        text = arbitrary_table(rng)
        records = None
        for stated in (Stated(), Stated(header=False)):
            with suppress(Unreadable):
                records = records or records_of(tmp_path / "table.csv", text.encode(), stated)
        if records is None:
            continue
        accepted += 1
        by_line = {record.line: record for record in records}
        is_padded = is_swapped = False
        reader, line = csv.reader(io.StringIO(text, newline="\n")), 1
        for row in reader:
            if len(row) > 1 or "".join(row).strip():
                record = by_line.pop(line)
                if record.value is None:
                    assert record.remark.startswith("skipped")
                    if record.remark.startswith("skipped as a header"):
                        is_padded = row[1].startswith(" ")
                        is_swapped = [cell.strip() for cell in row] == ["value", "key"]
                else:
                    found = [record.key.decode(), record.value.decode()][:: -1 if is_swapped else 1]
                    assert found == row or (is_padded and found == [cell.lstrip(" ") for cell in row]), text
            line = reader.line_num + 1
        assert not by_line
    assert accepted > 0.6 * FILES


def test_a_carriage_return_in_quotes_is_kept_where_it_also_ends_rows(tmp_path: Path) -> None:
    records = records_of(tmp_path / "table", b'a,"x\ry"\rb,2\r', Stated(header=False))
    assert [record[:2] for record in records] == [(b"a", b"x\ry"), (b"b", b"2")]


def test_a_long_indented_object_is_one_pair(tmp_path: Path) -> None:
    data = b'{\n  "key": "a",\n  "value": "%s"\n}\n' % (b"\\n" * VALUE_BYTES_MAX)
    assert [record[:2] for record in records_of(tmp_path / "json", data, Stated())] == [(b"a", b"\n" * VALUE_BYTES_MAX)]


def test_unicode_text_of_a_spreadsheet_has_no_escapes_by_default(tmp_path: Path) -> None:
    with pytest.raises(Unreadable, match="--format scan"):
        records_of(tmp_path / "table", "zoe\tCORP\\tom\r\nJürgen\tCORP\\nina\r\n".encode("utf-16"), Stated())


@pytest.mark.parametrize(
    ("stated", "data", "stored"),
    [
        (Stated(), b"a\tdir\\temp\nb\tC:\\Users\n", []),
        (Stated(), b"a\t1\nb\t2\nc\tdir\\temp\n", []),
        (Stated(), b"shoe\tsize\nboot\t5\nclog\t6\n", []),
        (Stated(), b'{"a": 1}\n{"a": 2}\n', []),
        (Stated("csv"), b"a,1\nb,2\nkey,value\n", []),
        (Stated("tsv"), b"a\t1\nb\t2\nc\n", [b"a", b"b"]),
    ],
)
def test_the_speed_of_a_pipe_changes_nothing(stated: Stated, data: bytes, stored: list[bytes]) -> None:
    async def outcome(step: int) -> tuple[list[bytes], str]:
        async def write() -> None:
            for at in range(0, len(data), step):
                os.write(write_end, data[at : at + step])
                while not reading.done() and select.select([read_end], [], [], 0)[0]:
                    await asyncio.sleep(0)

        read_end, write_end = os.pipe()
        records: list[Record] = []
        reading = asyncio.create_task(read_into(records, read_end, stated))
        await write()
        os.close(write_end)
        with pytest.raises(Unreadable) as caught:
            await reading
        os.close(read_end)
        return [record.key for record in records], str(caught.value)

    fast = asyncio.run(outcome(len(data)))
    assert (asyncio.run(outcome(1)), fast[0]) == (fast, stored)
