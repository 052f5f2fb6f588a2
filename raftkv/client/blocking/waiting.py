"""`Flag`: how a thread or greenlet of the program waits for the event loop's thread.

`threading.Event` can't do that. A signal handler's exception can leave its lock held, which would block the loop, and
eventlet's version can't be set from another thread.
"""

from __future__ import annotations

import contextlib
import os
import posix
import sys
import threading
from collections.abc import Callable
from importlib import import_module
from time import monotonic
from typing import Any

from raftkv.protocol.runtime.signal_errors import Suppress
from raftkv.protocol.runtime.unpatched import green_library, thread


def caller_id() -> int:
    """Identify the calling thread, or the greenlet in a program that has any."""
    current = getattr(sys.modules.get("greenlet"), "getcurrent", None)
    return thread.get_ident() if current is None or sys.is_finalizing() else id(current())


class Flag(threading.Event):
    """An event that any thread can set. A greenlet that waits for it lets the others run."""

    def __init__(self) -> None:
        self._flag = False
        self._waiters: set[_Waiter | _GreenWaiter] = set()

    def set(self) -> None:
        self._flag = True
        for waiter in self._waiters.copy():
            waiter.wake()

    def clear(self) -> None:
        self._flag = False

    def wait(self, timeout: float | None = None) -> bool:
        if self._flag:
            return True
        waiter = _new_waiter()
        try:
            self._waiters.add(waiter)
            if not self._flag:
                waiter.wait(None if timeout is None else max(timeout, 0))
        finally:
            self._waiters.discard(waiter)
            waiter.close()
        return self._flag


def _new_waiter() -> _Waiter | _GreenWaiter:
    library = green_library()
    if library is None or sys.is_finalizing():
        return _Waiter()
    green = import_module(library)
    hub = green.get_hub() if library == "gevent" else green.hubs.get_hub().greenlet
    if green.getcurrent() is hub:  # as in a signal handler; the hub can't yield
        return _Waiter()
    with Suppress(OSError):
        return _GreenWaiter(library)
    return _PollingWaiter(green.sleep)


class _Waiter:
    def __init__(self) -> None:
        self._lock = thread.allocate_lock()
        self._lock.acquire()

    def wait(self, timeout_s: float | None) -> None:
        self._lock.acquire(timeout=-1 if timeout_s is None else timeout_s)

    def wake(self) -> None:
        with Suppress(RuntimeError):  # it was woken already
            self._lock.release()

    def close(self) -> None:
        """A lock needs no cleanup."""


class _PollingWaiter(_Waiter):
    """For a greenlet in a process that has no descriptor left."""

    def __init__(self, sleep: Callable[[float], None]) -> None:
        super().__init__()
        self._sleep = sleep

    def wait(self, timeout_s: float | None) -> None:
        began_s = monotonic()
        while self._lock.locked() and (timeout_s is None or monotonic() < began_s + timeout_s):
            self._sleep(0.02)


class _Elapsed(Exception):
    """The timeout of a green wait, as opposed to one of the program's."""


class _GreenWaiter:
    """Waits for a descriptor, the only way to wake eventlet's hub from another thread."""

    def __init__(self, library: str) -> None:
        self._library = library
        self._closing = thread.allocate_lock()
        if sys.platform == "linux":
            self._reader = self._writer = os.eventfd(0)
        else:
            self._reader, self._writer = os.pipe()

    def wait(self, timeout_s: float | None) -> None:
        options: dict[str, Any] = {"timeout": timeout_s, "timeout_exc": _Elapsed}
        with contextlib.suppress(_Elapsed):
            if self._library == "gevent":
                import_module("gevent.socket").wait_read(self._reader, **options)
            else:
                import_module("eventlet.hubs").trampoline(self._reader, read=True, **options)

    def wake(self) -> None:
        if self._closing.acquire(blocking=False):
            posix.write(self._writer, (1).to_bytes(8, sys.byteorder))  # eventlet patches os.write
            self._closing.release()

    def close(self) -> None:
        if self._closing.acquire(timeout=1):  # in a forked child, the thread that holds it may not exist
            for descriptor in {self._reader, self._writer}:
                os.close(descriptor)
