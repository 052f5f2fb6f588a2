"""The options that RocksDB really has: read back from its properties, and from the OPTIONS file that it writes."""

from __future__ import annotations

import os
import re
import sys
from configparser import ConfigParser
from pathlib import Path

import pytest

from raftkv.storage.children import threads_named
from raftkv.storage.rocks import engine as rocks
from raftkv.storage.rocks.engine import BLOOM_BITS_PER_KEY, RocksEngine
from tests.storage.helpers import run

FORMAT = {
    "DBOptions": {
        "wal_compression": "kNoCompression",
        "write_dbid_to_manifest": "true",
        "persist_stats_to_disk": "false",
        "file_checksum_gen_factory": "nullptr",
    },
    'CFOptions "default"': {
        "comparator": "leveldb.BytewiseComparator",
        "merge_operator": "nullptr",
        "prefix_extractor": "nullptr",
        "table_factory": "BlockBasedTable",
        "compression": "kSnappyCompression",
        "bottommost_compression": "kDisableCompressionOption",
        "compaction_style": "kCompactionStyleLevel",
        "num_levels": "7",
        "enable_blob_files": "false",
        "persist_user_defined_timestamps": "true",
    },
    'TableOptions/BlockBasedTable "default"': {
        "format_version": "6",
        "checksum": "kXXH3",
        "filter_policy": "bloomfilter",
        "partition_filters": "false",
        "index_type": "kBinarySearch",
        "data_block_index_type": "kDataBlockBinarySearch",
        "use_delta_encoding": "true",
        "block_align": "false",
    },
}
"""What decides whether another release can open a directory, with the values of release 0.1.0."""


def written_options(directory: Path) -> ConfigParser:
    """The newest OPTIONS file."""
    parser = ConfigParser(interpolation=None)
    parser.read(max(directory.glob("OPTIONS-*")))
    return parser


def write_rows(engine: RocksEngine, prefix: bytes, count: int) -> None:
    engine.write({prefix + b"%06d" % number: b"" for number in range(count)})
    run(engine.flush())


def filter_bits_per_row(engine: RocksEngine) -> float:
    """Over all table files."""
    properties = engine._db.property_value("rocksdb.aggregated-table-properties")
    assert properties is not None
    found = dict(re.findall(r"(# entries|filter block size)=(\d+)", properties))
    return 8 * int(found["filter block size"]) / int(found["# entries"])


@pytest.mark.long
def test_options_hold_after_a_restart(tmp_path: Path) -> None:
    for restart, cache_bytes in enumerate((32 << 20, 32 << 20, 16 << 20)):
        engine = RocksEngine(str(tmp_path), cache_bytes=cache_bytes, write_buffer_bytes=cache_bytes >> 4)
        write_rows(engine, b"%d" % restart, 10_000)
        assert engine._db.property_int_value("rocksdb.block-cache-capacity") == cache_bytes
        assert filter_bits_per_row(engine) == pytest.approx(BLOOM_BITS_PER_KEY, rel=0.1)
        assert written_options(tmp_path)['CFOptions "default"']["write_buffer_size"] == str(cache_bytes >> 4)
        engine.close()


def test_tables_that_a_scan_has_kept_are_deleted_in_the_background(tmp_path: Path) -> None:
    engine = RocksEngine(str(tmp_path))
    assert written_options(tmp_path)["DBOptions"].getboolean("avoid_unnecessary_blocking_io")
    for _ in range(2):
        write_rows(engine, b"k", 10)
    rows = engine.scan(b"k", b"l")
    engine._db.compact_range(None, None)
    assert len(list(tmp_path.glob("*.sst"))) == 3 and len(list(rows)) == 10
    engine.close()  # it waits for the deletions
    assert len(list(tmp_path.glob("*.sst"))) == 1


def test_the_format_of_the_files_is_that_of_release_0_1_0(tmp_path: Path) -> None:
    for _ in range(2):
        RocksEngine(str(tmp_path)).close()
        written = written_options(tmp_path)
        assert {
            section: {name: written[section][name] for name in names} for section, names in FORMAT.items()
        } == FORMAT


@pytest.mark.parametrize("end", ["limit", "end of the load", "restart"])
def test_a_bulk_load_defers_compactions_until(end: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def is_deferred() -> bool:
        return written_options(tmp_path)['CFOptions "default"'].getboolean("disable_auto_compactions") is True

    def add_file(number: int) -> None:
        engine.write({b"\0applied": b"%d" % number, b"s%d" % number: b"v"})
        run(engine.flush())

    monkeypatch.setattr(rocks, "LOADING_FILES_MAX", 6)
    engine = RocksEngine(str(tmp_path))
    engine.set_loading(True)
    for number in range(5):
        add_file(number)
    assert is_deferred() and len(list(tmp_path.glob("*.sst"))) == 5
    if end == "limit":
        add_file(5)
    elif end == "restart":
        engine.close()
        engine = RocksEngine(str(tmp_path))
    else:
        engine.set_loading(False)
        run(engine.flush())
    assert not is_deferred()
    assert written_options(tmp_path)['CFOptions "default"']["compression"] == "kSnappyCompression"
    assert [engine.get(b"s%d" % number) for number in range(5)] == [b"v"] * 5
    engine.close()


@pytest.mark.parametrize(("limit", "value"), [("BEHIND_FILES", 5), ("BASE_LEVEL_BYTES", 5 << 20)])
def test_trigger_is_higher_until_compactions_catch_up(
    limit: str, value: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def trigger_after(files: int) -> int:
        for _ in range(files):
            engine.write({b"key": os.urandom(1 << 20)})
            run(engine.flush())
        return written_options(tmp_path)['CFOptions "default"'].getint("level0_file_num_compaction_trigger")

    engine = RocksEngine(str(tmp_path))
    monkeypatch.setattr(rocks, limit, value)
    engine.set_loading(True)
    assert trigger_after(4) == 4
    monkeypatch.setattr(rocks, "LOADING_FILES_MAX", 5)
    assert trigger_after(1) == 32
    engine.set_loading(False)
    assert trigger_after(1) == 32
    engine._db.compact_range(None, None)
    assert trigger_after(1) == 4
    engine.close()


def test_usual_trigger_returns_without_another_flush(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    engine = RocksEngine(str(tmp_path))
    monkeypatch.setattr(rocks, "CATCH_UP_POLL_S", 0.001)
    with monkeypatch.context() as patch:
        patch.setattr(rocks, "BEHIND_FILES", 1)
        for _ in range(6):
            engine.write({b"key": b"value"})
            run(engine.flush())
    assert written_options(tmp_path)['CFOptions "default"'].getint("level0_file_num_compaction_trigger") == 32
    run(engine.catch_up())
    assert written_options(tmp_path)['CFOptions "default"'].getint("level0_file_num_compaction_trigger") == 4
    engine.close()


def test_writes_are_paced_by_the_room_at_level_0(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def pause_s() -> float:
        engine.write({b"key": bytes(rocks.BYTES_PER_S_PER_FILE - rocks.PACED_ROW_BYTES)})
        return engine.take_pause_s()

    monkeypatch.setattr(rocks, "LOADING_FILES_MAX", 1)
    engine = RocksEngine(str(tmp_path), level0_files_max=6)
    pauses = []
    for _ in range(4):  # RocksDB compacts at four files
        run(engine.flush())
        pauses.append(pause_s())
    assert pauses == [0.0, 0.0, 1 / 4, 1 / 3]
    assert engine.take_pause_s() == 0.0
    engine.close()


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has priorities per thread")
@pytest.mark.parametrize("name", ["rocksdb:high", "rocksdb:low"])
def test_flushes_and_compactions_run_at_a_lower_priority(tmp_path: Path, name: str) -> None:
    own = os.getpriority(os.PRIO_PROCESS, 0)
    RocksEngine(str(tmp_path)).close()
    priorities = {os.getpriority(os.PRIO_PROCESS, thread) for thread in threads_named(name)}
    assert priorities == {min(19, own + rocks.NICENESS)}
    assert os.getpriority(os.PRIO_PROCESS, 0) == own


@pytest.mark.parametrize("compresses", [False, True])
def test_compactions_can_be_deferred_with_or_without_compression(tmp_path: Path, compresses: bool) -> None:
    engine = RocksEngine(str(tmp_path))
    engine.set_loading(True, compresses)
    engine.write({b"%d" % number: bytes(1000) for number in range(1000)})
    run(engine.flush())
    assert written_options(tmp_path)['CFOptions "default"'].getboolean("disable_auto_compactions")
    assert (sum(engine.tables().values()) < 200_000) == compresses
    engine.close()
