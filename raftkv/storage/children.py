"""Starts a daemon's child processes."""

from __future__ import annotations

import asyncio
import os
import socket
import subprocess
import sys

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


def kill_and_reap(process: subprocess.Popen[bytes]) -> None:
    """Kill a child without waiting for it, because it may be blocked on a disk."""
    process.kill()
    if process.poll() is None:
        asyncio.get_running_loop().call_later(REAP_POLL_S, kill_and_reap, process)
