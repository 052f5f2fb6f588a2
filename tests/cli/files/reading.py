"""Reads the records of a file in memory, as an import does."""

from __future__ import annotations

from contextlib import closing

from raftkv.cli.files.json_pairs import JsonRecords
from raftkv.cli.files.pair_file import PairFile
from raftkv.cli.files.recognition import FirstPart, Stated, recognise
from raftkv.cli.files.records import Record

Found = list[tuple[bytes, bytes | None]]


def read(
    text: bytes,
    stated: Stated = Stated(),  # noqa: B008
    *,
    named: str | None = None,
    from_line: int = 1,
) -> tuple[Found, str]:
    reader, how, _ = recognise(FirstPart(text, True), stated, from_line, named)
    return [record[:2] for record in [*reader.feed(text), *reader.end()] if record.value is not None], how


def read_json(reader: JsonRecords, data: bytes, part_bytes: int = 1 << 30) -> list[Record]:
    found: list[Record] = []
    for at in range(0, len(data), part_bytes):
        found += reader.feed(data[at : at + part_bytes])
    return [*found, *reader.end()]


async def read_into(
    records: list[Record], descriptor: int, stated: Stated, from_line: int = 1, path: bytes | None = None
) -> None:
    """Append the records of a file or pipe, also those before an error."""
    with closing(PairFile(descriptor, stated, from_line, path)) as file:
        await file.open()
        while (more := await file.more()) is not None:
            for record in more:
                records.append(record)
