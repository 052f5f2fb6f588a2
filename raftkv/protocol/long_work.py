"""Lets synchronous code report its work, so that a replica can send heartbeats while its event loop is blocked.

A loop whose length a request determines calls `note_work` for each item. The call has no effect that the caller can
observe, so state machines may make it and remain deterministic.
"""

from __future__ import annotations

import asyncio
from typing import Any, Final, final
from weakref import WeakValueDictionary

PROGRESS_BYTES: Final = 1024 * 1024
"""The listener is notified after this much work, which takes a few milliseconds at most."""
ITEM_BYTES: Final = 1024
"""What an item counts, beside its size."""


@final
class _Meter:
    def __init__(self) -> None:
        self.work_bytes = 0


_meter: Final = _Meter()
_listeners: Final[WeakValueDictionary[int, Any]] = WeakValueDictionary()
"""By the ID of the event loop: the simulator runs many daemons in one process."""


def listen(listener: Any) -> None:
    """Have `listener.on_progress()` called during work in the running loop, while the caller keeps `listener` alive."""
    _listeners[id(asyncio.get_running_loop())] = listener
    _meter.work_bytes = 0  # a simulation must not depend on earlier ones


def note_work(size_bytes: int = 0) -> None:
    """Report that one item has been processed."""
    _meter.work_bytes += ITEM_BYTES + size_bytes
    if _meter.work_bytes >= PROGRESS_BYTES:
        _meter.work_bytes = 0
        _notify()


def _notify() -> None:
    try:
        listener = _listeners.get(id(asyncio.get_running_loop()))
    except RuntimeError:  # a thread or a worker process without a loop
        return
    if listener is not None:
        listener.on_progress()
