"""The MANIFEST reader, compared with RocksDB's own view of a directory."""

from __future__ import annotations

import errno
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import rocksdict

from raftkv.storage.errors import Corruption
from raftkv.storage.rocks import engine as rocks
from raftkv.storage.rocks.engine import RocksEngine
from raftkv.storage.rocks.manifest import current_manifest, read_tables
from raftkv.storage.rocks.table_check import listed_tables
from tests.storage.helpers import run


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
    assert [(*table[:3], table.first.key, table.last.key) for table in tables] == expected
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


def add_table(engine: RocksEngine, key: bytes) -> None:
    engine.write({key: b"value"})
    run(engine.flush())


@pytest.mark.long
def test_files_other_than_tables_stop_growing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rocks, "LOG_FILE_BYTES_MAX", 20_000)
    monkeypatch.setattr(rocks, "MANIFEST_BYTES_MAX", rocks.MANIFEST_BYTES_MAX // 10)
    with closing(RocksEngine(str(tmp_path))) as engine:
        for number in range(30):
            engine.set_loading(number % 8 == 0)  # each change writes an OPTIONS file
            add_table(engine, b"k" * 8_000)
    sizes = {path.name: path.stat().st_size for path in tmp_path.iterdir() if path.suffix != ".sst"}
    assert len(sizes) <= 10 and sum(sizes.values()) < 300_000, sizes


def test_manifest_limit_leaves_room_beyond_the_live_tables(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def manifests_while_adding(letters: bytes) -> int:
        seen = set()
        with closing(RocksEngine(str(tmp_path), compacts=False)) as engine:
            for letter in letters:
                add_table(engine, bytes([letter]) * 8_000)
                seen.add(current_manifest(str(tmp_path)))
        return len(seen)

    monkeypatch.setattr(rocks, "MANIFEST_BYTES_MAX", 10_000)
    assert [manifests_while_adding(b"abc"), manifests_while_adding(b"def")] == [3, 1]


def test_rocksdb_cannot_adapt_the_manifest_limit(tmp_path: Path) -> None:
    """Once it can, `_open_for_writing` is obsolete, and so is the known defect in limits.md."""
    db = rocksdict.Rdict(str(tmp_path), rocksdict.Options(raw_mode=True))
    with closing(db), pytest.raises(Exception, match="Could not find option"):
        db.set_options({"max_manifest_file_size": "1"})
    options = max(tmp_path.glob("OPTIONS-*")).read_text()
    assert "max_manifest_file_size" in options and "max_manifest_space_amp_pct" not in options


@pytest.mark.parametrize("moment", range(4))
def test_manifest_that_is_replaced_during_a_check_is_no_damage(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, moment: int
) -> None:
    """The engine replaces it just before the check opens a file: CURRENT and the MANIFEST, twice each."""
    opened: list[Path] = []
    open_file = Path.open

    def open_late(path: Path, *arguments: Any, **options: Any) -> Any:
        if len(opened) == moment:
            add_table(engine, b"b")
            old.unlink(missing_ok=True)  # RocksDB may do so a little later
        opened.append(path)
        return open_file(path, *arguments, **options)

    monkeypatch.setattr(rocks, "MANIFEST_BYTES_MAX", 1)
    with closing(RocksEngine(str(tmp_path))) as engine:
        add_table(engine, b"a")
        old = current_manifest(str(tmp_path))
        monkeypatch.setattr(Path, "open", open_late)
        assert listed_tables(str(tmp_path)) == (sorted(engine.tables()), None)
        assert len(engine.tables()) == 2


def test_bad_sector_is_damage_only_in_the_manifest_in_use(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    open_file = Path.open

    def open_unless_bad(path: Path, *arguments: Any, **options: Any) -> Any:
        if path == bad:
            raise OSError(errno.EIO, "Input/output error")
        return open_file(path, *arguments, **options)

    make_engine(tmp_path)
    bad = tmp_path / "MANIFEST-000001"
    bad.touch()
    monkeypatch.setattr(Path, "open", open_unless_bad)
    assert listed_tables(str(tmp_path))[1] is None
    bad = current_manifest(str(tmp_path))
    assert listed_tables(str(tmp_path))[1] == (bad.name, "Input/output error")
