"""Temporary signal handlers, which replace those of the one-shot command, the script or the shell."""

from __future__ import annotations

import asyncio
import signal
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager

ENDING = (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM)


class Signals:
    """Queues signals. `ending` is the last one that asked the program to end, or 0."""

    def __init__(self) -> None:
        self.ending = 0
        self.is_ctrl_c = False
        """Whether Ctrl-C on the terminal has killed the job."""
        self._pending: deque[int] = deque()
        self._woken = asyncio.Event()
        self._loop = asyncio.get_running_loop()

    @contextmanager
    def catching(self, *numbers: int) -> Iterator[None]:
        """Queue these signals during the block. An ignored one stays ignored, as `nohup` expects."""
        caught = [each for each in numbers if each == signal.SIGCHLD or signal.getsignal(each) != signal.SIG_IGN]
        wakeup = signal.set_wakeup_fd(-1)  # or the event loop would also run its own handlers
        before = {number: signal.signal(number, self._handle) for number in caught}
        try:
            yield
        finally:
            for number, handler in before.items():
                signal.signal(number, handler)
            signal.set_wakeup_fd(wakeup)

    async def wait(self, timeout_s: float, event: asyncio.Event) -> list[int]:
        """Wait for a signal, the timeout, or until `event` becomes set. Return the queued signals."""
        events = [self._woken] if event.is_set() else [self._woken, event]
        waits = [self._loop.create_task(each.wait()) for each in events]
        try:
            await asyncio.wait(waits, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in waits:
                task.cancel()
        self._woken.clear()
        return [self._pending.popleft() for _ in range(len(self._pending))]

    def _handle(self, number: int, frame: object) -> None:
        self._pending.append(number)
        if number in ENDING:
            self.ending = number
        self._loop.call_soon_threadsafe(self._woken.set)
