"""Import stores a collection only when it has read all its parts, so a source that is cut leaves no partial one.

An import that is killed while it writes the parts does leave one. `compare` recognises that, so that it can resume.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable, Iterator
from enum import Enum, auto
from typing import Any

import msgpack

from raftkv.cli.files.json_collections import elements_in
from raftkv.cli.files.records import Part, Record, Unreadable
from raftkv.machines.collections.operations import LIST, SET, STREAM

SPOOLED_BYTES_MAX = 1 << 20
MERGED_BYTES = 192 * 1024
MERGED_ELEMENTS = 4_000
"""Consecutive parts are written together until they have this size, or so many elements."""


class _Spool:
    """Parts in a temporary file, which stays in memory while it is small."""

    def __init__(self) -> None:
        from tempfile import SpooledTemporaryFile

        self._file = SpooledTemporaryFile(SPOOLED_BYTES_MAX)  # noqa: SIM115
        self._sizes: list[int] = []

    def __del__(self) -> None:
        self._file.close()

    def add(self, part: Part) -> None:
        try:
            self._sizes.append(self._file.write(msgpack.packb(part)))
            self._file.flush()
        except OSError as error:
            raise Unreadable(f"can't buffer a collection: {error.strerror}; set TMPDIR") from None

    def read(self, merged: bool) -> Iterator[Part]:
        self._file.seek(0)
        held, size_bytes = None, 0
        for size in self._sizes:
            part, size_bytes = Part(*msgpack.unpackb(self._file.read(size))), size_bytes + size
            held = part if held is None else part._replace(offset=held.offset, elements=held.elements + part.elements)
            if not merged or size_bytes >= MERGED_BYTES or len(held.elements) >= MERGED_ELEMENTS:
                yield held
                held, size_bytes = None, 0
        if held is not None:
            yield held


class _LongRecord(Record):
    """The first record of a collection, with the size and end of all its records."""

    later: _Spool


def later_parts(record: Record, *, merged: bool = False) -> Iterable[Part]:
    """Return the parts that follow `record.part`, for a record of `Collector`."""
    return record.later.read(merged) if type(record) is _LongRecord else ()


class Collector:
    """Merges the records of each collection into one. It drops a collection whose last part doesn't come."""

    def __init__(self) -> None:
        self._first: Record | None = None
        self._later: _Spool | None = None
        self._size_bytes = 0

    def take(self, record: Record, part: Part) -> Record | None:
        """Return the collection's record if this part completes it."""
        if not part.offset:
            self._first, self._later, self._size_bytes = record, None, record.size_bytes
            return record if part.end == part.length else None
        if self._first is None or self._first.key != record.key or record.value is None:
            self._first = None
            return None
        later = self._later = self._later or _Spool()
        later.add(part)
        self._size_bytes += record.size_bytes
        if part.end < part.length:
            return None
        first = self._first._replace(lines_read=record.lines_read, end=record.end, size_bytes=self._size_bytes)
        whole, self._first, self._later = _LongRecord(*first), None, None
        whole.later = later
        return whole


class Likeness(Enum):
    """How a stored collection relates to the source's."""

    EQUAL = auto()
    BEGUN = auto()
    """It consists of exactly the first parts."""
    DIFFERENT = auto()


class _Digest:
    """A hash of the collection that some chunks build. A repeated field or member replaces the earlier one."""

    def __init__(self, kind: int) -> None:
        self._kind = kind
        self._total = self._length = 0
        self._last_id = b""
        self._by_name: dict[int, int] = {}

    @property
    def value(self) -> tuple[int, bytes]:
        return self._total, self._last_id

    def add(self, chunk: list[Any]) -> None:
        for element in elements_in(self._kind, chunk):
            if self._kind == STREAM:
                self._last_id, fields = element
                self._total += 0 if fields is None else hash(msgpack.packb(element))
            elif self._kind == LIST:
                self._length += 1
                self._total += hash(msgpack.packb([self._length, element]))
            else:
                name, value = (element, None) if self._kind == SET else element
                hashed = hash(msgpack.packb([name, value]))
                self._total += hashed - self._by_name.get(hash(name), 0)
                self._by_name[hash(name)] = hashed


async def compare(stored: AsyncIterator[list[Any]], record: Record) -> Likeness:
    """Compare the chunks of a stored collection with a record of the same type. Raise what reading them raises."""
    assert record.part is not None
    old = _Digest(record.part.kind)
    async for chunk in stored:
        old.add(chunk)
    wanted, is_begun = old.value, False
    del old  # its memory grows with the collection
    new = _Digest(record.part.kind)
    new.add(record.part.chunk)
    for part in later_parts(record):
        is_begun |= new.value == wanted
        new.add(part.chunk)
        await asyncio.sleep(0)  # other batches have requests in flight
    return Likeness.EQUAL if new.value == wanted else Likeness.BEGUN if is_begun else Likeness.DIFFERENT
