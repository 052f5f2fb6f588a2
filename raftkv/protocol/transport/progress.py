"""Tells a large transfer over a thin link from a silent server. It is consulted only when a request times out."""

from __future__ import annotations

import math
import sys
from contextlib import suppress
from typing import Final

from raftkv.protocol.transport.connection import Connection

LARGE_BYTES: Final = 16 * 1024
"""A transfer is large if this much of a frame has arrived, or this much awaits acknowledgement."""
PROBE_S: Final = 0.5
"""How long a large transfer has to show progress at first. A failover during one takes this much longer."""
STALL_S: Final = 2.0
"""How long a transfer that has made progress has to make more, or to be answered."""


class Progress:
    """The progress of one connection, sampled at its timeouts."""

    def __init__(self) -> None:
        self._received = (0, 0)
        """The number of complete frames, and the bytes of the next one."""
        self._delivered_bytes = 0
        self._was_large = False
        self._until_s = -math.inf

    def wait_until_s(self, connection: Connection, sent_bytes: int, now_s: float) -> float:
        """Return until when requests should keep waiting; that is in the past if no large transfer is advancing.

        `sent_bytes` counts all that was passed to the connection.
        """
        if now_s >= self._until_s:
            queued_bytes = connection.out_bytes + _unacknowledged_bytes(connection.fileno())
            received, delivered_bytes = (connection.frames_received, connection.in_bytes), sent_bytes - queued_bytes
            has_moved = received != self._received or delivered_bytes > self._delivered_bytes
            is_continued = self._was_large and now_s < self._until_s + PROBE_S
            self._received, self._delivered_bytes = received, delivered_bytes
            self._was_large = has_moved and max(connection.in_bytes, queued_bytes) >= LARGE_BYTES
            if has_moved and (is_continued or self._was_large):
                self._until_s = now_s + (STALL_S if is_continued else PROBE_S)
        return self._until_s


def _unacknowledged_bytes(descriptor: int) -> int:
    """Return the size of a socket's send queue, which may hold megabytes; 0 if the system doesn't tell."""
    with suppress(ImportError, OSError, ValueError):
        import fcntl
        import termios

        return int.from_bytes(fcntl.ioctl(descriptor, termios.TIOCOUTQ, bytes(4)), sys.byteorder)
    return 0
