"""The way out of a daemon's process."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import resource
import signal
import socket
import subprocess
import sys
from pathlib import Path
from typing import Self

import pytest

from raftkv.client.blocking.clients import SyncControllers
from raftkv.daemons.process.main import _unexpected
from raftkv.protocol.errors import RaftKVError
from tests.cli.clusters import clean_environment
from tests.nobody import unanswered_address
from tests.ports import free_port
from tests.waiting import HANG_S, wait_until

pytestmark = pytest.mark.cluster

LOOKUP_S = 10 * HANG_S
NAME_SERVERS_THAT_DO_NOT_ANSWER = f"""
import socket, sys, time
sys.modules["uvloop"] = None  # whose lookups are no Python
look_up = socket.getaddrinfo

def slow(host, *arguments, **options):
    if host == "gone":
        print("looks for gone", flush=True)
        time.sleep({LOOKUP_S})
        raise socket.gaierror(socket.EAI_AGAIN, "temporary failure in name resolution")
    return look_up(host, *arguments, **options)

socket.getaddrinfo = slow
from raftkv.cli.main import raftkv
raftkv()
"""


def test_a_name_that_is_being_looked_up_holds_nobody_up(tmp_path: Path) -> None:
    """Nobody can stop such a lookup."""
    listen = f"127.0.0.1:{free_port()}"
    options = ("--id", "0", "--listen", listen, "--peers", f"0={listen},1=gone:1", "--data-dir", str(tmp_path))
    daemon = subprocess.Popen(
        [sys.executable, "-c", NAME_SERVERS_THAT_DO_NOT_ANSWER, "controller", *options],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        env=clean_environment(),
        text=True,
    )
    try:
        assert daemon.stdout is not None
        said = [daemon.stdout.readline() for _ in range(2)]
        assert sorted(said) == ["looks for gone\n", f"raftkv controller 0 is ready on {listen}\n"]
        daemon.send_signal(signal.SIGTERM)
        _, errors = daemon.communicate(timeout=HANG_S)
    finally:
        daemon.kill()
        daemon.communicate()
    assert daemon.returncode == 0
    assert errors.endswith("stopped\n")


def test_a_lookup_that_fails_when_nobody_waits_any_more_is_no_error(caplog: pytest.LogCaptureFixture) -> None:
    """uvloop keeps its future; the dial has told of it. Any other exception that nobody took is one."""
    loop = asyncio.new_event_loop()
    error = socket.gaierror(socket.EAI_AGAIN, "temporary failure in name resolution")
    with caplog.at_level(logging.INFO):
        _unexpected("it", None, loop, {"message": "Future exception was never retrieved", "exception": error})
        assert caplog.records == []
        _unexpected("it", None, loop, {"message": "Fatal write error", "exception": OSError("broken")})
    loop.close()
    assert [record.levelname for record in caplog.records] == ["ERROR"]


class Alone:
    """A controller that is a group of its own.

    `output` is where its log and its ready line go, or a shell's `redirection`; `program` is run in place of raftkv.
    """

    def __init__(self, folder: Path, output: int, redirection: str = "", program: str = "") -> None:
        self.listen = f"127.0.0.1:{free_port()}"
        options = ("--id", "0", "--listen", self.listen, "--peers", f"0={self.listen}", "--data-dir", str(folder))
        run = ("-c", program) if program else ("-m", "raftkv")
        self.process = subprocess.Popen(
            ["sh", "-c", f'exec "$@" {redirection}', "sh", sys.executable, *run, "controller", *options],
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            env=clean_environment(),
        )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.process.kill()
        self.process.wait()

    def join(self, gid: int, timeout_s: float = HANG_S) -> None:
        """Have it log something."""
        with SyncControllers([self.listen], timeout_s=timeout_s) as admin:
            admin.join({gid: [unanswered_address()]})


def test_a_log_that_nobody_reads_stops_nothing(tmp_path: Path) -> None:
    """Its pipe is full from the start: not even the line that it is ready finds room."""
    reader, end = os.pipe()
    os.set_blocking(end, False)
    with contextlib.suppress(BlockingIOError):
        while True:
            os.write(end, b"x" * 4096)
    os.set_blocking(end, True)
    try:
        with Alone(tmp_path, end) as daemon:
            daemon.join(1)
            daemon.process.terminate()
            assert daemon.process.wait(HANG_S) == 0
    finally:
        os.close(reader)
        os.close(end)


@pytest.mark.parametrize("redirection", [">/dev/full 2>&1", ">&- 2>&-"])
def test_a_daemon_that_can_t_write_even_its_last_line_ends(tmp_path: Path, redirection: str) -> None:
    with Alone(tmp_path, subprocess.DEVNULL, redirection) as daemon:
        daemon.join(1)
        resource.prlimit(daemon.process.pid, resource.RLIMIT_FSIZE, (1, 1))

        def has_ended() -> bool:
            with pytest.raises(RaftKVError):
                daemon.join(2, timeout_s=0.5)
            return daemon.process.poll() is not None

        wait_until(has_ended)
        assert daemon.process.returncode == 1


def test_a_daemon_outlives_its_terminal(tmp_path: Path) -> None:
    path = tmp_path / "log"
    with path.open("wb") as file, Alone(tmp_path / "data", file.fileno()) as daemon:
        daemon.join(1)
        daemon.process.send_signal(signal.SIGHUP)
        daemon.join(2)
        daemon.process.terminate()
        assert daemon.process.wait(HANG_S) == 0
    assert "INFO controller 0: ignoring SIGHUP" in path.read_text()


@pytest.mark.parametrize(
    ("fault", "stop_s", "words"),
    [("raise OSError(5, 'no')", HANG_S, "failed with OSError(5, 'no')"), ("time.sleep(9999)", 1, "shutdown timed out")],
)
def test_nothing_on_the_way_out_keeps_a_process(tmp_path: Path, fault: str, stop_s: int, words: str) -> None:
    """Neither an error nor a disk that hangs."""
    program = f"""
import sys, time
from raftkv.daemons import process
from raftkv.storage.disk import OsDisk

def close(disk):
    {fault}

process.STOP_S_MAX = {stop_s}
OsDisk.close = close
from raftkv.cli.main import raftkv
raftkv()
"""
    path = tmp_path / "log"
    with path.open("wb") as file, Alone(tmp_path / "data", file.fileno(), program=program) as daemon:
        daemon.join(1)
        daemon.process.terminate()
        assert daemon.process.wait(HANG_S) == 1
    assert words in path.read_text().splitlines()[-1]
