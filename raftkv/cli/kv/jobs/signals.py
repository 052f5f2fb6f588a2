"""Temporary signal handlers, which replace those of the one-shot command, the script or the shell."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager

SIGNALLED = 128
"""A shell reports the exit status SIGNALLED + N after signal N."""
STOP_S = 5.0
"""How long the command of an interrupted watch has between SIGTERM and SIGKILL."""
CONTINUE_S = 0.25
"""How long to wait for the handler of SIGCONT, which another thread may receive."""
ENDING = (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM)
TERMINATING: tuple[int, ...] = (
    *ENDING,
    *(signal.SIGUSR1, signal.SIGUSR2, signal.SIGABRT, signal.SIGALRM, signal.SIGVTALRM, signal.SIGPROF, signal.SIGXCPU),
)
"""The signals that end a process by default, except those that report its own faults, such as SIGSEGV and SIGPIPE."""
if sys.platform == "linux":
    TERMINATING += (signal.SIGIO, signal.SIGPWR, signal.SIGSTKFLT, *range(signal.SIGRTMIN, signal.SIGRTMAX + 1))


class Signals:
    """Queues signals. `ending` is the last one that asked the program to end, or 0."""

    def __init__(self) -> None:
        self.ending = 0
        self.is_ctrl_c = False
        """Whether Ctrl-C on the terminal has killed the job."""
        self.fatal = 0
        """The signal that has cancelled the block of `unwinding`, or 0."""
        self._pending: deque[int] = deque()
        self._woken = asyncio.Event()
        self._loop = asyncio.get_running_loop()
        self._ignored: set[int] = set()
        self._mask = signal.pthread_sigmask(signal.SIG_BLOCK, [])

    @contextmanager
    def catching(self, *numbers: int) -> Iterator[None]:
        """Queue these signals during the block. One that was ignored, as under `nohup`, doesn't count as `ending`."""
        self._ignored = {each for each in numbers if signal.getsignal(each) == signal.SIG_IGN}
        wakeup = signal.set_wakeup_fd(-1) if signal.SIGINT in numbers else None  # or the shell would handle it, too
        with _handling(numbers, self._handle):
            signal.pthread_sigmask(signal.SIG_UNBLOCK, numbers)
            try:
                yield
            finally:
                signal.pthread_sigmask(signal.SIG_SETMASK, self._mask)
                if wakeup is not None:
                    signal.set_wakeup_fd(wakeup)

    @contextmanager
    def unwinding(self, before_exit: Callable[[int], None]) -> Iterator[None]:
        """Let a terminating signal cancel the block, so that it cleans up, and only then end the program.

        SIGINT is left to the one-shot command, the script or the shell, which also cancel the task.
        """
        task = asyncio.current_task()
        assert task is not None

        def cancel(number: int, frame: object) -> None:
            if self.fatal:
                return
            self.fatal = number
            signal.signal(signal.SIGALRM, lambda *_: os._exit(SIGNALLED + number))  # a full pipe can block the loop
            signal.setitimer(signal.ITIMER_REAL, STOP_S + 1)
            self._loop.call_soon_threadsafe(task.cancel)

        numbers = [each for each in TERMINATING if each != signal.SIGINT and signal.getsignal(each) != signal.SIG_IGN]
        with _handling(numbers, cancel):
            try:
                yield
            finally:
                if self.fatal:
                    before_exit(self.fatal)
                    die_of(self.fatal)

    def restore_inherited(self) -> None:
        """In a child that is about to call exec, ignore and block the signals that raftkv-kv's caller did."""
        for number in self._ignored:
            signal.signal(number, signal.SIG_IGN)
        signal.pthread_sigmask(signal.SIG_SETMASK, self._mask)

    def stop(self, target: int, number: int) -> bool:
        """Send a stop signal to this process or its group. Return whether it was stopped, and SIGCONT is now queued."""
        handler = signal.signal(number, signal.SIG_DFL)
        os.kill(target, number)
        signal.signal(number, handler)
        deadline_s = time.monotonic() + CONTINUE_S
        while signal.SIGCONT not in self._pending.copy():
            if time.monotonic() >= deadline_s:
                return False
            time.sleep(CONTINUE_S / 100)
        return True

    async def wait(self, timeout_s: float, event: asyncio.Event | None) -> list[int]:
        """Wait for a signal, the timeout, or until `event` becomes set. Return the queued signals."""
        events = [self._woken] if event is None or event.is_set() else [self._woken, event]
        waits = [self._loop.create_task(each.wait()) for each in events]
        try:
            await asyncio.wait(waits, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in waits:
                task.cancel()
        return self.take()

    def take(self) -> list[int]:
        """Return the queued signals, and empty the queue."""
        self._woken.clear()
        return [self._pending.popleft() for _ in range(len(self._pending))]

    def _handle(self, number: int, frame: object) -> None:
        self._pending.append(number)
        if number in ENDING and number not in self._ignored:
            self.ending = number
        self._loop.call_soon_threadsafe(self._woken.set)


def die_of(number: int) -> None:
    """End the program with a signal's default action. The first process of a container can only exit."""
    signal.signal(number, signal.SIG_DFL)
    signal.raise_signal(number)
    os._exit(SIGNALLED + number)


@contextmanager
def _handling(numbers: Iterable[int], handler: Callable[[int, object], None]) -> Iterator[None]:
    """Install a handler during the block. Handlers of C code, such as faulthandler's, can't be restored, and stay."""
    before = {each: signal.signal(each, handler) for each in numbers if signal.getsignal(each) is not None}
    try:
        yield
    finally:
        for number, previous in before.items():
            signal.signal(number, previous)
