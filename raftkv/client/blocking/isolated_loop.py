"""`IsolatedLoop`: an asyncio event loop that is independent of the program that it runs in.

It uses nothing that gevent or eventlet patch. It uses poll(2), because a forked child shares its parent's epoll
instance, and doesn't inherit a kqueue. This needs a few private names of asyncio, which Python 3.11 to 3.15 all have.
"""

from __future__ import annotations

import _socket
import asyncio
import selectors
from asyncio.selector_events import BaseSelectorEventLoop
from collections import deque
from collections.abc import Callable
from typing import Any

from raftkv.protocol.runtime.signal_errors import Suppress
from raftkv.protocol.runtime.unpatched import select
from raftkv.protocol.transport.happy_eyeballs import connect_to

REPORTS_MAX = 10_000
"""How many log records and spans may wait for the end of a call. Beyond that, the oldest are dropped."""


class _Selector(selectors._PollLikeSelector):
    """`selectors.PollSelector`, which eventlet removes and gevent changes."""

    _selector_cls = select.poll
    _EVENT_READ = select.POLLIN
    _EVENT_WRITE = select.POLLOUT


class IsolatedLoop(BaseSelectorEventLoop):
    """Calls `on_wake` after another thread has called `wake`. `Cluster.release_later` calls `on_release`."""

    # Python discards an exception that a signal handler raises during a finalizer. So no Python code must run when the
    # program's thread drops a generator or a task. The SDK's generators need no cleanup.
    _asyncgen_firstiter_hook = _asyncgen_finalizer_hook = None

    def __init__(self, on_wake: Callable[[], None], on_release: Callable[[asyncio.Task[None], float], None]) -> None:
        self._on_wake = on_wake
        self.on_release = on_release
        self.reports: deque[Callable[[], object]] = deque(maxlen=REPORTS_MAX)
        """What `calls.report` has left for a caller's thread."""
        super().__init__(_Selector())

    def create_task(self, *arguments: Any, **options: Any) -> asyncio.Task[Any]:
        task: asyncio.Task[Any] = super().create_task(*arguments, **options)
        task.add_done_callback(asyncio._unregister_task)  # the registry's weak reference has a callback
        return task

    async def create_connection(  # type: ignore[override]
        self, factory: Callable[[], asyncio.Protocol], host: str = "", port: int = 0, *, sock: Any = None
    ) -> tuple[asyncio.Transport, asyncio.Protocol]:
        return await super().create_connection(factory, sock=sock or await connect_to(host, port))

    def has_callbacks(self) -> bool:
        return bool(self._ready)  # type: ignore[attr-defined]

    def wake(self) -> None:
        with Suppress(OSError):  # the buffer is full, or the loop is closed
            self._waker.send(b"\0")

    _write_to_self = wake

    def abandon(self) -> None:
        """Close the parent's loop and its tasks in a forked child, without asyncio's warnings."""
        for task in asyncio.all_tasks(self):
            task._log_destroy_pending = False  # type: ignore[attr-defined]
            with Suppress(BaseException):  # it may await something while it is closed
                if coroutine := task.get_coro():
                    coroutine.close()
        if not self.is_running():  # else its thread exists only in the parent
            self.close()

    def _make_self_pipe(self) -> None:
        self._wakeups, self._waker = _socket.socketpair()
        self._wakeups.setblocking(False)
        self._waker.setblocking(False)
        self._add_reader(self._wakeups.fileno(), self._read_from_self)  # type: ignore[attr-defined]

    def _close_self_pipe(self) -> None:
        if hasattr(self, "_waker"):  # the constructor may have failed
            self._waker.close()
            self._wakeups.close()

    def _read_from_self(self) -> None:
        self._wakeups.recv(4096)
        self._on_wake()
