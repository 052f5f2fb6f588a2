"""Measure the memory of RocksDB's indexes and filters, which grows with the data.

    python -m bench.index_memory [--megabytes 300]

Each line fills one engine with random values under sequential keys, and asks RocksDB. The last figure is the size of
the index copies that cold scans may add.
"""

from __future__ import annotations

import asyncio
import os
import tempfile
from contextlib import closing
from pathlib import Path

from bench.common import key_of, parser_of
from raftkv.machines.rows import KIND_VALUE, Incarnation, pack_value, shard_prefix
from raftkv.storage.engine import write_through_stalls
from raftkv.storage.rocks.engine import RocksEngine
from raftkv.storage.rocks.table import TableReader

SIZES = ((16, 100), (16, 1_000), (64, 1_000), (16, 10_000))
BATCH = 1_000


async def measure(directory: str, keys: int, key_bytes: int, value_bytes: int) -> None:
    prefix = shard_prefix(0, Incarnation(1, 0)) + KIND_VALUE
    with closing(RocksEngine(directory)) as engine:
        for first in range(0, keys, BATCH):
            numbers = range(first, first + BATCH)
            rows = {prefix + key_of(each, key_bytes): pack_value(each, os.urandom(value_bytes)) for each in numbers}
            await write_through_stalls(engine, rows)
        await engine.flush()
    with closing(RocksEngine(directory)) as engine:
        held_mb = (engine._db.property_int_value("rocksdb.estimate-table-readers-mem") or 0) / 1e6
        indexes = [TableReader(Path(directory, name), size).index(False) for name, size in engine.tables().items()]
    copies_mb, data_gb = sum(len(index._block) for index in indexes) / 1e6, keys * (key_bytes + value_bytes) / 1e9
    print(
        f"keys of {key_bytes}, values of {value_bytes:,} bytes: {held_mb / data_gb:.1f} MB per GB, "
        f"{held_mb / keys * 1e6:.1f} MB per million keys; copies {copies_mb / data_gb:.1f} MB per GB",
        flush=True,
    )


def main() -> None:
    parser = parser_of(__doc__)
    parser.add_argument("--megabytes", type=int, default=300)
    options = parser.parse_args()
    for key_bytes, value_bytes in SIZES:
        keys = options.megabytes * 10**6 // (key_bytes + value_bytes) // BATCH * BATCH
        with tempfile.TemporaryDirectory(dir=options.data_dir) as directory:
            asyncio.run(measure(directory, keys, key_bytes, value_bytes))


if __name__ == "__main__":
    main()
