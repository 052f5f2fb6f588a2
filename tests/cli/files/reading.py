"""Reads the records of a file in memory, as an import does."""

from __future__ import annotations

import asyncio

from raftkv.cli.files.json_pairs import JsonRecords
from raftkv.cli.files.recognition import FirstPart, Stated, recognise
from raftkv.cli.files.records import Record, RecordReader

Found = list[tuple[bytes, bytes | None]]


def recognised(part: FirstPart, stated: Stated, from_line: int = 1) -> tuple[RecordReader, str]:
    return asyncio.run(recognise(part, stated, from_line))


def read(text: bytes, stated: Stated = Stated(), *, has_mark: bool = False, from_line: int = 1) -> tuple[Found, str]:  # noqa: B008
    reader, how = recognised(FirstPart(text, True, has_mark), stated, from_line)
    return [record[:2] for record in [*reader.feed(text), *reader.end()] if record.value is not None], how


def read_json(reader: JsonRecords, data: bytes, part_bytes: int = 1 << 30) -> list[Record]:
    found: list[Record] = []
    for at in range(0, len(data), part_bytes):
        found += reader.feed(data[at : at + part_bytes])
    return [*found, *reader.end()]
