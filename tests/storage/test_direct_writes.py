"""Writes of the log without a thread: done where the kernel can, and by the thread wherever it can't."""

from __future__ import annotations

import asyncio
import errno
import os
import select
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from raftkv.storage import direct_writes
from raftkv.storage.direct_writes import (
    BLOCK_BYTES,
    BUFFER_BYTES,
    STALL_S,
    SUBMIT_S_MAX,
    WAITED_MAX,
    DirectWrites,
    Done,
)
from raftkv.storage.disk import WAL_LANE, Disk, Job, OsDisk, OsFile
from raftkv.storage.disk import Done as DiskDone

FILE_BYTES = 1 << 16


class Clock:
    """Replaces the module `time` in `direct_writes`. Only the test advances it."""

    now_s = 0.0

    @classmethod
    def perf_counter(cls) -> float:
        return cls.now_s


@pytest.fixture(autouse=True)
def manual_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    """With the real clock, a stall of the machine would divert writes to the thread."""
    monkeypatch.setattr(Clock, "now_s", 0.0)
    monkeypatch.setattr(direct_writes, "time", Clock)


class WatchedDisk(OsDisk):
    """Counts what the thread is given."""

    def __init__(self) -> None:
        super().__init__()
        self.by_thread = 0

    def submit(self, lane: int, job: Job, done: DiskDone) -> None:
        self.by_thread += lane == WAL_LANE
        super().submit(lane, job, done)


def write(disk: Disk, path: Path, *writes: tuple[int, bytes]) -> list[Exception | None]:
    """All of them at once, into a file of zeros; how each ended, in the order in which they did."""

    async def run() -> list[Exception | None]:
        ended: list[Exception | None] = []
        file = disk.create(str(path), FILE_BYTES, b"")
        for piece in writes:
            disk.write_and_sync(file, [piece], lambda result, error: ended.append(error))
        while len(ended) < len(writes):
            await asyncio.sleep(0.001)
        file.close()
        return ended

    return asyncio.run(run())


@pytest.fixture
def can_write_directly(tmp_path: Path) -> None:
    direct = DirectWrites.open()
    if direct is None:
        pytest.skip("this kernel has no asynchronous writes, or they are forbidden here")
    direct.close()
    try:
        os.close(os.open(tmp_path / "probe", os.O_CREAT | os.O_WRONLY | os.O_DIRECT))
    except OSError:
        pytest.skip("this file system has no direct writes")


@pytest.mark.usefixtures("can_write_directly")
def test_whole_blocks_need_no_thread(tmp_path: Path) -> None:
    disk = WatchedDisk()
    for number in (1, 2):  # each in a loop of its own
        assert write(disk, tmp_path / "f", (BLOCK_BYTES, b"%d" % number * BLOCK_BYTES)) == [None]
        assert (tmp_path / "f").read_bytes() == (b"\0" * BLOCK_BYTES + b"%d" % number * BLOCK_BYTES).ljust(
            FILE_BYTES, b"\0"
        )
    disk.close()
    assert disk.by_thread == 0


@pytest.mark.parametrize(
    "writes",
    [
        [(0, b"x")],
        [(1, b"x" * BLOCK_BYTES)],
        [(0, b"x" * (BUFFER_BYTES + BLOCK_BYTES))],
        [(0, b"x" * BLOCK_BYTES), (BLOCK_BYTES, b"y" * BLOCK_BYTES)],
    ],
    ids=["a part of a block", "between blocks", "longer than the buffer", "two at once"],
)
def test_the_thread_writes_the_rest(tmp_path: Path, writes: list[tuple[int, bytes]]) -> None:
    disk = WatchedDisk()
    assert write(disk, tmp_path / "f", *writes) == [None] * len(writes)
    disk.close()
    assert disk.by_thread
    content = (tmp_path / "f").read_bytes()
    assert all(content[offset : offset + len(data)] == data for offset, data in writes)


def failing(number: int) -> Callable[..., bool]:
    def start(self: DirectWrites, descriptor: int, offset: int, data: bytes, done: Done) -> bool:
        asyncio.get_running_loop().call_soon(done, OSError(number, os.strerror(number)))
        return True

    return start


def test_a_device_with_larger_blocks_is_left_to_the_thread(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(DirectWrites, "start", failing(errno.EINVAL))
    disk = WatchedDisk()
    assert write(disk, tmp_path / "f", (0, b"x" * BLOCK_BYTES)) == [None]
    disk.close()
    assert (tmp_path / "f").read_bytes()[:BLOCK_BYTES] == b"x" * BLOCK_BYTES


@pytest.mark.usefixtures("can_write_directly")
def test_a_failure_is_the_caller_s_and_never_tried_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(DirectWrites, "start", failing(errno.EIO))
    disk = WatchedDisk()
    (error,) = write(disk, tmp_path / "f", (0, b"x" * BLOCK_BYTES))
    disk.close()
    assert isinstance(error, OSError) and error.errno == errno.EIO and disk.by_thread == 0


@pytest.mark.usefixtures("can_write_directly")
def test_what_the_kernel_refuses_is_not_begun(tmp_path: Path) -> None:
    (tmp_path / "f").write_bytes(b"\0" * BLOCK_BYTES)
    direct = DirectWrites.open()
    assert direct is not None
    descriptor = os.open(tmp_path / "f", os.O_RDONLY | os.O_DIRECT)
    assert not direct.start(descriptor, 0, b"x" * BLOCK_BYTES, lambda error: None)
    os.close(descriptor)
    direct.close()


@pytest.mark.usefixtures("can_write_directly")
def test_closing_waits_for_what_is_under_way(tmp_path: Path) -> None:
    async def run() -> None:
        file = disk.create(str(tmp_path / "f"), FILE_BYTES, b"")
        disk.write_and_sync(file, [(0, b"x" * BLOCK_BYTES)], lambda result, error: ended.append(error))
        disk.close()
        await asyncio.sleep(0.01)

    ended: list[Exception | None] = []
    disk = WatchedDisk()
    asyncio.run(run())
    assert (tmp_path / "f").read_bytes()[:BLOCK_BYTES] == b"x" * BLOCK_BYTES
    assert ended == [] and disk.by_thread == 0


@pytest.mark.usefixtures("can_write_directly")
def test_the_thread_never_writes_while_the_kernel_does(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """In one page, that would fail the direct write, and with it the log."""
    write_by_thread, met = OsFile.write, []

    def write(self: OsFile, offset: int, data: bytes) -> None:
        if threading.current_thread() is not threading.main_thread():
            met.append(disk._direct is not None and disk._direct._done is not None)
        write_by_thread(self, offset, data)

    async def run() -> None:
        file = disk.create(str(tmp_path / "f"), FILE_BYTES, b"")
        for number in range(4):
            block = b"%d" % number * BLOCK_BYTES
            disk.write_and_sync(file, [(number * BLOCK_BYTES, block)], lambda result, error: ended.append(error))
        time.sleep(0.1)  # the thread could write now, and the loop doesn't hear of the kernel
        while len(ended) < 4:
            await asyncio.sleep(0.001)
        file.close()

    monkeypatch.setattr(OsFile, "write", write)
    ended: list[Exception | None] = []
    disk = WatchedDisk()
    asyncio.run(run())
    disk.close()
    assert ended == [None] * 4 and met == [False] * 3
    assert (tmp_path / "f").read_bytes()[: 4 * BLOCK_BYTES : BLOCK_BYTES] == b"0123"


class SlowToSubmit(DirectWrites):
    """As on a file system that writes within io_submit, or has to wait for its disk there."""

    submit_s = 0.0

    def __init__(self, calls: tuple[int, int, int, int], context: int) -> None:
        super().__init__(calls, context)
        system_call, io_submit = self._system_call, calls[3]

        def slow(*arguments: Any) -> int:
            result: int = system_call(*arguments)
            if arguments[0] == io_submit:
                select.select([self.eventfd], [], [])
                Clock.now_s += self.submit_s
            return result

        self._system_call = slow


@pytest.mark.usefixtures("can_write_directly")
@pytest.mark.parametrize(("submit_s", "tries"), [(2 * SUBMIT_S_MAX, WAITED_MAX), (2 * STALL_S, 1)])
def test_where_the_kernel_makes_the_loop_wait_the_thread_writes_for_a_while(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, submit_s: float, tries: int
) -> None:
    monkeypatch.setattr("raftkv.storage.disk.DirectWrites", SlowToSubmit)
    monkeypatch.setattr(SlowToSubmit, "submit_s", submit_s)

    async def run() -> list[int]:
        file = disk.create(str(tmp_path / "f"), FILE_BYTES, b"")
        by_thread: list[int] = []
        for number in (*range(tries + 1), -1):
            if number < 0:
                Clock.now_s += direct_writes.REFUSE_S
            disk.write_and_sync(file, [(0, b"x" * BLOCK_BYTES)], lambda result, error: ended.append(error))
            while len(ended) == len(by_thread):
                await asyncio.sleep(0.001)
            by_thread.append(disk.by_thread)
        file.close()
        return by_thread

    ended: list[Exception | None] = []
    disk = WatchedDisk()
    assert asyncio.run(run()) == [0] * tries + [1, 1]
    disk.close()
    assert not any(ended)


@pytest.mark.usefixtures("can_write_directly")
def test_without_descriptors_the_thread_writes_and_nothing_leaks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def used_up(*arguments: int) -> int:
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))

    def contexts() -> int:
        return Path("/proc/self/maps").read_text().count("[aio]")

    before = contexts()
    monkeypatch.setattr(os, "eventfd", used_up)
    disk = WatchedDisk()
    for _ in range(3):  # each in a loop of its own
        assert write(disk, tmp_path / "f", (0, b"x" * BLOCK_BYTES)) == [None]
    disk.close()
    assert disk.by_thread == 3
    assert contexts() == before
