"""`Runner`: runs the coroutines of one `SyncRaftKV` or `SyncControllers` in a background thread (decision 29).

The thread exists only while a request is in flight, or something needs renewals, polls or a release. Signal handlers
and greenlets never run in it, so they can't interrupt the protocol. A caller only appends to a queue, and waits. It
holds no lock, so an exception may interrupt it anywhere.
"""

from __future__ import annotations

import asyncio
import atexit
import contextvars
import os
import sys
import weakref
from collections import deque
from collections.abc import Callable, Coroutine
from functools import partial
from time import monotonic, sleep
from typing import Any, Protocol, TypeVar

from raftkv.client import forks
from raftkv.client.blocking.isolated_loop import IsolatedLoop
from raftkv.client.blocking.waiting import Flag, caller_id
from raftkv.client.ranges.scan import PendingReport
from raftkv.client.rpc.cluster import last_write
from raftkv.protocol.errors import Interrupted, OutcomeUnknown, Unavailable
from raftkv.protocol.runtime.native_thread import NativeThread
from raftkv.protocol.runtime.signal_errors import Suppress
from raftkv.protocol.runtime.unpatched import green_library, thread

T = TypeVar("T")

LOOK_S = 1.0
"""How often the loop checks whether the program has dropped an object that it works for."""
POLL_S = 0.1
"""How often a waiting thread wakes. A signal that arrives just before the wait, or at another thread, doesn't interrupt
the wait. Nor does an exception that another thread injects, as Dramatiq's time limit does."""
STALL_S = 10.0
"""How long a caller waits for a loop that doesn't read its inbox. The garbage collector may have run one of the
program's finalizers in the loop's thread, and that may need a lock that the caller holds."""

CLOSED = "the client is closed"
STALLED = "the request (the client's thread is blocked, probably in a __del__ method that waits for a lock)"
REENTERED = (
    "the client is not reentrant: a signal handler or callback can't use it during another call in the same thread"
)


class Client(Protocol):
    """The part of the asynchronous client that a runner uses."""

    async def close(self) -> None: ...


class _Request:
    """One call. The loop sets `changed` when it is done, or has `callbacks` for the caller to run."""

    result: Any = None
    error: BaseException | None = None
    is_done = False
    is_cancelled = False
    closes = False
    silent_s = 0.0
    """How long the caller has waited since the loop last answered a ping."""

    def __init__(self, coroutine: Coroutine[Any, Any, Any]) -> None:
        self.coroutine = coroutine
        self.context = contextvars.copy_context()
        self.process = os.getpid()
        self.changed = Flag()
        self.callbacks: list[Callable[[], object]] = []
        self.last_write: list[str] = []

    async def execute(self) -> None:
        _current.set(self)
        last_write.set(self.last_write)
        try:
            self.result = await self.coroutine
        except BaseException as error:
            self.error = error

    def answer_ping(self) -> None:
        self.silent_s = 0.0

    def refuse(self) -> None:
        self.coroutine.close()
        self.error = Unavailable(CLOSED)
        self.finish()

    def finish(self) -> None:
        self.is_done = True
        self.changed.set()


_current: contextvars.ContextVar[_Request] = contextvars.ContextVar("blocking request")
_exit_deadlines: dict[asyncio.Task[None], float] = {}
os.register_at_fork(after_in_child=_exit_deadlines.clear)


@atexit.register
def _await_releases() -> None:
    """The interpreter would stop the background threads, and leave an aborted transaction's keys locked."""
    with Suppress(KeyboardInterrupt):
        while monotonic() < max(_exit_deadlines.copy().values(), default=0.0):
            sleep(POLL_S)


class Runner:
    """Runs the coroutines of one client, for any number of threads or greenlets at once."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._closing = False
        self._begin()
        forks.watch(self)

    def _begin(self) -> None:
        self.inside: set[int] = set()
        """The `caller_id` of each caller that is in `run`, or in the `Shortcut`."""
        self._loop = IsolatedLoop(self._drain, self._keep_for_release)
        self._inbox: deque[Callable[[], object]] = deque()
        self._threads: set[NativeThread] = set()
        """The background threads that may not have exited yet."""
        self._serving = thread.allocate_lock()
        """Held by the thread that runs the loop. Only that thread changes the following attributes."""
        self._thread_id: int | None = None
        self._tasks: dict[_Request, asyncio.Task[None]] = {}
        self._kept: dict[asyncio.Future[Any], asyncio.TimerHandle] = {}
        self._ended: list[_Request] = []
        """Requests whose callers are woken once the loop has stopped."""
        self._inline: _Request | None = None
        """The request whose caller runs the loop, because no thread could be started."""
        self._process = os.getpid()

    def reset_after_fork(self) -> None:
        """In a forked child, replace the parent's loop."""
        if self._process != os.getpid():
            with forks.resetting():
                if self._process != os.getpid():
                    self._loop.abandon()
                    self._begin()
                    if self._closing:
                        self._loop.close()

    @property
    def closed(self) -> bool:
        """Whether the client is closed, or unusable: when the interpreter exits, it stops daemon threads anywhere."""
        return self._closing or (sys.is_finalizing() and self._serving.locked())

    def is_inside(self, caller: int) -> bool:
        """Whether the caller is in a call already: it is a signal handler, a finalizer or a callback."""
        return caller in self.inside or self._thread_id == thread.get_ident()

    def run(self, coroutine: Coroutine[Any, Any, T], *, is_entered: bool = False) -> T:
        """Run a coroutine to its end. Return its result, or raise its error.

        An exception in the caller cancels the coroutine, and is raised after its cleanup. A second one doesn't wait for
        that. KeyboardInterrupt becomes Interrupted if a write may have been applied. With `is_entered` the caller has
        added itself to `inside`, and will remove itself.
        """
        self.reset_after_fork()
        caller, request = caller_id(), _Request(coroutine)
        if not is_entered and self.is_inside(caller):
            coroutine.close()
            raise RuntimeError(REENTERED)
        if self.closed:
            coroutine.close()
            raise Unavailable(CLOSED)
        inside = set() if is_entered else self.inside
        try:
            inside.add(caller)
            self._submit(self._start, request)
            inside.discard(caller)
            if self._loop.reports:
                self.inside.discard(caller)  # a log handler may use the client
                self._deliver_reports()
        except BaseException as error:
            request.is_cancelled = True
            try:
                if request.process == os.getpid() and not sys.is_finalizing():
                    self._submit(self._cancel, request)
            finally:
                inside.discard(caller)
            if request.last_write and isinstance(error, KeyboardInterrupt):
                raise Interrupted(request.last_write[0]) from None
            raise
        try:
            if request.error is not None:
                raise request.error
            result: T = request.result
            return result
        finally:
            request.result = request.error = None  # background tasks may keep the request alive, in their context

    def call_soon(self, callback: Callable[[], object]) -> None:
        """Schedule a call in the loop. Unlike `run`, this doesn't wait, and works in a signal handler."""
        self._inbox.append(callback)
        self._wake()

    def in_caller(self, progress: Callable[[int], object] | None) -> Callable[[int], PendingReport] | None:
        """Wrap a progress callback, so that it runs in the thread that waits for the request."""
        if progress is None:
            return None

        def report(count: int) -> PendingReport:
            request, pending = _current.get(), PendingReport()
            request.callbacks += [partial(progress, count), partial(self._inbox.append, pending.set)]
            request.changed.set()
            if request is self._inline:
                self._loop.stop()
            return pending

        return report

    def close(self) -> None:
        """Close the client. Requests of other threads fail, and are over when this returns."""
        self.reset_after_fork()
        if not self.closed:
            with Suppress(Unavailable):  # another thread has closed it
                self.run(self._close())

    # ---- in the caller's thread

    def _deliver_reports(self) -> None:
        """Run what `calls.report` has queued."""
        reports: list[Callable[[], object]] = []
        with Suppress(IndexError):
            while True:
                reports.append(self._loop.reports.popleft())
        for deliver in reports:
            deliver()

    def _submit(self, action: Callable[[_Request], None], request: _Request) -> None:
        """Have the loop call `action`, and wait until the request is done."""
        if not request.is_done:
            self._inbox.append(partial(action, request))
        while not request.is_done:
            if request.process != os.getpid():  # greenlets survive a fork
                raise OutcomeUnknown("a request that the parent process began before the fork")
            if request.silent_s > STALL_S:
                if request.is_cancelled:
                    return
                raise OutcomeUnknown(STALLED)
            if request.silent_s > STALL_S / 4:
                self._inbox.append(request.answer_ping)
            if not self._wake():
                self._serve(request)
            if not request.changed.wait(poll_s := LOOK_S if green_library() else POLL_S):
                request.silent_s += poll_s  # not by the clock: the whole process may have been paused
            request.changed.clear()
            while request.callbacks and not request.is_cancelled:
                request.callbacks.pop(0)()
        self._join_if_idle()

    def _join_if_idle(self) -> None:
        """Wait until an idle client has no threads, because the program may fork next."""
        if len(self._threads) == 1 and self._has_work_in_flight():
            return  # saves a system call
        for started in self._threads.copy():
            if started.join(unless=self._has_work_in_flight):
                self._threads.discard(started)

    def _has_work_in_flight(self) -> bool:
        """Unlike `_is_busy`, this ignores what ends within a few iterations, such as a commit's cancelled heartbeat."""
        for until in self._kept.copy():
            if not until.done() and not (isinstance(until, asyncio.Task) and until.cancelling()):
                return True
        return bool(self._tasks)

    def _wake(self) -> bool:
        """Have a background thread read the inbox. Return False if none can be started."""
        if self._serving.locked():
            if self._inbox:
                self._loop.wake()
            return True
        if not sys.is_finalizing():
            with Suppress(RuntimeError):  # too many threads, or an atexit handler in early releases of Python 3.12
                self._threads.add(NativeThread(self._serve))
                return True
        return False

    # ---- in the loop's thread

    def keep_running(self, until: asyncio.Future[Any], owner: object, stop: Callable[[], object]) -> None:
        """Keep the loop running until `until` is done. Call `stop` if the program drops `owner`."""
        if self._inline is not None:
            raise RuntimeError("can't start the background thread that a lock or watch needs")
        if until not in self._kept:
            self._check_owner(until, weakref.ref(owner), stop)
            until.add_done_callback(self._on_released)

    def _keep_for_release(self, release: asyncio.Task[None], exit_delay_s: float) -> None:
        """Keep the loop running until `release` is done. It may delay the program's exit by `exit_delay_s`."""
        self._check_owner(release, lambda: release, release.cancel)
        release.add_done_callback(self._on_released)
        _exit_deadlines[release] = monotonic() + exit_delay_s
        release.add_done_callback(_exit_deadlines.pop)

    def _check_owner(self, until: asyncio.Future[Any], owner: Callable[[], object], stop: Callable[[], object]) -> None:
        self._kept[until] = self._loop.call_later(LOOK_S, self._check_owner, until, owner, stop)
        if owner() is None:
            stop()

    def _on_released(self, until: asyncio.Future[Any]) -> None:
        self._kept.pop(until).cancel()
        self._stop_if_idle()

    def _serve(self, inline: _Request | None = None) -> None:
        """Run the loop until it is idle, unless another thread does.

        A caller appends to the inbox before it checks `_serving`, and this checks the inbox after it releases
        `_serving`, so no request is missed. Waking the last caller comes last, so that it rarely waits for the exit.
        """
        while self._is_busy() and self._serving.acquire(blocking=False):
            try:
                self._thread_id, self._inline = thread.get_ident(), inline
                if self._loop.is_closed():
                    self._drain()
                else:
                    # A task starts in the second iteration, after the sockets have been read. A write on a connection
                    # that the server closed while the loop was stopped would have an unknown outcome.
                    self._loop.call_soon(self._drain)
                    self._loop.run_forever()
                    while self._loop.has_callbacks() and not self._is_busy():  # lets cancelled tasks finish
                        self._loop.stop()
                        self._loop.run_forever()
                if self._closing and not self._is_busy():
                    self._loop.close()
            finally:
                ended, self._ended, self._thread_id = self._ended, [], None
                self._serving.release()
            for request in ended:
                request.finish()
            if inline is not None:
                return

    def _is_busy(self) -> bool:
        return bool(self._inbox or self._tasks or self._kept)

    def _stop_if_idle(self) -> None:
        if not self._is_busy():
            self._loop.stop()

    def _drain(self) -> None:
        while self._inbox:
            self._inbox.popleft()()
        self._stop_if_idle()

    def _start(self, request: _Request) -> None:
        if self._closing or request.is_cancelled or self._loop.is_closed():  # its finalizer closes it, too
            request.refuse()
        else:
            task = self._tasks[request] = self._loop.create_task(request.execute(), context=request.context)
            task.add_done_callback(partial(self._on_done, request))
            del request.context  # it refers to the request

    def _cancel(self, request: _Request) -> None:
        if task := self._tasks.get(request):
            self._loop.call_soon(lambda: request.closes or task.cancel())  # after its first step, so cleanup runs
        else:
            request.refuse()

    def _on_done(self, request: _Request, task: asyncio.Task[None]) -> None:
        del self._tasks[request]
        if self._is_busy() and request is not self._inline:
            request.finish()
        else:
            self._ended.append(request)
            self._loop.stop()

    async def _close(self) -> None:
        if not self._closing:
            self._closing = _current.get().closes = True
            await self._client.close()
            if others := [task for request, task in self._tasks.items() if not request.closes]:
                await asyncio.wait(others)
