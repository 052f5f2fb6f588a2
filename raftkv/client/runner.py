"""`Runner`: the event loop of one `SyncRaftKV` or `SyncControllers`, which runs the requests of all threads.

The loop has no dedicated thread. One of the threads waiting for a request drives the loop for all of them, and appoints
the next driver when its own request completes. The loop is idle while no thread waits, so a single-threaded program
needs no extra thread.

Signal handlers run in the main thread, and their exceptions interrupt whatever it is doing. The main thread therefore
drives the loop only while no other thread waits, so that such an exception can't affect another thread's request.

A thread that already runs an event loop, as in a notebook, can't drive a second one; a temporary thread does it.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import sys
import threading
import weakref
from collections.abc import Callable, Coroutine
from types import FrameType
from typing import Any, Protocol, TypeVar

from raftkv.client import forks
from raftkv.protocol.errors import Interrupted, RaftKVError, Unavailable

T = TypeVar("T")

LOOK_S = 1.0
"""How often a background thread checks whether the program has dropped the object that it works for."""

CLOSED = "the client is closed"
REENTERED = (
    "the client is not reentrant: a signal handler or callback can't use it during another call in the same thread"
)


class Client(Protocol):
    """The part of the asynchronous client that a runner uses."""

    def unsettled_writes(self, of: asyncio.Task[Any] | None = None) -> list[str]: ...
    async def close(self) -> None: ...


class _Proxy:
    """The thread that acquires `claim` takes the request out of the runner. A temporary thread then sets `ended`."""

    def __init__(self) -> None:
        self.claim = threading.Lock()
        self.ended = threading.Event()


class _Request:
    """A coroutine, and the thread that waits for its end.

    `turn` is set when that thread has something to do: its request has ended, or the thread is to drive the loop.
    `proxy` is there if a temporary thread stands in.
    """

    __slots__ = ("coroutine", "in_main_thread", "interrupted", "proxy", "task", "turn", "unsettled")

    def __init__(self, coroutine: Coroutine[Any, Any, Any], *, in_main_thread: bool) -> None:
        self.coroutine = coroutine
        self.in_main_thread = in_main_thread
        self.task: asyncio.Task[Any] | None = None
        self.turn: threading.Event | None = None
        self.proxy: _Proxy | None = None
        self.interrupted = False
        self.unsettled: list[str] = []

    @property
    def done(self) -> bool:
        return self.task is not None and self.task.done()


class Runner:
    """Runs the coroutines of one client, for any number of threads at once."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._begin()
        forks.watch(self)

    def _begin(self) -> None:
        self._process = os.getpid()
        self._selector = forks.new_selector()
        self._loop = asyncio.SelectorEventLoop(self._selector)
        self._lock = threading.Lock()
        """Held while `_driver`, `_waiting` or `_closing` is changed."""
        self._driver: _Request | None = None
        self._waiting: list[_Request] = []
        self._closing = False
        self.inside: set[int] = set()
        """The ids of the threads that are in a call of the client: in `run`, or in the `Shortcut`."""

    def begin_anew(self) -> None:
        """In the child of a fork, take a new loop. Threads that waited in the parent don't exist in the child."""
        if self._process == os.getpid():
            return
        loop, selector, was_closing = self._loop, self._selector, self._closing
        if not loop.is_closed():
            forks.detach_selector(selector)
            _end_silently(loop)
        self._begin()
        if was_closing:
            self._closing = True
            self._loop.close()

    @property
    def closed(self) -> bool:
        """Whether the client is closed, or unusable: when the interpreter exits, it stops daemon threads anywhere."""
        return self._closing or (sys.is_finalizing() and (self._driver is not None or self._lock.locked()))

    @property
    def is_inside(self) -> bool:
        """Whether the calling thread is in a call: the caller is a signal handler, a finalizer or a callback."""
        return threading.get_ident() in self.inside

    def run(self, coroutine: Coroutine[Any, Any, T], *, is_entered: bool = False) -> T:
        """Run a coroutine to its end. Return its result, or raise its error.

        Ctrl-C ends this coroutine and no other. Then Interrupted is raised if one of its writes may have applied, else
        KeyboardInterrupt. With `is_entered` the caller has added its thread to `inside`, and will remove it.
        """
        if self._process != os.getpid():
            self.begin_anew()
        return self._run(coroutine, closes=False, is_entered=is_entered)

    def keep_running(self, until: asyncio.Future[Any], owner: object, stop: Callable[[], object], name: str) -> None:
        """Start a thread that drives the loop until `until` is done. Call `stop` if the program drops `owner`."""
        alive = weakref.ref(owner)

        async def wait() -> None:
            while not until.done():
                await asyncio.wait([until], timeout=LOOK_S)
                if alive() is None:
                    stop()

        def drive() -> None:
            with contextlib.suppress(RaftKVError, asyncio.CancelledError):  # the client was closed
                self.run(wait())

        threading.Thread(target=drive, name=name, daemon=True).start()

    def call_soon(self, callback: Callable[[], object]) -> None:
        """Schedule a call in the loop. Unlike `run`, this works in a signal handler, and Ctrl-C can't cancel it."""
        with contextlib.suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(callback)

    def close(self) -> None:
        """Close the client. Requests of other threads fail, and are over when this returns."""
        if self._process != os.getpid():
            self.begin_anew()
        if not self.closed:
            self._run(self._close(), closes=True)

    # ---- inside

    def _run(self, coroutine: Coroutine[Any, Any, T], *, closes: bool, is_entered: bool = False) -> T:
        thread = threading.get_ident()
        if thread in self.inside and not is_entered:
            coroutine.close()
            raise RuntimeError(REENTERED)
        if self.closed:  # before `_lock`, which a stopped thread may hold
            coroutine.close()
            raise Unavailable(CLOSED)
        is_main, has_loop = thread == threading.main_thread().ident, asyncio._get_running_loop() is not None
        request = _Request(coroutine, in_main_thread=is_main and not has_loop)
        restore = self._catch_sigint(request) if is_main else _nothing
        finish = self._finish_by_proxy if has_loop else self._finish
        try:
            self.inside.add(thread)
            self._join(request, closes=closes)
            try:
                finish(request)
            except BaseException as error:  # a signal handler of the program has raised it
                self._interrupt(request)
                finish(request)
                if not isinstance(error, KeyboardInterrupt):
                    raise
            assert request.task is not None
            if request.interrupted:  # also if it came too late to stop anything: Ctrl-C must not get lost
                if not request.task.cancelled():
                    request.task.exception()  # or asyncio reports that nobody has looked at it
                raise Interrupted(", ".join(request.unsettled)) if request.unsettled else KeyboardInterrupt
            result: T = request.task.result()
            return result
        finally:
            if request.proxy is None or request.proxy.claim.acquire(blocking=False):
                self._leave(request)
            if not is_entered:
                self.inside.discard(thread)
            restore()

    def _join(self, request: _Request, *, closes: bool) -> None:
        with self._lock:
            if self._closing:
                request.coroutine.close()
                raise Unavailable(CLOSED)
            self._closing = closes
            if self._driver is None:
                self._driver = request
            else:
                self._wait_in_line(request)
                self._loop.call_soon_threadsafe(self._start, request)

    def _finish(self, request: _Request) -> None:
        """Drive the loop, or wait while another thread does, until the request has ended."""
        while not request.done:
            if self._driver is not request:
                assert request.turn is not None
                request.turn.wait()
                request.turn.clear()
                continue
            # The loop first reads its sockets: a write on a connection that was closed while the loop stood still
            # would have an unknown outcome.
            self._loop.call_soon(self._start, request)
            self._loop.run_forever()
            if not request.done:
                self._give_way(request)

    def _finish_by_proxy(self, request: _Request) -> None:
        """Wait while a temporary thread runs `_finish`.

        After an exception it isn't known whether that thread has started. So each call starts one, and the first wins.
        """
        proxy = request.proxy = request.proxy or _Proxy()

        def stand_in() -> None:
            if proxy.claim.acquire(blocking=False):
                self.inside.add(threading.get_ident())
                try:
                    self._finish(request)
                finally:
                    self._leave(request)
                    self.inside.discard(threading.get_ident())
                    proxy.ended.set()

        threading.Thread(target=stand_in, name="raftkv request", daemon=True).start()
        proxy.ended.wait()

    def _give_way(self, request: _Request) -> None:
        """Let another thread drive the loop instead of the main thread, if one is waiting."""
        with self._lock:
            if any(not other.in_main_thread for other in self._waiting):
                self._wait_in_line(request)
                self._appoint_next()

    def _leave(self, request: _Request) -> None:
        """Forget a request that has ended. If its thread has driven the loop, let another waiting thread drive it.

        The appointed thread may find that its own request has ended, too. Then it appoints another one in turn.
        """
        with self._lock:
            if self._driver is request:
                self._appoint_next()
            elif request in self._waiting:
                self._waiting.remove(request)
            if self._closing and self._driver is None:
                self._loop.close()

    def _wait_in_line(self, request: _Request) -> None:
        if request.turn is None:
            request.turn = threading.Event()
        self._waiting.append(request)

    def _appoint_next(self) -> None:
        self._driver = min(self._waiting, key=lambda request: request.in_main_thread, default=None)
        if self._driver is not None:
            assert self._driver.turn is not None
            self._waiting.remove(self._driver)
            self._driver.turn.set()

    # ---- in the loop, or while it stands still

    def _start(self, request: _Request) -> None:
        if request.task is None:
            request.task = self._loop.create_task(request.coroutine)
            request.task.add_done_callback(lambda _: self._ended(request))
        driver = self._driver
        if driver is not None and driver.in_main_thread and driver is not request:
            self._loop.stop()

    def _ended(self, request: _Request) -> None:
        if self._driver is request:
            self._loop.stop()
        elif request.turn is not None:
            request.turn.set()

    def _cancel(self, request: _Request) -> None:
        self._start(request)
        self._note_unsettled(request)
        assert request.task is not None
        request.task.cancel()

    async def _close(self) -> None:
        await self._client.close()
        with self._lock:
            others = [*self._waiting] if self._driver is None else [*self._waiting, self._driver]
        for request in others:
            self._start(request)
        tasks = [request.task for request in others if request.task not in (None, asyncio.current_task())]
        if tasks:
            await asyncio.wait([task for task in tasks if task is not None])
        await self._loop.shutdown_asyncgens()

    # ---- Ctrl-C

    def _catch_sigint(self, request: _Request) -> Callable[[], None]:
        """Let Ctrl-C cancel the request, so that it can't interrupt the protocol halfway. Return what undoes this.

        Do nothing if the program has a SIGINT handler of its own.
        """
        if signal.getsignal(signal.SIGINT) is not signal.default_int_handler:
            return _nothing

        def on_sigint(number: int, frame: FrameType | None) -> None:
            self._interrupt(request)

        signal.signal(signal.SIGINT, on_sigint)
        return _set_default_sigint

    def _interrupt(self, request: _Request) -> None:
        """Have a request cancelled; any thread may call this.

        Its writes that may have applied are noted here, and again when the loop cancels it: they may be sent or
        answered in between.
        """
        request.interrupted = True
        self._note_unsettled(request)
        self.call_soon(lambda: self._cancel(request))

    def _note_unsettled(self, request: _Request) -> None:
        if not request.unsettled and request.task is not None:
            request.unsettled = self._client.unsettled_writes(request.task)


def _end_silently(loop: asyncio.AbstractEventLoop) -> None:
    """Close the parent's loop and its tasks in the child of a fork, without a warning of asyncio's."""
    for task in asyncio.all_tasks(loop):
        task._log_destroy_pending = False  # type: ignore[attr-defined]
        with contextlib.suppress(BaseException):  # it may await something while it is closed
            if coroutine := task.get_coro():
                coroutine.close()
    if not loop.is_running():  # else a thread runs it that exists in the parent only
        loop.close()


def _set_default_sigint() -> None:
    signal.signal(signal.SIGINT, signal.default_int_handler)


def _nothing() -> None:
    """What `_catch_sigint` returns if it has set no signal handler: there is nothing to undo."""
