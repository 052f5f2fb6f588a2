"""The MANIFEST reader, compared with RocksDB's own view of a directory."""

from __future__ import annotations

from pathlib import Path

import pytest
import rocksdict

from raftkv.storage.errors import Corruption
from raftkv.storage.rocks_manifest import read_tables


def make_engine(directory: Path, key_bytes: int = 1) -> list[tuple[str, int, int, bytes, bytes]]:
    """Make tables at two levels, and return RocksDB's description of them."""
    db = rocksdict.Rdict(str(directory), rocksdict.Options(raw_mode=True))
    for letter in (b"a", b"b", b"c", b"d"):
        db[letter * key_bytes] = db[b"z"] = b"value"
        db.flush()
        if letter == b"b":
            db.compact_range(None, None)
    files = db.live_files()
    db.close()
    return sorted((each["name"][1:], each["size"], each["level"], each["start_key"], each["end_key"]) for each in files)


@pytest.mark.parametrize("key_bytes", [1, 70_000])
def test_tables_are_those_that_rocksdb_lists(tmp_path: Path, key_bytes: int) -> None:
    expected = make_engine(tmp_path, key_bytes)
    tables = read_tables(str(tmp_path))
    assert [table[:5] for table in tables] == expected
    assert [(table.first_sequence, table.last_sequence) for table in tables[1:]] == [(5, 6), (7, 8)]


@pytest.mark.long
@pytest.mark.parametrize("bit", [0x01, 0x80])
def test_flipped_bit_is_corruption_at_every_offset(tmp_path: Path, bit: int) -> None:
    make_engine(tmp_path)
    for path in (tmp_path / "CURRENT", *tmp_path.glob("MANIFEST-*")):
        data = path.read_bytes()
        with path.open("r+b", buffering=0) as file:
            for offset, byte in enumerate(data):
                file.write(bytes([byte ^ bit]))
                with pytest.raises(Corruption):
                    read_tables(str(tmp_path))
                file.seek(offset)
                file.write(bytes([byte]))


def test_incomplete_last_record_is_ignored(tmp_path: Path) -> None:
    make_engine(tmp_path)
    tables = read_tables(str(tmp_path))
    (path,) = tmp_path.glob("MANIFEST-*")
    data = path.read_bytes()
    for tail in (data[:3], data[:12], bytes(40_000)):
        path.write_bytes(data + tail)
        assert read_tables(str(tmp_path)) == tables


@pytest.mark.parametrize("pattern", ["CURRENT", "MANIFEST-*"])
def test_empty_or_missing_file_is_corruption(tmp_path: Path, pattern: str) -> None:
    make_engine(tmp_path)
    (path,) = tmp_path.glob(pattern)
    path.write_bytes(b"")
    with pytest.raises(Corruption, match=path.name):
        read_tables(str(tmp_path))
    path.unlink()
    with pytest.raises(Corruption, match="the file is missing"):
        read_tables(str(tmp_path))
