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

from raftkv.machines.rows import DATA_PREFIX
from raftkv.salvage.holes import EVERYTHING, Holes, only
from raftkv.storage.disk import FILL_BYTES
from raftkv.storage.engine import Range, StorageEngine, write_through_stalls
from raftkv.storage.errors import Corruption, EngineFailed, EngineUnreadable
from raftkv.storage.rocks import RocksEngine
from raftkv.storage.rocks_manifest import LiveTable, current_manifest, encode_manifest, read_manifest
from raftkv.storage.rocks_table import Row, TableReader
from raftkv.storage.store import read_applied

ROWS_AT_ONCE = 4_096
STALL_S_MAX = 3_600.0


async def read_through(engine: StorageEngine, start: bytes, end: bytes) -> None:
    """Have the engine verify the checksums of a range. Raise EngineFailed."""
    for count, _ in enumerate(engine.scan(start, end)):
        if count % ROWS_AT_ONCE == 0:
            await asyncio.sleep(0)


def choose_manifest(directory: Path, names: Sequence[str]) -> str:
    """Return the MANIFEST that CURRENT names, or else the newest one that lists tables.

    A crash while RocksDB replaces its MANIFEST leaves two. The newer one lists all tables in one record, or none yet.
    """
    with suppress(Corruption):
        if (name := current_manifest(str(directory)).name) in names:
            return name
    newest_first = sorted(names, key=lambda name: (len(name), name), reverse=True)
    for name in newest_first:
        with suppress(Corruption):
            if read_manifest(directory / name).live:
                return name
    return newest_first[0]


def oldest_first(tables: Sequence[LiveTable]) -> list[LiveTable]:
    return sorted(tables, key=lambda each: (-each.level, 0 if each.level else each.last_sequence, each.first_key))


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
        if table.name in damaged or covered.within(*_span(table)):
            covered.add(*_span(table))
            rewritten.append(table)
        else:
            linked.append(table)
    link(source, linked, directory)
    with closing(RocksEngine(str(directory), cache_bytes=FILL_BYTES, compacts=False)) as engine:
        writer = _Writer(engine, holes, keeps_older)
        for table in rewritten:
            older = [_span(each) for each in tables[: tables.index(table)]]
            reader = TableReader(source / table.name, table.size_bytes)
            if _is_other_table(reader, table):
                await writer.lose(*_span(table))
            else:
                await writer.rewrite(reader, _span(table), older)
        await engine.flush()
    return holes


def _is_other_table(reader: TableReader, table: LiveTable) -> bool:
    """Whether the file has valid rows that don't fit the MANIFEST, for example after fsck has cross-linked files."""
    rows: list[Row] = next(filter(None, reader.blocks()), [])
    return any(not table.first_key <= row.key <= table.last_key for row in rows) or any(
        not table.first_sequence <= row.sequence <= table.last_sequence for row in rows or reader.range_deletes() or ()
    )


class _Writer:
    def __init__(self, engine: StorageEngine, holes: Holes, keeps_older: bool) -> None:
        self._engine = engine
        self._holes = holes
        self._keeps_older = keeps_older

    async def rewrite(self, reader: TableReader, span: Range, older: list[Range]) -> None:
        start, end = span
        deletes = reader.range_deletes()
        for low, high in older if deletes is None else ():
            # No range delete covers metadata.
            await self.lose(max(low, start, DATA_PREFIX), min(high, end))
        for row in deletes or ():  # a compaction may have divided the range among several tables
            deleted = max(row.key, start), min(row.range[1], end)
            self._holes.remove(*deleted)
            await _write(self._engine, [], [deleted])
        is_lost = False
        for rows in reader.blocks():
            if rows:
                if is_lost:
                    await self.lose(start, rows[0].key)
                await _write(self._engine, rows)
                start = only(rows[-1].key)[1]
            is_lost = not rows
        if is_lost:
            await self.lose(start, end)

    async def lose(self, start: bytes, end: bytes) -> None:
        self._holes.add(start, end)
        if start < end and not self._keeps_older:
            await _write(self._engine, [], [(max(start, DATA_PREFIX), end)])


async def merge(paths: Sequence[Path], directory: Path) -> Holes:
    """Make an engine of the newest readable row of each key, for lack of a MANIFEST that orders the tables."""
    found: list[tuple[bytes, bytes, TableReader]] = []
    deletes: list[Row] = []
    holes = Holes()
    for path in paths:
        reader, keys = TableReader(path, path.stat().st_size), []
        own_deletes = reader.range_deletes()
        deletes += own_deletes or ()
        for block in reader.blocks():
            if block is None or own_deletes is None:
                holes.add(*EVERYTHING)
            keys += [block[0].key, block[-1].key] if block else []
            await asyncio.sleep(0)
        found += [(keys[0], keys[-1], reader)] if keys else []
    deletes.sort(reverse=True)
    covering: list[Row] = []
    link(directory, [], directory)
    with closing(RocksEngine(str(directory), cache_bytes=FILL_BYTES)) as engine:
        merged = heapq.merge(*_runs(found), key=lambda row: row.key)
        for count, (key, rows) in enumerate(groupby(merged, lambda row: row.key)):
            newest = max(rows, key=lambda row: row.sequence)
            while deletes and deletes[-1].key <= key:
                covering.append(deletes.pop())
            covering = [each for each in covering if each.range[1] > key]
            if newest.value is not None and all(each.sequence <= newest.sequence for each in covering):
                await write_through_stalls(engine, {key: newest.value}, timeout_s=STALL_S_MAX)
            if count % ROWS_AT_ONCE == 0:
                await asyncio.sleep(0)
        await engine.flush()
    return holes


def _runs(tables: list[tuple[bytes, bytes, TableReader]]) -> Iterator[Iterator[Row]]:
    """Chain the tables whose keys (first, last) don't overlap, so that few blocks are in memory at a time."""
    left = sorted(tables, key=lambda table: table[0])
    while left:
        run, rest = left[:1], left[:0]
        for table in left[1:]:
            (run if table[0] > run[-1][1] else rest).append(table)
        yield chain.from_iterable(rows or () for _, _, reader in run for rows in reader.blocks())
        left = rest


def _span(table: LiveTable) -> Range:
    return table.first_key, only(table.last_key)[1]


async def _write(engine: StorageEngine, rows: list[Row], deleted: Sequence[Range] = ()) -> None:
    await write_through_stalls(engine, {row.key: row.value for row in rows}, deleted, timeout_s=STALL_S_MAX)
    await asyncio.sleep(0)
