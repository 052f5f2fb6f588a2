"""Draws a weighted sample of the rows that RocksDB's tables store in key ranges, for `sizes.py`.

The tables' indexes say which of their bytes belong to a range. Evenly spaced bytes among those select the blocks that
are read. A block stands for its share of the stored bytes, times its own compression ratio, so the weights add up to an
estimate of the uncompressed size. This takes too long for the event loop, and runs in the inspector's child process.
"""

from __future__ import annotations

import random
import zlib
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from functools import cached_property
from itertools import accumulate
from pathlib import Path
from typing import NamedTuple

from raftkv.storage.engine import Range
from raftkv.storage.inspection import OnRead
from raftkv.storage.rocks.index import BlockIndex
from raftkv.storage.rocks.inspector import Sample, TableFile
from raftkv.storage.rocks.table import TableReader

BLOCKS_MIN, BLOCKS_MAX = 8, 128
"""How many blocks are read of one range. The more ranges there are, the more their errors cancel out in the sum."""
BLOCKS_PER_CALL = 1024
BYTES_PER_BLOCK = 32 << 10
"""Fewer blocks are read if large values make them larger than this on average, because decoding is slow."""
ROWS_PER_BLOCK = 2


class _Table:
    def __init__(self, directory: str, file: TableFile) -> None:
        self.file = file
        self._path = Path(directory, file.name)

    @cached_property
    def reader(self) -> TableReader:
        return TableReader(self._path, self.file.size_bytes)

    @cached_property
    def index(self) -> BlockIndex:
        return self.reader.index()

    def span(self, start: bytes, end: bytes) -> range:
        """Return the offsets of the blocks that may have keys in [start, end)."""
        if not self.reader.data_bytes or (start <= self.file.first_key and self.file.last_key < end):
            return range(self.reader.data_bytes)
        index = self.index
        first, last = (index.find(key, 0, len(index)) for key in (start, end))
        if first == len(index):  # the table's key range also covers its range deletes
            return range(0)
        return range(index.handle(first).offset, index.handle(min(last, len(index) - 1)).end)


class _Block(NamedTuple):
    """The values of a block that are in the range, and the size of the whole block in its file."""

    pairs: list[tuple[bytes, bytes]]
    stored_bytes: int


def sample_rows(
    on_read: OnRead, directory: str, files: Sequence[Sequence[object]], ranges: Sequence[Range], key_offset: int
) -> list[list[Sample]]:
    """Return the samples of each range. `files` are `TableFile`s. Sorted ranges are fastest."""
    listed = [TableFile._make(file) for file in files]
    blocks = min(BLOCKS_MAX, max(BLOCKS_MIN, BLOCKS_PER_CALL // len(ranges)))
    rng = random.Random(0)
    tables: dict[TableFile, _Table] = {}
    samples = []
    for start, end in ranges:
        overlapping = [file for file in listed if file.first_key < end and file.last_key >= start]
        tables = {file: tables.get(file) or _Table(directory, file) for file in overlapping}
        spans = [table.span(start, end) for table in tables.values()]
        read: list[_Block] = []
        decoded_bytes = 0
        for table, offset in _offsets(list(tables.values()), spans, blocks, rng):
            handle = table.index.block_at(offset)
            rows = table.reader.rows(handle)
            pairs = [(row.key, row.value) for row in rows if row.value is not None and start <= row.key < end]
            read.append(_Block(pairs, handle.end - handle.offset))
            decoded_bytes += sum(len(row.value or b"") for row in rows)
            if decoded_bytes > blocks * BYTES_PER_BLOCK and len(read) >= BLOCKS_MIN:
                break
        on_read(decoded_bytes)
        share_bytes = sum(map(len, spans)) / (len(read) or 1)
        samples.append([sample for block in read for sample in _samples(block, share_bytes, key_offset, rng)])
    return samples


def _offsets(tables: list[_Table], spans: list[range], count: int, rng: random.Random) -> Iterator[tuple[_Table, int]]:
    """Yield positions in the spans, so that every prefix of them is evenly spread (a van der Corput sequence)."""
    ends = list(accumulate(map(len, spans)))
    shift = rng.random()
    for number in range(count if any(ends) else 0):
        position = int((int(f"{number:016b}"[::-1], 2) / 2**16 + shift) % 1 * ends[-1])
        at = bisect_right(ends, position)
        yield tables[at], spans[at][position - ends[at]]


def _samples(block: _Block, share_bytes: float, key_offset: int, rng: random.Random) -> list[Sample]:
    """Draw rows, in proportion to their size, that together stand for `share_bytes` of stored bytes."""
    sizes = [len(key) - key_offset + len(value) for key, value in block.pairs]
    if not any(sizes):
        return []
    weight_bytes = share_bytes * sum(sizes) / block.stored_bytes / ROWS_PER_BLOCK
    drawn = rng.choices(block.pairs, sizes, k=ROWS_PER_BLOCK)
    return [Sample(key, zlib.crc32(value), weight_bytes) for key, value in drawn]
