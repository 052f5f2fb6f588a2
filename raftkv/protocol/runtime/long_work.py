"""Lets synchronous code report its work, so that a replica can send heartbeats while its event loop is blocked.

A loop whose length a request determines calls `note_work` for each item. The call has no effect that the caller can
observe, so state machines may make it and remain deterministic.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, final

PROGRESS_BYTES: Final = 1024 * 1024
"""The listener is called after this much work, which takes a few milliseconds."""
ITEM_BYTES: Final = 1024
"""The fixed cost of an item, which is added to its size."""


@final
class _Meter:
    def __init__(self) -> None:
        self.work_bytes = 0
        self.reported_bytes = 0
        self.on_progress: Callable[[], None] | None = None


_meter: Final = _Meter()


def listen(on_progress: Callable[[], None]) -> None:
    """Set the listener of this process."""
    _meter.on_progress = on_progress
    _meter.work_bytes = 0  # a simulation must not depend on earlier ones


def note_work(size_bytes: int = 0) -> None:
    """Report that one item has been processed."""
    _meter.work_bytes += ITEM_BYTES + size_bytes
    if _meter.work_bytes >= PROGRESS_BYTES:
        _meter.reported_bytes += _meter.work_bytes
        _meter.work_bytes = 0
        if _meter.on_progress is not None:
            _meter.on_progress()


def work_done() -> int:
    """Return the running total of the reported work."""
    return _meter.reported_bytes + _meter.work_bytes
