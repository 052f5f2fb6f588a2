"""Defers new cross-group commits for a bounded time, so that a snapshot finds no prepared transaction.

This happens here and not at the groups: one of them would wait for a decision whose vote another one holds back.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable


class CommitGate:
    """`open_count()` is the number of this leader's transactions, including the deferred ones."""

    def __init__(self, open_count: Callable[[], int]) -> None:
        self._open_count = open_count
        self._deferred: list[Callable[[], object]] = []
        self._timer: asyncio.TimerHandle | None = None
        self._changed = asyncio.Event()

    def admit(self, begin: Callable[[], object]) -> None:
        """Begin a commit, now or when the gate opens."""
        if self._timer is None:
            begin()
        else:
            self._deferred.append(begin)

    def close_for(self, seconds: float) -> None:
        self.open()
        self._timer = asyncio.get_running_loop().call_later(seconds, self.open)

    async def drained(self) -> bool:
        """Wait until all transactions that have begun have ended. Return False if the gate has opened before."""
        timer = self._timer
        while self._timer is timer is not None and self._open_count() > len(self._deferred):
            self._changed.clear()
            await self._changed.wait()
        return self._timer is timer is not None

    def note_end(self) -> None:
        """Call this whenever a transaction has ended."""
        self._changed.set()

    def open(self) -> None:
        deferred = self._deferred
        self.stop()
        for begin in deferred:
            begin()

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer, self._deferred = None, []
        self._changed.set()
