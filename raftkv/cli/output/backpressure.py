"""Writes to a blocking stream without blocking the event loop, which has to renew an open snapshot.

The stream can't be made non-blocking, because other processes share that flag. But a pipe that polls as writable
accepts PIPE_BUF bytes at once.
"""

from __future__ import annotations

import asyncio
from select import PIPE_BUF, select
from typing import BinaryIO


async def drain(pending: bytearray, stream: BinaryIO) -> None:
    """Move bytes from `pending` to the stream, until fewer than PIPE_BUF remain. Raises OSError."""
    while len(pending) >= PIPE_BUF:
        await _writable(stream)
        stream.write(pending[:PIPE_BUF])
        stream.flush()
        del pending[:PIPE_BUF]


async def _writable(stream: BinaryIO) -> None:
    try:
        descriptor = stream.fileno()
    except OSError:  # it is in memory
        return
    _, ready, _ = select([], [descriptor], [], 0)
    if not ready:
        loop, event = asyncio.get_running_loop(), asyncio.Event()
        loop.add_writer(descriptor, event.set)
        try:
            await event.wait()
        finally:
            loop.remove_writer(descriptor)
