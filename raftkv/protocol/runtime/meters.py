"""Tells a server that runs on the SDK how much memory the reads of one task use, while their replies arrive.

A meter may raise an error, which ends the read and drops the reply. A new task inherits the meter.
"""

from __future__ import annotations

from contextvars import ContextVar


class Meter:
    """This base class measures nothing."""

    def note_page(self, source: int, size_bytes: int) -> None:
        """A scan or a watch's listing has fetched a page, which replaces the previous one of the same `source`."""

    def note_kept(self, size_bytes: int) -> None:
        """A transaction has read a key or a value, which it keeps until it ends."""


_NO_METER = Meter()
task_meter = ContextVar("task_meter", default=_NO_METER)
