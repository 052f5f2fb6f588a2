"""A damaged data directory is skipped or used up to the damage, and is never modified."""

from __future__ import annotations

import asyncio
import shutil
import zlib
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from raftkv.cli.exit_codes import LocalFailure
from raftkv.daemons.replica.applying import Applier
from raftkv.machines.rows import CLUSTER_TIME_KEY, CONFIG_NUM_KEY, META_END, META_PREFIX, config_key
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.raft.cluster_version import ClusterVersion
from raftkv.storage.store import APPLIED_KEY, MEMBERSHIP_KEY
from raftkv.storage.wal.format import BLOCK_BYTES, decode_segment_header
from tests.salvage import on_disk
from tests.salvage.on_disk import FLUSHED, PAIRS, flip, identity_of, pairs_in, salvage, store_of, unchanged

data = on_disk.data
pytestmark = pytest.mark.long


def truncate(path: Path) -> None:
    path.write_bytes(path.read_bytes()[: min(path.stat().st_size // 2, BLOCK_BYTES + 8)])


def segments(directory: Path) -> list[Path]:
    found = sorted(directory.glob("wal/*.wal"))
    assert len(found) >= 3
    return found


def salvaged(data: Path, *names: str) -> tuple[Any, dict[bytes, bytes]]:
    """Salvage some directories of group 1. Return the report, and the pairs that a restore reads."""
    backup = data.parent / "backup"
    shutil.rmtree(backup, ignore_errors=True)
    with unchanged(data):
        report = salvage(*(data / f"shardkv-1-{name}" for name in names), to=backup, allow_missing=True)
    assert "scratch" not in str(report["problems"])
    pairs = pairs_in(backup)
    assert pairs.items() <= PAIRS.items() and len(pairs) == report["keys"]
    return report, pairs


_whole: dict[bytes, bytes] = {}


@pytest.fixture
def whole(data: Path) -> dict[bytes, bytes]:
    """The pairs of group 1."""
    if not _whole:
        _whole.update(salvaged(data, "0")[1])
    assert 40 < len(_whole) < 80
    return _whole


HARMS = pytest.mark.parametrize("harm", [flip, truncate, Path.unlink])


@HARMS
def test_a_directory_without_its_identity_is_skipped(data: Path, whole: dict, harm: Callable) -> None:
    harm(data / "shardkv-1-0/identity")
    report, pairs = salvaged(data, "0", "1")
    [problem] = report["problems"]
    assert problem["directory"].endswith("shardkv-1-0") and problem["problem"].startswith("skipped: ")
    assert pairs == whole and not report["groups"][0]["majority"]


@HARMS
def test_files_that_can_be_rebuilt_do_not_matter(data: Path, whole: dict, harm: Callable) -> None:
    directory = data / "shardkv-1-0"
    for pattern in ("CURRENT", "engine/*/CURRENT", "engine/*/OPTIONS-*"):
        [path] = directory.glob(pattern)
        harm(path)
    next(directory.glob("engine/*")).joinpath("rocksdict-config.json").write_text("{")
    report, pairs = salvaged(data, "0")
    assert pairs == whole and report["problems"] == []


@HARMS
@pytest.mark.parametrize("position", [0, 1, -1], ids=["first", "middle", "last"])
def test_a_log_is_used_up_to_the_damage(data: Path, whole: dict, harm: Callable, position: int) -> None:
    directory = data / "shardkv-1-0"
    is_last = position == -1
    if is_last and harm is not truncate:  # otherwise nothing may show that the log went on
        with store_of(data / "shardkv-1-0") as store:
            asyncio.run(apply_all(store))
    harm(segments(directory)[position])
    report, pairs = salvaged(data, "0")
    if is_last and harm is Path.unlink:  # an engine that is ahead of its log, as after a power failure
        assert pairs == whole and report["problems"] == []
        return
    [problem] = report["problems"]
    assert problem["problem"].startswith("damaged: ") and report["groups"][0]["voters_read"] == 0
    assert pairs.keys() >= whole.keys() & FLUSHED.keys()
    assert pairs.keys() == set(sorted(whole)[: len(pairs)])
    assert len(pairs) > len(whole.keys() & FLUSHED.keys()) or not is_last
    report, pairs = salvaged(data, "0", "1")
    assert pairs == whole and not report["groups"][0]["majority"]


async def apply_all(store: Any) -> None:
    """Bring the engine up to the end of the log, as it is after a clean stop."""
    ignored = dict.fromkeys(
        ("answer", "ranges_deleted", "membership_applied", "applied", "go_on", "fatal"), lambda *_: None
    )
    applier = Applier("test", store, KvMachine(1), **ignored)
    applier.add(store.entries)
    while applier.index < store.wal.last_index:
        applier.apply_some()
    await store.flush()


def test_the_log_before_a_missing_segment_is_used(data: Path, whole: dict) -> None:
    directory = data / "shardkv-1-0"
    shutil.rmtree(directory / "engine")
    segments(directory)[1].unlink()
    report, pairs = salvaged(data, "0")
    assert "the segment before wal/000000000003.wal is missing" in report["problems"][0]["problem"]
    assert 0 < len(pairs) < len(whole)


def test_without_a_log_the_engine_is_used(data: Path, whole: dict) -> None:
    shutil.rmtree(data / "shardkv-1-0/wal")
    report, pairs = salvaged(data, "0")
    assert report["problems"][0]["problem"].endswith("only its engine is used")
    assert pairs.keys() == whole.keys() & FLUSHED.keys()


def compact(directory: Path) -> None:
    """Drop the entries that the engine has, so that the log can't replace it."""
    with store_of(directory) as store:
        applied = store.applied

        async def compacted() -> None:
            durable = asyncio.Event()
            store.compact(applied.index, applied.term, store.engine_membership)
            store.wal.append(store.hard_state, [], durable.set)
            await durable.wait()

        asyncio.run(compacted())


@HARMS
@pytest.mark.parametrize("pattern", ["MANIFEST-*", "*.sst"])
def test_another_replica_replaces_a_damaged_engine(data: Path, whole: dict, harm: Callable, pattern: str) -> None:
    for replica in "01":  # one of them may have a longer log, and be chosen
        compact(data / f"shardkv-1-{replica}")
        harm(max(data.glob(f"shardkv-1-{replica}/engine/*/{pattern}"), key=lambda path: path.stat().st_size))
    report, pairs = salvaged(data, "0", "1", "2")
    assert pairs == whole and report["groups"][0]["replica"] == 2
    assert not (report["problems"] and report["groups"][0]["majority"])


@pytest.mark.parametrize("pattern", ["MANIFEST-*", "*.sst"])
def test_a_log_from_entry_1_replaces_a_damaged_engine(data: Path, whole: dict, pattern: str) -> None:
    next(data.glob(f"shardkv-1-0/engine/*/{pattern}")).unlink()
    report, pairs = salvaged(data, "0")
    assert pairs == whole and "its engine can't be opened" in report["problems"][0]["problem"]


def test_a_damaged_block_costs_only_its_keys(data: Path, whole: dict) -> None:
    with store_of(data / "shardkv-1-0") as store:
        asyncio.run(apply_all(store))
    compact(data / "shardkv-1-0")
    key = max(whole)
    [table] = [path for path in data.glob("shardkv-1-0/engine/*/*.sst") if whole[key][:64] in path.read_bytes()]
    content = table.read_bytes()
    values = sorted(offset for value in whole.values() if (offset := content.find(value[:64])) >= 0)
    flip(table, values[len(values) // 4])
    report, pairs = salvaged(data, "0")
    assert "can't be read" in report["problems"][0]["problem"] and len(whole) - 3 <= len(pairs) < len(whole)
    assert [shard["condition"] for shard in report["shards"]].count("damaged") == 1


@pytest.mark.parametrize("garbage", [b"", b"\x01\xff\x07"])
@pytest.mark.parametrize(
    "row", [APPLIED_KEY, MEMBERSHIP_KEY, CONFIG_NUM_KEY, CLUSTER_TIME_KEY, config_key(1), META_PREFIX]
)
def test_a_row_that_can_not_be_decoded_is_damage(data: Path, row: bytes, garbage: bytes) -> None:
    compact(data / "shardkv-1-0")
    with store_of(data / "shardkv-1-0") as store:
        key = next(store.engine.scan(META_PREFIX, META_END))[0] if row == META_PREFIX else row
        store.engine.write({key: garbage})
    with (
        unchanged(data),
        pytest.raises(LocalFailure, match=r"no usable directory holds shards: .*shardkv-1-0 is skipped: "),
    ):
        salvage(data / "shardkv-1-0")


def test_an_identity_with_a_valid_checksum_may_be_unusable(data: Path, whole: dict) -> None:
    (data / "shardkv-1-0/identity").write_bytes(replace(identity_of(data / "shardkv-1-0"), role="witness").encode())
    (data / "shardkv-1-1/identity").write_bytes(b"\xff" * 8)
    report, pairs = salvaged(data, "0", "1", "2")
    assert pairs == whole and [each["problem"] for each in report["problems"]] == [
        "skipped: its identity file names the unknown role 'witness'",
        "skipped: its identity file can't be decoded",
    ]


def later_cluster_version(directory: Path) -> None:
    (directory / "identity").write_bytes(
        replace(identity_of(directory), cluster_version=ClusterVersion(99, "9.0.0")).encode()
    )


def later_identity(directory: Path) -> None:
    body = b"\x91\x63"
    (directory / "identity").write_bytes(zlib.crc32(body).to_bytes(4, "big") + body)


def later_log(directory: Path) -> None:
    path = segments(directory)[0]
    header = decode_segment_header(path.read_bytes())._replace(version=99).encode()
    path.write_bytes(header + path.read_bytes()[len(header) :])


@pytest.mark.parametrize("change", [later_cluster_version, later_identity, later_log])
def test_a_directory_of_a_later_release_is_refused(data: Path, change: Callable) -> None:
    change(data / "shardkv-1-0")
    with (
        unchanged(data),
        pytest.raises(LocalFailure, match=r"run (release 9.0.0|the release that wrote it)") as failure,
    ):
        salvage(*data.glob("shardkv-1-*"), to=data.parent / "backup")
    assert str(data / "shardkv-1-0") in str(failure.value) and not (data.parent / "backup").exists()
