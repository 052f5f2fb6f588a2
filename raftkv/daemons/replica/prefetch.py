"""Reads the headers of many rows into the engine's cache in short slices, before a request needs all of them at once.

A delete or a version check needs only a row's header, but the engine has to read the whole value to get it. For
thousands of large values that would block the event loop for seconds. Prefetching never affects a result: the request
still runs atomically, and reads whatever has been evicted or changed since.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Final, NamedTuple

from raftkv.storage.store import Store

ROWS_MIN: Final = 64
"""Fewer rows aren't prefetched."""
SLICE_S: Final = 0.005
WAITING_BYTES_MAX: Final = 64 * 1024 * 1024
"""The size of the requests that wait for their rows. Further ones proceed immediately."""


def prefetch(store: Store, rows: list[bytes], end_s: float) -> bool:
    """Remove and prefetch `rows`, at least one, until loop time `end_s`. Return whether none is left."""
    now_s, engine = asyncio.get_running_loop().time, store.engine
    while rows:
        engine.head(rows.pop())
        if now_s() >= end_s:
            break
    return not rows


class _Waiting(NamedTuple):
    rows: list[bytes]
    size_bytes: int
    proceed: Callable[[], None]


class PrefetchQueue:
    """The requests that wait for their rows. They share one slice per event-loop iteration, in round-robin order."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._loop = asyncio.get_running_loop()
        self._waiting: deque[_Waiting] = deque()
        self._size_bytes = 0
        self._is_stopped = False

    def add(self, rows: list[bytes], size_bytes: int, proceed: Callable[[], None]) -> None:
        """Call `proceed` once `rows` are prefetched, perhaps before this returns. `size_bytes` is the request's."""
        if (
            len(rows) < ROWS_MIN
            or self._size_bytes + size_bytes > WAITING_BYTES_MAX
            or (not self._waiting and prefetch(self._store, rows, self._loop.time() + SLICE_S))
        ):
            proceed()
            return
        if not self._waiting:
            self._loop.call_soon(self._run_slice)
        self._waiting.append(_Waiting(rows, size_bytes, proceed))
        self._size_bytes += size_bytes

    def stop(self) -> None:
        """Drop the waiting requests, because the daemon is closing its engine and its connections."""
        self._is_stopped = True

    def _run_slice(self) -> None:
        if self._is_stopped:
            return
        waiting, end_s = self._waiting, self._loop.time() + SLICE_S
        ready: list[_Waiting] = []
        while waiting and prefetch(self._store, waiting[0].rows, end_s):
            ready.append(waiting.popleft())
            if self._loop.time() >= end_s:
                break
        if waiting:
            waiting.rotate(-1)
            self._loop.call_soon(self._run_slice)
        for request in ready:
            self._size_bytes -= request.size_bytes
            request.proceed()
