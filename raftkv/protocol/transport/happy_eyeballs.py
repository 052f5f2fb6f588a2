"""Happy Eyeballs (RFC 8305): connects to a host with several addresses, some of which may not respond.

Addresses are tried in order. Each attempt starts after a short delay, or as soon as the previous one fails. The first
connection to succeed is used.
"""

from __future__ import annotations

import _socket
import asyncio
import socket
from collections.abc import Callable, Sequence
from typing import Any

from raftkv.protocol.runtime.unpatched import green_library

PAUSE_S = 0.1
"""The delay between attempts: longer than a round trip, but much shorter than the connect timeout."""


async def connect_to_any(addresses: Sequence[str], port: int, timeout_s: float) -> socket.socket:
    """Return a socket that is connected to one of the addresses.

    All attempts begin within half of `timeout_s`. Raise OSError when all have failed.
    """
    loop = asyncio.get_running_loop()
    pause_s = min(PAUSE_S, timeout_s / 2 / len(addresses))
    left = list(addresses)
    attempts: list[asyncio.Task[socket.socket]] = []
    problem = OSError("no address")
    try:
        while left or attempts:
            if left:
                attempts.append(loop.create_task(connect_to(left.pop(0), port), name="connect"))
            pause = pause_s if left else None
            ended, _ = await asyncio.wait(attempts, timeout=pause, return_when=asyncio.FIRST_COMPLETED)
            for attempt in ended:
                attempts.remove(attempt)
                try:
                    return attempt.result()
                except OSError as error:
                    problem = error
        raise problem
    finally:
        for attempt in attempts:
            attempt.cancel()
            attempt.add_done_callback(_discard)  # waiting here would leak the result if the caller were cancelled


def _discard(attempt: asyncio.Task[socket.socket]) -> None:
    if not attempt.cancelled() and attempt.exception() is None:
        attempt.result().close()


async def connect_to(address: str, port: int) -> socket.socket:
    """Return a socket that is connected to an IP address. It is never one of gevent's or eventlet's."""
    make: Callable[[int, int, int], Any] = _socket.socket if green_library() else socket.socket
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    sock: socket.socket = make(family, socket.SOCK_STREAM, socket.IPPROTO_TCP)  # or asyncio doesn't set TCP_NODELAY
    try:
        sock.setblocking(False)
        await asyncio.get_running_loop().sock_connect(sock, (address, port))
    except BaseException:
        sock.close()
        raise
    return sock
