"""Estimates the uncompressed size of key ranges in RocksDB, without reading much of them.

A small range is simply read. For the others, `samples.py` draws rows from the tables, and a row counts if it is
still the current value of its key. That accounts for compression, overwrites and deletions alike.

This module must never hold the event loop for longer than one page of a scan does.
"""

from __future__ import annotations

import asyncio
import zlib
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress

from rocksdict import Rdict, RdictIter, ReadOptions

from raftkv.storage.engine import Range, ScanHint
from raftkv.storage.rocks.inspector import RocksInspector, Sample, TableFile

SMALL_ROWS = 500
SMALL_BYTES = 128 << 10
SKIPPED_ROWS_MAX = 2_000
"""A cursor fails rather than pass more deleted or overwritten rows in one step."""
RANGES_PER_CALL = 128
"""Bounds the reply of the child process, which is decoded at once."""


def small_size(db: Rdict, start: bytes, end: bytes, key_offset: int) -> int | None:
    """Return the exact size of a small range; None for any other."""
    options = _read_options(end)
    cursor = db.iter(options)
    cursor.seek(start)
    size_bytes = rows = 0
    while cursor.valid():
        if rows >= SMALL_ROWS or size_bytes >= SMALL_BYTES:
            return None
        rows += 1
        size_bytes += len(cursor.key()) - key_offset + len(cursor.value())
        cursor.next()
    try:
        cursor.status()
    except Exception:  # SKIPPED_ROWS_MAX; rocksdict raises bare Exception
        return None
    return size_bytes


async def sampled_sizes(
    db: Rdict,
    inspector: RocksInspector,
    directory: str,
    ranges: Sequence[Range],
    key_offset: int,
    prefetch: Callable[[list[ScanHint]], Awaitable[None]],
) -> list[int]:
    """Estimate the size of each range. Only flushed rows count. Raises CheckFailed."""
    options = _read_options(max(end for _, end in ranges))
    cursor = db.iter(options)  # it keeps compactions from deleting these tables, and sees no later writes
    try:
        files = [
            TableFile(file["name"].lstrip("/"), file["size"], file["start_key"], file["end_key"])
            for file in db.live_files()
        ]
        sizes = []
        for at in range(0, len(ranges), RANGES_PER_CALL):
            for samples in await inspector.sample_rows(directory, files, ranges[at : at + RANGES_PER_CALL], key_offset):
                await prefetch([ScanHint([(each.key, each.key + b"\0")], 1) for each in samples])
                size_bytes = 0.0
                for sample in samples:
                    size_bytes += sample.weight_bytes * _is_current(db, cursor, sample)
                    await asyncio.sleep(0)
                sizes.append(round(size_bytes))
        return sizes
    finally:
        del cursor  # a traceback would keep it, and with it the database, open


def _is_current(db: Rdict, cursor: RdictIter, sample: Sample) -> bool:
    """Try a lookup first, which uses the Bloom filters. A seek reads a block of every table in level 0."""
    with suppress(Exception):  # a damaged block; rocksdict raises bare Exception
        value = db.get(sample.key)
        if value is not None and zlib.crc32(value) == sample.checksum:
            return True
    cursor.seek(sample.key)
    return cursor.valid() and cursor.key() == sample.key and zlib.crc32(cursor.value()) == sample.checksum


def _read_options(end: bytes) -> ReadOptions:
    """The result holds the bytes of `end`, so it must outlive its cursors."""
    options = ReadOptions()
    options.set_iterate_upper_bound(end)
    options.set_max_skippable_internal_keys(SKIPPED_ROWS_MAX)
    options.fill_cache(False)  # type: ignore[call-arg] # the stub lacks the argument
    return options
