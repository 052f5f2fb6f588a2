"""Stops a job at its deadline. It is a separate process, so it works even if raftkv-kv is paused or killed.

It reads lines from standard input: `group PGID`, and `deadline TERM_S KILL_S` in `time.monotonic` seconds. A deadline
replaces the previous one. At the end of the input, the group is killed at once. It writes one byte to standard output
before it acts on a deadline.

This file runs as a script without site-packages, so it may import only the standard library.
"""

from __future__ import annotations

import os
import select
import signal
from contextlib import suppress
from time import monotonic

WAIT_S_MAX = 3_600.0


def signal_group(group: int, *numbers: int) -> None:
    """Send signals to a process group, which may be gone or belong to another user."""
    with suppress(ProcessLookupError, PermissionError):
        for number in numbers:
            os.killpg(group, number)


def main() -> None:
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM):  # a service manager signals every process
        signal.signal(number, signal.SIG_IGN)
    group, unread, is_stopping = 0, b"", False
    term_s = kill_s = float("inf")
    while True:
        wait_s = (kill_s if is_stopping else term_s) - monotonic() if group else WAIT_S_MAX
        if select.select([0], [], [], max(0.0, min(wait_s, WAIT_S_MAX)))[0]:
            data = os.read(0, 65_536)
            if not data:
                break
            *lines, unread = (unread + data).split(b"\n")
            for kind, *values in map(bytes.split, lines):
                if kind == b"group":
                    group = int(values[0])
                elif not is_stopping:
                    term_s, kill_s = map(float, values)
        elif group and monotonic() >= term_s:
            with suppress(OSError):
                os.write(1, b"!")
            if monotonic() >= kill_s:
                break
            if not is_stopping:
                signal_group(group, signal.SIGTERM, signal.SIGCONT)  # a stopped process can't handle SIGTERM
            is_stopping = True
    if group:
        signal_group(group, signal.SIGKILL)


if __name__ == "__main__":
    main()
