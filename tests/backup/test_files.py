"""Directories, streams and manifests: whatever is missing or changed is noticed, and nothing needed is removed."""

from __future__ import annotations

import asyncio
import errno
import json
import os
import tarfile
from contextlib import suppress
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from raftkv.backup.clocks import floor_of
from raftkv.backup.directory import Directory
from raftkv.backup.errors import BackupError
from raftkv.backup.manifest import decode_manifest
from raftkv.backup.restoring import Gauge
from raftkv.backup.stream import StreamReader, write_stream
from raftkv.machines.revisions import revision_after
from tests.backup.fake_files import Files, add, names, unseen


@pytest.fixture
def directory(tmp_path: Path) -> Directory:
    return Directory(tmp_path / "new" / "backups")


def test_only_what_is_missing_or_damaged_is_sent(directory: Directory) -> None:
    with pytest.raises(OSError, match="No space"):
        add(directory, Files("a", "b", failing="b"))
    assert (directory.manifests(), names(directory), directory.stores()) == ({}, ["a"], ["5" * 32])
    assert add(directory, Files("a", "b")) == ["b"]
    next(directory.path.glob("files/*/*-a")).write_bytes(b"x" * 700)
    assert add(directory, Files("a", "b", "c")) == ["a", "c"]
    assert directory.path.stat().st_mode & 0o077 == 0


def test_what_failed_backups_have_left_makes_room(directory: Directory) -> None:
    for files in ("az", "bz", "cz"):
        with pytest.raises(OSError, match="No space"):
            add(directory, Files(*files, failing="z"))
    assert names(directory) == ["c"]


def test_the_last_ones_stay_whole(directory: Directory) -> None:
    for files in ("ab", "bc", "cd", "de", "ef"):
        add(directory, Files(*files))
    (directory.path / "backup-000001.json").rename(directory.path / "backup-20261225.json")
    (directory.path / "files" / ("5" * 32) / "notes").touch()
    assert (directory.prune(None), directory.prune(9), directory.prune(2)) == (0, 0, 2)
    assert ([each.number for each in directory.manifests().values()], names(directory)) == (
        [1, 4, 5],
        [*"abdef", "notes"],
    )
    assert directory.latest().number == 5


def test_nothing_goes_under_a_restore_or_beside_a_damaged_manifest(directory: Directory) -> None:
    for name in "abc":
        add(directory, Files(name))

    async def prune_under_a_restore() -> None:
        async with Directory(directory.path).reading():
            directory.prune(1)

    with pytest.raises(BackupError, match="a restore is reading"):
        asyncio.run(prune_under_a_restore())
    (directory.path / "backup-000002.json").rename(directory.path / "for-ever.json").write_text("{")
    with pytest.raises(BackupError, match="damaged"):
        directory.prune(2)
    assert names(directory) == [*"abc"]
    with pytest.raises(BackupError, match="specify the manifest of another backup"):
        directory.latest()


def manifest_names(directory: Directory) -> list[str]:
    return [path.name for path in directory.manifests()]


def test_the_newest_backup_stays_although_its_write_barrier_number_and_time_are_lower(directory: Directory) -> None:
    newest = Files("c")
    newest.manifest = newest.manifest._replace(made_ms=1)
    for files in (Files("a"), Files("b"), newest):
        add(directory, files)
    assert directory.latest().number == 3
    assert (directory.prune(1), manifest_names(directory), names(directory)) == (2, ["backup-000003.json"], ["c"])


def test_an_extracted_stream_is_ordered_by_its_time(directory: Directory) -> None:
    add(directory, first := Files("a"))
    for shift_ms in (-1_000, 1_000):
        stream = first.manifest._replace(made_ms=first.manifest.made_ms + shift_ms)
        (directory.path / stream.file_name).write_bytes(stream.encode())
    assert [each.number for each in directory.manifests().values()] == [0, 1, 0]
    assert directory.latest() == stream


def test_the_number_of_a_damaged_manifest_is_not_undercut(directory: Directory) -> None:
    add(directory, Files("a"))
    (directory.path / "backup-000007.json").touch()
    assert directory.complete(Files("a").manifest).name == "backup-000008.json"
    with pytest.raises(BackupError, match=r"backup-000007\.json .*damaged"):
        directory.prune(1)


@pytest.mark.parametrize("content", [b"", b'{"ok": true, "manifest": "x"}\n' * 2, b"[1]", "{}".encode("utf-16")])
def test_unrelated_files_are_ignored(directory: Directory, content: bytes) -> None:
    for name in "abc":
        add(directory, Files(name))
    (directory.path / "last.json").write_bytes(content)
    (directory.path / "._backup-000003.json").write_bytes(b"\x00\x05\x16\x07")
    (directory.path / "folder.json").mkdir()
    os.mkfifo(directory.path / "pipe.json")
    (directory.path / "files" / ".DS_Store").touch()
    assert (directory.prune(2), directory.latest().number, names(directory)) == (1, 3, [*"bc"])
    assert (directory.path / "last.json").read_bytes() == content


@pytest.mark.long
def test_a_renamed_manifest_keeps_its_files_wherever_it_is_damaged(directory: Directory) -> None:
    add(directory, Files("a"))
    path = (directory.path / "backup-000001.json").rename(directory.path / "golden.json")
    whole = path.read_bytes()
    for at in range(1, len(whole), 3):
        for damaged in (whole[:at], whole[: at - 1] + b"7" + whole[at:], bytes(at) + whole[at:]):
            path.write_bytes(damaged)
            with suppress(BackupError):
                directory.prune(1)
            assert names(directory) == ["a"], damaged


@pytest.mark.parametrize("link", ["golden.json", "golden", ".golden", ".golden.json"])
@pytest.mark.parametrize("is_absolute", [False, True])
def test_a_symlink_keeps_a_backup(directory: Directory, link: str, is_absolute: bool) -> None:
    for name in "abc":
        add(directory, Files(name))
    target = directory.path / "backup-000001.json"
    (directory.path / link).symlink_to(target if is_absolute else target.name)
    assert (directory.prune(1), names(directory), target.exists()) == (1, [*"ac"], True)
    target.unlink()
    add(directory, Files("d"))
    assert (directory.prune(1), names(directory), directory.latest().number) == (1, ["d"], 4)


def test_a_dangling_symlink_to_another_directory_stops_only_pruning(directory: Directory, tmp_path: Path) -> None:
    add(directory, Files("a"))
    (directory.path / "golden.json").symlink_to(tmp_path / "unmounted" / "golden.json")
    directory.catalog().check_cluster("c" * 32)
    add(directory, Files("b"))
    with pytest.raises(BackupError, match=r"golden\.json can't be read: No such file"):
        directory.prune(1)
    assert names(directory) == [*"ab"]


@pytest.mark.parametrize("number", [errno.EINVAL, errno.ENOTSUP])
@pytest.mark.parametrize("exists", [False, True])
def test_a_file_system_that_can_not_sync_directories_is_explained(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, number: int, exists: bool
) -> None:
    monkeypatch.setattr("raftkv.storage.disk._sync", Mock(side_effect=OSError(number, os.strerror(number))))
    with pytest.raises(BackupError, match=f"{tmp_path}: .*fsync on directories.*backup - > FILE"):
        add(Directory(tmp_path if exists else tmp_path / "new"), Files("a"))


def test_a_directory_is_for_one_cluster_and_one_backup_at_a_time(directory: Directory) -> None:
    add(directory, Files("a"))
    directory.catalog().check_cluster("c" * 32)
    with pytest.raises(BackupError, match="another cluster"):
        directory.catalog().check_cluster("d" * 32)
    other = Files("a").manifest._replace(cluster_id="d" * 32)
    directory.complete(other)
    with pytest.raises(BackupError, match="several clusters"):
        directory.prune(1)
    with directory.writing(), pytest.raises(BackupError, match="another backup is being written"):
        add(Directory(directory.path), Files("b"))


@pytest.mark.parametrize(
    ("content", "text"), [(None, "is missing"), (b"a", "1 bytes instead of 700"), (b"b" * 700, "changed")], ids=range(3)
)
def test_a_bad_part_is_named(directory: Directory, content: bytes | None, text: str) -> None:
    add(directory, files := Files("a"))
    (path,) = directory.path.glob("files/*/*")
    path.unlink() if content is None else path.write_bytes(content)
    with pytest.raises(BackupError, match=f"{path.name} .*{text}"):
        asyncio.run(directory.verify(files.manifest, unseen))


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_manifest_that_an_editor_has_saved_is_the_same(encoding: str) -> None:
    manifest = Files("a").manifest
    text = json.dumps(json.loads(manifest.encode()), indent=2, sort_keys=True).replace("\n", "\r\n")
    assert decode_manifest(text.encode(encoding), "m") == manifest


@pytest.mark.parametrize(
    ("encoded", "text"),
    [
        (b'{"format": 3, "release": "9.0"}', "written by release 9.0"),
        (Files("a").manifest._replace(cluster_version=99).encode(), "written by release"),
        (Files("a").manifest.encode().replace(b'"places": [1]', b'"places": [0]'), "has been changed"),
        (Files("../a").manifest.encode(), "not the manifest"),
        (b"[]", "not the manifest"),
        (b"\xff", "not the manifest"),
    ],
    ids=range(6),
)
def test_a_bad_manifest_is_refused(encoded: bytes, text: str) -> None:
    with pytest.raises(BackupError, match=text):
        decode_manifest(encoded, "m")


def test_versions_begin_above_those_of_the_old_cluster_and_of_an_earlier_restore() -> None:
    manifest = Files().manifest
    assert revision_after(floor_of(manifest, 0)) == revision_after(manifest.cluster_time_ms) + (1 << 40)
    for first_ms in (manifest.made_ms - 86_400_000, manifest.made_ms, manifest.made_ms + 10**11):
        assert floor_of(manifest, first_ms + 5_000) == floor_of(manifest, first_ms) + 5_000


@pytest.fixture
def stream(tmp_path: Path) -> Path:
    files: Any = Files("a", "bb")
    with (tmp_path / "stream").open("wb") as file:
        asyncio.run(write_stream(files, file.fileno(), unseen))
    return tmp_path / "stream"


async def unpack(stream: Path, content: bytes, directory: Directory) -> None:
    stream.write_bytes(content)
    with stream.open("rb") as file:
        reader = StreamReader(file.fileno(), "it")
        manifest = await reader.announced()
        await reader.unpack(manifest, directory, unseen)


def test_a_stream_is_a_directory_in_a_tar_archive(stream: Path, directory: Directory) -> None:
    asyncio.run(unpack(stream, stream.read_bytes() + bytes(4096), directory))
    with tarfile.open(stream) as archive:
        _, *files, last = archive.getmembers()
        archive.extract(last, directory.path)
    manifest = directory.latest()
    assert [member.name for member in files] == list(manifest.files)
    asyncio.run(directory.verify(manifest, unseen))


def test_a_stream_that_is_torn_anywhere_or_changed_is_refused(stream: Path, directory: Directory) -> None:
    whole = stream.read_bytes()
    bad = {whole[:length]: "is truncated" for length in range(256, len(whole), 256)}
    bad |= {
        b"": "is empty",
        b"key\tvalue\n": "is not a backup stream",
        b"\x28\xb5\x2f\xfd" + whole: "zstd -dc",
        whole + whole: "one backup at a time",
        whole.replace(b"b" * 99, b"c" * 99, 1): "is corrupt before byte",
        whole.replace(b"\n", b"\r\n"): "docker exec -t",
    }
    for content, text in bad.items():
        with pytest.raises(BackupError, match=text):
            asyncio.run(unpack(stream, content, directory))


@pytest.mark.parametrize("first_shard", [0, 2])
@pytest.mark.parametrize("files_bytes", [0, 100, 400, 4_000])
def test_the_progress_is_smooth_whatever_the_size_of_the_files(files_bytes: int, first_shard: int) -> None:
    gauge = Gauge(Mock(places=[1] * 4, size_bytes=files_bytes), first_shard)
    positions = range(100 * first_shard, 400)
    shares = [gauge.share(position // 100, position - positions[0]) for position in positions]
    assert shares == sorted(shares)
    assert shares[100:] == pytest.approx([position / 400 for position in positions[100:]])
