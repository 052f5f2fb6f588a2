"""Closes the connections that were authenticated before a CA or a cluster key was removed from its file.

To both ends that looks like a broken connection, and never like a refusal: requests in flight have an unknown outcome,
and are resent with their sequence numbers on a new connection, whose handshake decides.
"""

from __future__ import annotations

import asyncio
import random
from typing import Any
from weakref import WeakKeyDictionary, WeakValueDictionary

from raftkv.protocol.security import reloading
from raftkv.protocol.security.reloading import Reloader

SPREAD_S = 20.0
"""Connections are closed at random moments within this time. Otherwise a leader would lose its links to all followers
at once, while every client repeats its handshake."""


class Dependents:
    """The transports of one event loop that depend on one reloader. While any is open, the files are checked."""

    def __init__(self, reloader: Reloader[Any]) -> None:
        self._reloader = reloader
        self._loop = asyncio.get_running_loop()
        self._transports: WeakKeyDictionary[asyncio.Transport, int] = WeakKeyDictionary()
        """The reloader's `removals` when each was added."""
        self._removals = reloader.removals
        self._is_scheduled = False

    @classmethod
    def of(cls, reloader: Reloader[Any]) -> Dependents:
        key = id(reloader), id(asyncio.get_running_loop())  # the value keeps both alive
        found = _ALL.get(key)
        if found is None:
            found = _ALL[key] = cls(reloader)
        return found

    def add(self, transport: asyncio.Transport) -> None:
        """Call this before the transport's handshake uses the reloader's `current`."""
        self._transports[transport] = self._reloader.removals
        self._schedule()

    def discard(self, transport: asyncio.Transport) -> None:
        self._transports.pop(transport, None)

    def _schedule(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_later(reloading.CHECK_S, self._check)

    def _check(self) -> None:
        self._is_scheduled = False
        self._reloader.refresh()
        removals = self._reloader.removals
        if removals != self._removals:
            self._removals = removals
            rng = random.Random()
            for transport, seen in list(self._transports.items()):
                if seen < removals:
                    self._loop.call_later(rng.uniform(0, SPREAD_S), _close, transport)
        if not all(transport.is_closing() for transport in self._transports):
            self._schedule()


def _close(transport: asyncio.Transport) -> None:
    if transport.is_closing():
        return
    if transport.get_write_buffer_size():  # `close` would wait for the other end to read
        transport.abort()
    else:
        transport.close()


_ALL: WeakValueDictionary[tuple[int, int], Dependents] = WeakValueDictionary()
"""Its timer keeps each one alive."""
