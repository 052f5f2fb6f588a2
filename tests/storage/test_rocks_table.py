"""The table reader and its decompression, on tables that RocksDB has written."""

from __future__ import annotations

import random
from contextlib import closing
from pathlib import Path

import pytest

from raftkv.storage.rocks.engine import RocksEngine
from raftkv.storage.rocks.table import TableReader

Rows = dict[bytes, bytes | None]


def make_table(directory: Path, rows: Rows, *, has_range: bool = False) -> Path:
    with closing(RocksEngine(str(directory))) as engine:
        engine.write({b"xx": b"covered"} if has_range else {})
        engine.write(rows, [(b"x", b"y")] * has_range)
    (path,) = directory.glob("*.sst")
    return path


def rows_of(reader: TableReader) -> tuple[Rows, bool]:
    """Return the rows, and whether the reader claims that they are all."""
    blocks = list(reader.blocks())
    return {row.key: row.value for block in blocks for row in block or ()}, None not in blocks


@pytest.mark.parametrize("size", [0, 11, 12, 13, 44, 45, 77, 108, 109, 123, 219, 220, 1_003, 1_004, 2_027, 300_000])
def test_block_of_any_size_is_verified(tmp_path: Path, size: int) -> None:
    rng = random.Random(size)
    for name, value in (("plain", rng.randbytes(size)), ("compressed", bytes(rng.choices(b"aab", k=size)))):
        path = make_table(tmp_path / name, {b"k": value})
        assert rows_of(TableReader(path, path.stat().st_size)) == ({b"k": value}, True)


@pytest.mark.long
@pytest.mark.parametrize("has_range", [False, True])
def test_damage_costs_only_the_data_blocks_that_it_hits(tmp_path: Path, has_range: bool) -> None:
    rng = random.Random(1)
    rows: Rows = {b"%02d" % n: rng.randbytes(900) if n < 10 else rng.randbytes(300) * 3 for n in range(20)}
    last = rng.randbytes(50)
    rows |= {b"deleted": None, b"last": last}
    path = make_table(tmp_path, rows, has_range=has_range)
    data = path.read_bytes()
    data_end = data.index(last[-20:]) + 40
    for offset in [
        *range(0, data_end, 997),
        *range(data_end, len(data) - 53, 23),
        *range(len(data) - 53, len(data), 3),
    ]:
        flipped = data[:offset] + bytes([data[offset] ^ 4]) + data[offset + 1 :]
        for content in (flipped, data[:offset]):
            path.write_bytes(content)
            reader = TableReader(path, len(data))
            (found, is_all), deletes = rows_of(reader), reader.range_deletes()
            assert found.items() <= rows.items()
            assert found == rows or not (is_all or offset >= data_end)
            assert deletes is None or [row.range for row in deletes] == [(b"x", b"y")] * has_range
            if content is flipped:
                assert len(found) >= len(rows) - 5 and (is_all or offset < data_end)
                assert deletes is not None or (has_range and data_end <= offset < len(data) - 53)
