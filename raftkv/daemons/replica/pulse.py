"""Sends *pulses*, heartbeats without any other effect, while long work blocks the event loop.

Pulses prevent an election during one large request. They are triggered by the work's progress, not by a timer or a
thread, so a replica that hangs is still replaced. See docs/decisions/0032-stalls.md.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final
from weakref import WeakValueDictionary

from raftkv.protocol.runtime import long_work
from raftkv.raft.actions import Send
from raftkv.raft.core import Raft

BLOCKED_MS_MAX: Final = 10_000
"""Pulses end after this time, in case the work is an endless loop."""


class Pulse:
    """The pulses of one replica. `send` must write to the socket immediately."""

    def __init__(self, raft: Raft, now_ms: Callable[[], int], send: Callable[[Send], None]) -> None:
        self._raft = raft
        self._now_ms = now_ms
        self._send = send
        self._next_ms = 0
        _pulses[id(asyncio.get_running_loop())] = self
        long_work.listen(_on_progress)

    def on_progress(self) -> None:
        now_ms = self._now_ms()
        if now_ms >= self._next_ms and 0 <= now_ms - self._raft.heartbeat_due_ms < BLOCKED_MS_MAX:
            self._next_ms = now_ms + self._raft.state.config.heartbeat_ms
            for pulse in self._raft.pulses():
                self._send(pulse)


_pulses: WeakValueDictionary[int, Pulse] = WeakValueDictionary()
"""By the ID of the event loop, because the simulator runs many daemons in one process."""


def _on_progress() -> None:
    try:
        pulse = _pulses.get(id(asyncio.get_running_loop()))
    except RuntimeError:  # the work is in another thread
        return
    if pulse is not None:
        pulse.on_progress()
