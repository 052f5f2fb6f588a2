"""Waiting for real processes and threads. Tests wait for conditions; a timeout only ends a test that hangs."""

import time
import warnings
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

HANG_S = 120
ATTEMPTS_MAX = 3


def wait_until(condition, explain=lambda: "", pause_s=0.02):
    """Poll `condition` until it returns a true value, and return that. `explain` gives the message of a failure."""
    deadline_s = time.monotonic() + HANG_S
    while not (value := condition()):
        assert time.monotonic() < deadline_s, f"still waiting after {HANG_S} s\n{explain()}"
        time.sleep(pause_s)
    return value


def attempts(what):
    """Yield once per attempt at something that can miss a daemon's deadline. Leave the loop when it has succeeded.

    Each retry is a warning in pytest's summary, and the test fails if ATTEMPTS_MAX attempts time out.
    """
    yield
    for attempt in range(2, ATTEMPTS_MAX + 1):
        warnings.warn(f"{what} timed out; attempt {attempt} of {ATTEMPTS_MAX}", stacklevel=2)
        yield
    raise AssertionError(f"{what} timed out {ATTEMPTS_MAX} times")


class TcpSocket(NamedTuple):
    remote_port: int
    unread_bytes: int


def sockets_of(pid):
    """Return the IPv4 TCP sockets of a process. They show what a client has sent to a daemon that is paused."""
    files = set()
    for descriptor in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(FileNotFoundError):
            files.add(str(descriptor.readlink()))
    rows = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:]]
    return [
        TcpSocket(int(row[2].split(":")[1], 16), int(row[4].split(":")[1], 16))
        for row in rows
        if f"socket:[{row[9]}]" in files
    ]
