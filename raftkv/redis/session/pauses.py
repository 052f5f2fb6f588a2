"""CLIENT PAUSE: suspends the commands of this daemon's Redis clients. Native clients and key expiry are unaffected."""

from __future__ import annotations

import asyncio
from collections.abc import Callable


class Pause:
    """Says which commands have to wait, and lets them go on at the end."""

    def __init__(self) -> None:
        self.holds_writes = False
        self.holds_all = False
        self.waiting: dict[int, Callable[[], None]] = {}
        """What to call at the end, by the id of the connection that waits."""
        self._until_s = 0.0
        self._timer: asyncio.TimerHandle | None = None

    def begin(self, duration_s: float, *, holds_all: bool) -> None:
        """Begin a pause. Of two that overlap, the later end and the stricter kind count."""
        loop = asyncio.get_running_loop()
        if self._timer is not None:
            self._timer.cancel()
        self._until_s = max(self._until_s, loop.time() + duration_s)
        self._timer = loop.call_at(self._until_s, self.end)
        self.holds_writes = True
        self.holds_all |= holds_all

    def end(self) -> None:
        self.holds_writes = self.holds_all = False
        self._until_s = 0.0
        for go_on in self.waiting.values():
            asyncio.get_running_loop().call_soon(go_on)
        self.waiting.clear()
