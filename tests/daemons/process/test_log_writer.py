"""The thread that writes the log: whoever logs never waits, nothing changes its order, and what is lost is said."""

from __future__ import annotations

import fcntl
import os
import select
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftkv.daemons.process.log_writer import LogWriter
from tests.waiting import HANG_S


@pytest.fixture
def pipe() -> Iterator[tuple[int, int]]:
    ends = os.pipe()
    yield ends
    for end in ends:
        try:
            os.close(end)
        except OSError:
            pass


def notice(count: int) -> str:
    return f"{count} lost\n"


def read_until(descriptor: int, end: bytes) -> bytes:
    data = b""
    while not data.endswith(end):
        data += os.read(descriptor, 1 << 16)
    return data


def test_lines_come_out_at_once_and_in_order(pipe: tuple[int, int]) -> None:
    writer = LogWriter(pipe[1], notice)
    writer.write("first\n")
    assert os.read(pipe[0], 100) == b"first\n"  # without a flush
    for number in range(1000):
        writer.write(f"{number}\n")
    assert writer.flush(HANG_S)
    assert read_until(pipe[0], b"\n999\n") == b"".join(b"%d\n" % number for number in range(1000))
    assert writer.lost == 0


def test_a_pipe_that_nobody_reads_holds_nobody_up_and_keeps_its_mode(pipe: tuple[int, int]) -> None:
    reader, end = pipe
    mode = fcntl.fcntl(end, fcntl.F_GETFL)
    line = "x" * 999 + "\n"
    writer = LogWriter(end, notice, waiting_bytes_max=10_000)
    written = 0
    while select.select([], [end], [], 0)[1]:
        writer.write(line)
        assert writer.flush(HANG_S)
        written += 1
    for _ in range(100):
        writer.write(line)
    assert not writer.flush(0.01)
    writer.write("the end\n", last=True)
    assert fcntl.fcntl(end, fcntl.F_GETFL) == mode
    assert writer.lost > 50
    lines = read_until(reader, b"the end\n").decode().splitlines(keepends=True)
    assert lines[-2:] == [notice(writer.lost), "the end\n"]
    assert set(lines[:-2]) == {line}
    assert len(lines) - 2 + writer.lost == written + 100
    writer.write("well again\n")
    assert os.read(reader, 100) == b"well again\n"


def test_a_notice_comes_without_another_line(pipe: tuple[int, int]) -> None:
    reader, end = pipe
    writer = LogWriter(end, notice, waiting_bytes_max=10)
    while not writer.lost:
        writer.write("x" * 999 + "\n")
    assert read_until(reader, b"lost\n").endswith(b"x\n1 lost\n")


def test_a_file_that_takes_no_more(tmp_path: Path) -> None:
    """A line that is there in part is ended before the next one."""
    path = tmp_path / "log"
    reader, end = os.pipe()
    os.set_blocking(end, False)  # somebody else's doing
    writer = LogWriter(end, notice)
    writer.write("whole\n")
    assert os.read(reader, 100) == b"whole\n"
    os.close(reader)
    writer.write("gone\n")  # EPIPE
    writer.write("gone too\n")
    assert writer.flush(HANG_S) and writer.lost == 2
    with path.open("wb") as file:
        os.dup2(file.fileno(), end)
    writer.write("back\n")
    assert writer.flush(HANG_S)
    os.close(end)
    assert path.read_text() == "2 lost\nback\n"
