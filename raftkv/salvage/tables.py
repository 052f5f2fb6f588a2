"""Rebuilds a damaged engine from the readable blocks of its tables, and records the *holes* that remain.

Intact tables stay linked. A damaged one is written again as rows, followed by the newer tables that overlap it. A lost
block may have overwritten or deleted any older row in its range, so those are deleted. A row in a hole is therefore
current, but the absence of one proves nothing. Older metadata always stays: `metadata.py` deals with that.
"""

from __future__ import annotations

import asyncio
import heapq
import shutil
from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from itertools import chain, groupby
from pathlib import Path
from typing import NamedTuple

from raftkv.machines.rows import DATA_END, DATA_PREFIX
from raftkv.salvage.holes import EVERYTHING, Holes, only
from raftkv.storage.disk import FILL_BYTES
from raftkv.storage.engine import Range, StorageEngine, write_through_stalls
from raftkv.storage.errors import Corruption, EngineFailed, EngineUnreadable
from raftkv.storage.rocks.engine import RocksEngine
from raftkv.storage.rocks.manifest import LiveTable, current_manifest, encode_manifest, read_manifest
from raftkv.storage.rocks.table import Row, TableReader
from raftkv.storage.store import read_applied

ROWS_AT_ONCE = 4_096
STALL_S_MAX = 3_600.0


async def read_through(engine: StorageEngine, start: bytes, end: bytes) -> None:
    """Have the engine verify the checksums of a range. Raise EngineFailed."""
    for count, _ in enumerate(engine.scan(start, end)):
        if count % ROWS_AT_ONCE == 0:
            await asyncio.sleep(0)


def by_number(name: str) -> tuple[int, str]:
    """The sort key for RocksDB's files of one kind, whose numbers may outgrow their six digits."""
    return len(name), name


def choose_manifest(directory: Path, names: Sequence[str]) -> str:
    """Return the MANIFEST that CURRENT names, or else the newest one that lists tables.

    A crash while RocksDB replaces its MANIFEST leaves two. The newer one lists all tables in one record, or none yet.
    """
    with suppress(Corruption):
        if (name := current_manifest(str(directory)).name) in names:
            return name
    newest_first = sorted(names, key=by_number, reverse=True)
    for name in newest_first:
        with suppress(Corruption):
            if read_manifest(directory / name).live:
                return name
    return newest_first[0]


def oldest_first(tables: Sequence[LiveTable]) -> list[LiveTable]:
    """Below level 0 the keys descend, because a table may begin with older versions of the previous one's last key."""
    lower = sorted(tables, key=lambda each: (each.level, each.first.key, -each.first.sequence), reverse=True)
    recent = sorted(tables, key=lambda each: each.last_sequence)
    return [each for each in lower if each.level] + [each for each in recent if not each.level]


def link(source: Path, tables: Sequence[LiveTable], directory: Path) -> None:
    """Replace the engine in `directory` by one that consists of these tables of `source`."""
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir()
    for table in tables:
        (directory / table.name).symlink_to(source.absolute() / table.name)
    (directory / "MANIFEST-000001").write_bytes(encode_manifest(tables))
    (directory / "CURRENT").write_text("MANIFEST-000001\n")


async def check(source: Path, table: LiveTable, directory: Path) -> EngineFailed | EngineUnreadable | None:
    """Read one table alone, in `directory`, and return the error if that fails."""
    link(source, [table], directory)
    try:
        with closing(RocksEngine(str(directory), cache_bytes=FILL_BYTES, read_only=True)) as engine:
            await read_through(engine, *EVERYTHING)
    except (EngineFailed, EngineUnreadable) as error:
        return error
    return None


def applied_index(directory: Path) -> int:
    with closing(RocksEngine(str(directory), cache_bytes=FILL_BYTES, read_only=True)) as engine:
        return read_applied(str(directory), engine).index


async def repair(source: Path, tables: list[LiveTable], damaged: set[str], directory: Path, keeps_older: bool) -> Holes:
    """Make an engine of `tables`, which are `oldest_first`. With `keeps_older`, the older rows in holes stay."""
    linked, rewritten, covered, holes = [], [], Holes(), Holes()
    for table in tables:
        if table.name in damaged or covered.within(*table.span):
            covered.add(*table.span)
            rewritten.append(table)
        else:
            linked.append(table)
    link(source, linked, directory)
    with closing(RocksEngine(str(directory), cache_bytes=FILL_BYTES, compacts=False)) as engine:
        writer = _Writer(engine, holes, keeps_older)
        for table in rewritten:
            reader = TableReader(source / table.name, table.size_bytes)
            if _is_other_table(reader, table):
                await writer.lose(*table.span)
            else:
                await writer.rewrite(reader, table)
        await engine.flush()
    return holes


def _is_other_table(reader: TableReader, table: LiveTable) -> bool:
    """Whether the file has valid rows that don't fit the MANIFEST, for example after fsck has cross-linked files."""
    rows: list[Row] = next(filter(None, reader.blocks()), [])
    return any(not table.first.key <= row.key <= table.last.key for row in rows) or any(
        not table.first_sequence <= row.sequence <= table.last_sequence for row in rows or reader.range_deletes() or ()
    )


class _RangeDeletes:
    """Tells which rows are deleted by a newer range delete. The rows must come in ascending order of their keys."""

    def __init__(self, deletes: Sequence[Row]) -> None:
        self._ahead = sorted(deletes, reverse=True)
        self._begun: list[Row] = []

    def covers(self, row: Row) -> bool:
        while self._ahead and self._ahead[-1].key <= row.key:
            self._begun.append(self._ahead.pop())
        self._begun = [each for each in self._begun if each.range[1] > row.key]
        return any(each.sequence > row.sequence for each in self._begun)


class _Writer:
    def __init__(self, engine: StorageEngine, holes: Holes, keeps_older: bool) -> None:
        self._engine = engine
        self._holes = holes
        self._keeps_older = keeps_older

    async def rewrite(self, reader: TableReader, table: LiveTable) -> None:
        start, end = table.span
        # A compaction into the last level resets the sequence numbers of rows, but never that of a range delete.
        deletes = reader.range_deletes() if table.last_sequence else []
        if deletes is None:  # they may cover the table's own rows too, but never cover metadata
            unknown = Row(max(start, DATA_PREFIX), table.last_sequence, min(end, DATA_END))
            await self.lose(*unknown.range)
            covering = _RangeDeletes([] if self._keeps_older else [unknown])
        else:
            covering = _RangeDeletes(deletes)
        for row in deletes or ():  # a compaction may have divided the range among several tables
            deleted = max(row.key, start), min(row.range[1], end)
            self._holes.remove(*deleted)
            await _write(self._engine, [], [deleted])
        is_lost = False
        for rows in reader.blocks():
            if rows:
                if is_lost:
                    await self.lose(start, rows[0].key)
                await _write(self._engine, [row for row in rows if not covering.covers(row)])
                start = only(rows[-1].key)[1]
            is_lost = not rows
        if is_lost:
            await self.lose(start, end)

    async def lose(self, start: bytes, end: bytes) -> None:
        self._holes.add(start, end)
        if start < end and not self._keeps_older:
            await _write(self._engine, [], [(max(start, DATA_PREFIX), end)])


async def merge(paths: Sequence[Path], directory: Path) -> Holes:
    """Make an engine of the newest readable row of each key, for lack of a MANIFEST that orders the tables.

    A compaction into the last level resets a row's sequence number. A deletion in an earlier file may then be newer
    than the row, or obsolete, so the row is kept.
    """
    found: list[tuple[bytes, bytes, Iterator[_Version]]] = []
    deletes: list[_Version] = []
    holes = Holes()
    for file, path in enumerate(sorted(paths, key=lambda path: by_number(path.name))):
        reader, keys = TableReader(path, path.stat().st_size), []
        own_deletes = reader.range_deletes()
        deletes += [_Version(row, file) for row in own_deletes or ()]
        for block in reader.blocks():
            if block is None or own_deletes is None:
                holes.add(*EVERYTHING)
            keys += [block[0].key, block[-1].key] if block else []
            await asyncio.sleep(0)
        found += [(keys[0], keys[-1], _versions(reader, file))] if keys else []
    newer = _RangeDeletes([row for row, _ in deletes])
    not_earlier = _RangeDeletes([row._replace(sequence=file + 1) for row, file in deletes])
    link(directory, [], directory)
    with closing(RocksEngine(str(directory), cache_bytes=FILL_BYTES)) as engine:
        merged = heapq.merge(*_runs(found), key=lambda each: each.row.key)
        for count, (key, group) in enumerate(groupby(merged, lambda each: each.row.key)):
            versions = list(group)
            newest = max(versions, key=lambda each: (each.row.sequence, each.file)).row
            value = None if newer.covers(newest) else newest.value
            if value is None and key >= DATA_PREFIX:
                last, file = max(versions, key=lambda each: each.file)
                if not last.sequence and not not_earlier.covers(last._replace(sequence=file)):
                    value = last.value
            if value is not None:
                await write_through_stalls(engine, {key: value}, timeout_s=STALL_S_MAX)
            if count % ROWS_AT_ONCE == 0:
                await asyncio.sleep(0)
        await engine.flush()
    return holes


class _Version(NamedTuple):
    """`file` is the table's position in the order of creation."""

    row: Row
    file: int


def _versions(reader: TableReader, file: int) -> Iterator[_Version]:
    return (_Version(row, file) for rows in reader.blocks() for row in rows or ())


def _runs(tables: list[tuple[bytes, bytes, Iterator[_Version]]]) -> Iterator[Iterator[_Version]]:
    """Chain the tables whose keys (first, last) don't overlap, so that few blocks are in memory at a time."""
    left = sorted(tables, key=lambda table: table[0])
    while left:
        run, rest = left[:1], left[:0]
        for table in left[1:]:
            (run if table[0] > run[-1][1] else rest).append(table)
        yield chain.from_iterable(versions for _, _, versions in run)
        left = rest


async def _write(engine: StorageEngine, rows: list[Row], deleted: Sequence[Range] = ()) -> None:
    await write_through_stalls(engine, {row.key: row.value for row in rows}, deleted, timeout_s=STALL_S_MAX)
    await asyncio.sleep(0)
