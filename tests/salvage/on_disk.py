"""One set of real data directories, as a crash leaves them, and ways to salvage copies of it in process.

Each replica of groups 1 and 2 has the keys of `FLUSHED` in its engine's tables, and all of `PAIRS` in a log of several
small segments that begins at entry 1.
"""

from __future__ import annotations

import asyncio
import io
import json
import random
import shutil
from collections.abc import Iterator
from contextlib import closing, contextmanager, redirect_stdout
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from raftkv.backup.directory import Directory
from raftkv.cli.tools.salvage.running import Request, run
from raftkv.client.kv import RaftKV
from raftkv.machines.slots import shard_of
from raftkv.storage.disk import OsDisk
from raftkv.storage.identity import Identity
from raftkv.storage.rocks.engine import RocksEngine
from raftkv.storage.store import Store
from raftkv.storage.wal.format import BLOCK_BYTES
from raftkv.testing import host
from tests.waiting import HANG_S

SHARDS = 4
PAIRS = {b"key%03d" % number: random.Random(number).randbytes(2_000) for number in range(120)}
FLUSHED = dict(list(PAIRS.items())[:40])
_made: list[Path] = []


async def _make(folder: Path) -> None:
    cluster = host.Host(folder)
    try:
        controllers = await cluster._start(groups=2, replicas=3, shards=SHARDS, redis=False)
        replicas = [daemon for daemon in cluster._daemons if daemon.options.role == "shardkv"]

        async def put(pairs: dict[bytes, bytes]) -> None:
            async with RaftKV(controllers, timeout_s=HANG_S) as kv:
                for key, value in pairs.items():
                    await kv.put(key, value)
            ends = {daemon.options.gid: daemon.store.applied.index for daemon in sorted(replicas, key=_applied)}
            await host._until(lambda: all(_applied(daemon) >= ends[daemon.options.gid] for daemon in replicas))

        await put(FLUSHED)
        for daemon in replicas:
            await daemon.store.engine.checkpoint(f"{daemon.options.data_dir}/flushed")
        await put({key: value for key, value in PAIRS.items() if key not in FLUSHED})
    finally:
        await asyncio.gather(*(daemon.abandon() for daemon in cluster._daemons))
        for reservation in cluster._reserved:
            reservation.close()


def _applied(daemon: Any) -> int:
    return daemon.store.applied.index


@pytest.fixture
def data(tmp_path_factory: pytest.TempPathFactory, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """A folder with a copy of the directories, named ROLE-GID-REPLICA. The test must leave $TMPDIR empty."""
    monkeypatch.setattr("raftkv.storage.disk._sync", lambda *_: None)  # most of the time, and of no use here
    if not _made:
        folder = tmp_path_factory.mktemp("directories")
        with (
            patch.object(host, "WAL_SEGMENT_BYTES", 64 << 10),
            patch.object(host.Host, "_exit", pytest.fail),
            patch("raftkv.storage.wal.log.MARK_INTERVAL_S", 2 * HANG_S),  # only a slow run would write a mark
        ):
            asyncio.run(asyncio.wait_for(_make(folder), HANG_S))
        for flushed in folder.glob("*/flushed"):
            [engine] = flushed.parent.glob("engine/*")
            shutil.rmtree(engine)
            flushed.rename(engine)
        _made.append(folder)
    scratch = tmp_path / "scratch"
    scratch.mkdir()
    monkeypatch.setenv("TMPDIR", str(scratch))
    yield Path(shutil.copytree(_made[0], tmp_path / "data"))
    assert list(scratch.iterdir()) == []


@contextmanager
def unchanged(folder: Path) -> Iterator[None]:
    """Assert that the block changes no name, mode, time or byte in a folder."""

    def state() -> dict[Path, Any]:
        statuses = {path: path.lstat() for path in (folder, *folder.rglob("*"))}
        return {
            path: (status.st_mode, status.st_mtime_ns, status.st_ctime_ns, path.is_file() and hash(path.read_bytes()))
            for path, status in statuses.items()
        }

    before = state()
    try:
        yield
    finally:
        assert state() == before


def salvage(
    *sources: Path,
    to: Path | None = None,
    shards: set[int] | None = None,
    allow_missing: bool = False,
    allow_older: bool = False,
) -> Any:
    """Return the JSON report. Raise LocalFailure."""
    selected = None if shards is None else frozenset(shards)
    with redirect_stdout(io.TextIOWrapper(io.BytesIO(), "utf-8")) as output:
        run(
            Request(
                tuple(map(str, sources)), to and str(to), allow_missing, selected, as_json=True, allow_older=allow_older
            )
        )
    output.seek(0)
    return json.load(output)


def is_reported(report: Any, key: bytes, shards: int) -> bool:
    shard, text = shard_of(key, shards), key.decode()
    ranges = [each for damage in report["damaged"] if damage["shard"] == shard for each in damage["ranges"]]
    return shard in report["missing"] or any(each["from"] <= text < (each["before"] or "~") for each in ranges)


def pairs_in(backup: Path) -> dict[bytes, bytes]:
    """Verify and read a backup as `restore` does."""
    directory = Directory(backup)
    asyncio.run(directory.verify(directory.latest(), lambda _: None))
    with directory.contents(directory.latest()) as contents:
        return {pair.key: pair.value for _, pair in contents.pairs()}


def identity_of(directory: Path) -> Identity:
    return Identity.decode("identity", (directory / "identity").read_bytes())


@contextmanager
def store_of(directory: Path) -> Iterator[Store]:
    with (
        closing(OsDisk()) as disk,
        closing(Store.open(disk, str(directory), RocksEngine, identity_of(directory))) as store,
    ):
        yield store


def flip(path: Path, offset: int | None = None) -> None:
    content = bytearray(path.read_bytes())
    content[min(len(content) // 2, BLOCK_BYTES + 8) if offset is None else offset] ^= 0x55
    path.write_bytes(content)
