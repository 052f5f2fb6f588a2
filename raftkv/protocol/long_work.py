"""Lets synchronous work report progress, so that a replica can send heartbeats while its event loop is blocked.

Code that may run for long without yielding calls `note_progress` after about every PROGRESS_BYTES of work. The call has
no effect that the caller can observe, so state machines may make it and remain deterministic.
"""

from __future__ import annotations

import asyncio
from typing import Final, Protocol
from weakref import WeakValueDictionary

PROGRESS_BYTES: Final = 1024 * 1024


class Listener(Protocol):
    def on_progress(self) -> None: ...


_listeners: WeakValueDictionary[int, Listener] = WeakValueDictionary()
"""By the ID of the event loop: the simulator runs many daemons in one process."""


def listen(listener: Listener) -> None:
    """Notify `listener` of progress in the running event loop, for as long as the caller keeps a reference to it."""
    _listeners[id(asyncio.get_running_loop())] = listener


def note_progress() -> None:
    try:
        listener = _listeners.get(id(asyncio.get_running_loop()))
    except RuntimeError:  # a thread or a worker process without a loop
        return
    if listener is not None:
        listener.on_progress()
