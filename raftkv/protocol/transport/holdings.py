"""Accounting of the buffer memory that all clients together use in a daemon.

This covers partially received requests, queued requests and unread replies. Each connection has its own limits, but
many connections could still exhaust memory. When the total exceeds its limit, the daemon disconnects the client that
uses the most, and keeps serving the others.
"""

from __future__ import annotations

from typing import Final, Protocol

from raftkv.protocol.errors import Busy
from raftkv.protocol.limits import CLIENTS_HELD_BYTES_MAX

NOTED_BYTES_MIN: Final = 16 * 1024
"""A connection that holds less isn't counted."""
PIECE_BYTES: Final = 4 * 1024


def add_piece(pieces: list[bytes], data: bytes) -> None:
    """Keep a part of an unfinished request. Small ones are merged, because each takes 50 bytes that no limit counts."""
    if pieces and len(pieces[-1]) + len(data) <= PIECE_BYTES:
        pieces[-1] += data
    else:
        pieces.append(data)


class Holder(Protocol):
    """A client's connection, as `Holdings` sees it."""

    def cut_off(self, error: Busy) -> None:
        """Free the bytes that the connection holds, and close it. If the client still reads, send it `error` first."""


class Holdings:
    """Counts the bytes that client connections buffer, and disconnects the largest consumers above `bytes_max`.

    The attribute `cut_off` is the number of these disconnections.
    """

    def __init__(self, bytes_max: int = CLIENTS_HELD_BYTES_MAX) -> None:
        self.bytes_max = bytes_max
        self.total_bytes = 0
        self.cut_off = 0
        self._held: dict[Holder, int] = {}

    def note(self, holder: Holder, held_bytes: int) -> None:
        """Record that `holder` now buffers a total of `held_bytes`.

        If the limit is exceeded, disconnect the largest consumers. `holder` may be one of them.
        """
        self.total_bytes += held_bytes - self._held.pop(holder, 0)
        if held_bytes:
            self._held[holder] = held_bytes
        while self.total_bytes > self.bytes_max:
            largest = max(reversed(self._held), key=self._held.__getitem__)
            self.total_bytes -= self._held.pop(largest)
            self.cut_off += 1
            largest.cut_off(Busy("client buffer limit exceeded; closing this connection, the largest consumer"))
