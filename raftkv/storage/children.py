"""Starts a daemon's child processes, and lowers the priority of background processes and threads."""

from __future__ import annotations

import asyncio
import os
import socket
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

REAP_POLL_S = 0.005


def spawn_module(module: str) -> tuple[subprocess.Popen[bytes], socket.socket]:
    """Run a module with this process's import path. Return the child, and the socket that is its standard input."""
    ours, theirs = socket.socketpair()
    with theirs:
        process = subprocess.Popen(
            [sys.executable, "-P", "-m", module],
            stdin=theirs.fileno(),
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)},
            process_group=0,  # a Ctrl-C is for the daemon, which decides when its children end
        )
    return process, ours


def lower_priority(task_id: int, niceness: int) -> None:
    """Make a process, or on Linux a thread, nicer than this process. Do nothing if the system refuses."""
    with suppress(OSError):
        os.setpriority(os.PRIO_PROCESS, task_id, os.getpriority(os.PRIO_PROCESS, os.getpid()) + niceness)


def threads_named(name: str) -> list[int]:
    """Return the IDs of this process's threads with this name; none on systems other than Linux."""
    found = []
    with suppress(OSError):
        for task in Path("/proc/self/task").iterdir():
            with suppress(OSError):  # the thread has ended
                if (task / "comm").read_text(errors="replace").strip() == name:
                    found.append(int(task.name))
    return found


def kill_and_reap(process: subprocess.Popen[bytes]) -> None:
    """Kill a child without waiting for it, because it may be blocked on a disk."""
    process.kill()
    if process.poll() is None:
        asyncio.get_running_loop().call_later(REAP_POLL_S, kill_and_reap, process)
