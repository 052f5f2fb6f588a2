"""SIGINT (Ctrl-C) and SIGTERM handling, except where the shell or a daemon installs its own handlers.

Ctrl-C always results in exit status 130, never in a traceback. This module has minimal imports, because its functions
are called before the rest of the program is imported.
"""

from __future__ import annotations

import os
import sys
from time import monotonic

TYPE_CHECKING = False  # typing is an import too
if TYPE_CHECKING:
    import signal
    from collections.abc import Callable, Coroutine
    from types import FrameType
    from typing import Any, TypeVar

    T = TypeVar("T")
else:
    import _signal as signal  # `signal` only adds enums, which take milliseconds

INTERRUPTED = 130
TERMINATED = 143
"""The exit status that a shell reports for a program that SIGTERM has ended."""
GRACE_S = 0.3
"""How long an interrupted command has for saying what became of it.

Only after that another Ctrl-C ends the program at once.
"""


def end_at_once() -> None:
    """Let SIGINT end the program silently from now on. Call it while there is nothing to lose.

    A program that was started with SIGINT ignored goes on ignoring it. If it was started with SIGINT blocked (by
    scripts/start-quietly), and a SIGINT has come since, this call ends the program.
    """
    try:
        if signal.getsignal(signal.SIGINT) != signal.SIG_IGN:
            signal.signal(signal.SIGINT, _end)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGINT])
    except KeyboardInterrupt:
        os._exit(INTERRUPTED)


def expect_to_be_stopped(*, is_daemon: bool) -> None:
    """Let SIGTERM end the program from now on, also as the first process of a container, where the kernel ignores it.

    A daemon then exits with 0: one that hasn't begun has nothing to finish. It ignores SIGHUP, to outlive its terminal.
    """
    if is_daemon:
        signal.signal(signal.SIGTERM, lambda number, frame: os._exit(0))
        signal.signal(signal.SIGHUP, signal.SIG_IGN)
    elif os.getpid() == 1:
        signal.signal(signal.SIGTERM, lambda number, frame: os._exit(TERMINATED))


def ignore() -> None:
    """Ignore SIGINT from now on: the program is about to end, and its exit status is decided."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)


def raise_once() -> None:
    """Let the next SIGINT raise KeyboardInterrupt, and the one after it end the program. `Deferral` overrides this."""
    handler = signal.getsignal(signal.SIGINT)
    if handler != signal.SIG_IGN and not isinstance(handler, Deferral):
        signal.signal(signal.SIGINT, _raise)


class Deferral:
    """A SIGINT handler that leaves the signal to `run`, which knows what to report once a write has been sent.

    While `raises` is true, the first SIGINT also raises KeyboardInterrupt, to end a blocking call. While
    `is_printing` is true, a repeated SIGINT ends the program, as in `run`: standard output may block indefinitely.
    """

    raises = False
    is_printing = False
    is_pending = False
    _first_s = 0.0

    def install(self, *, raises: bool) -> None:
        self.raises = raises
        if signal.getsignal(signal.SIGINT) != signal.SIG_IGN:
            signal.signal(signal.SIGINT, self)

    def __call__(self, number: int, frame: FrameType | None) -> None:
        if not self.is_pending:
            self._first_s, self.is_pending = monotonic(), True
        elif self.is_printing and monotonic() - self._first_s > GRACE_S:
            os._exit(INTERRUPTED)
        if self.raises:
            self.raises = False
            sys.unraisablehook = _on_unraisable
            raise KeyboardInterrupt


def run(work: Coroutine[Any, Any, T], on_interrupt: Callable[[Any], object] | None = None) -> T:
    """Run `work` as asyncio.run does, but let SIGINT cancel it, or call `on_interrupt` with its task.

    Raises KeyboardInterrupt if `work` was cancelled after a SIGINT. Another SIGINT ends the program at once, also when
    the loop is stuck, if it comes more than GRACE_S after the first. An earlier one does nothing, so that the
    interrupted command can still say what became of it.

    This holds even if SIGINT was ignored, so that a script can stop its background jobs with `kill -INT`.
    """
    before = signal.getsignal(signal.SIGINT)
    deferral = before if isinstance(before, Deferral) else Deferral()
    signal.signal(signal.SIGINT, deferral)  # an exception in a half-started event loop could lose the task
    import asyncio

    first_s: float | None = None

    async def interruptible() -> T:
        loop = asyncio.get_running_loop()
        task = loop.create_task(work)

        def interrupted(number: int, frame: FrameType | None) -> None:
            nonlocal first_s
            if first_s is None:
                first_s = loop.time()
                loop.call_soon_threadsafe(on_interrupt or asyncio.Task.cancel, task)
            elif loop.time() - first_s > GRACE_S:
                os._exit(INTERRUPTED)

        # Not the loop's own handler: that leaves one that raises KeyboardInterrupt anywhere.
        signal.signal(signal.SIGINT, interrupted)
        if deferral.is_pending:
            interrupted(signal.SIGINT, None)
        try:
            return await task
        finally:
            signal.signal(signal.SIGINT, _end)

    try:
        return asyncio.run(interruptible())
    except asyncio.CancelledError:
        if first_s is None:
            raise
        raise KeyboardInterrupt from None
    finally:
        signal.signal(signal.SIGINT, before)


class Held:
    """A context that delays SIGINT: if one comes during the block, it takes effect after the block."""

    def __enter__(self) -> None:
        self._before = signal.getsignal(signal.SIGINT)
        self._frames: list[FrameType | None] = []
        if callable(self._before):
            signal.signal(signal.SIGINT, lambda number, frame: self._frames.append(frame))

    def __exit__(self, *_: object) -> None:
        if callable(self._before):
            signal.signal(signal.SIGINT, self._before)
            if self._frames:
                self._before(signal.SIGINT, self._frames[0])


def _end(number: int, frame: FrameType | None) -> None:
    os._exit(INTERRUPTED)


def _raise(number: int, frame: FrameType | None) -> None:
    end_at_once()
    import warnings

    warnings.filterwarnings("ignore", "coroutine .* was never awaited")  # it was about to be passed to `run`
    sys.unraisablehook = _on_unraisable
    raise KeyboardInterrupt


def _on_unraisable(unraisable: Any) -> None:
    """Handle a KeyboardInterrupt that has struck in a finalizer, where Python would print it and continue."""
    if unraisable.exc_type is not KeyboardInterrupt:
        sys.__unraisablehook__(unraisable)
    elif not isinstance(signal.getsignal(signal.SIGINT), Deferral):  # that one keeps the signal pending
        os._exit(INTERRUPTED)
