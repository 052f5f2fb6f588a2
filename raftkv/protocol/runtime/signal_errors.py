"""Tells the exceptions of signal handlers from those of the interrupted code.

A job's time limit may raise TimeoutError, or any other exception, at any point in the program's main thread. SDK code
that runs there must not mistake it for a failure of its own. One-shot commands use this, so it has no slow imports.
"""

from __future__ import annotations

import _signal  # type: ignore[import-not-found]
import sys


def is_from_signal_handler(error: BaseException) -> bool:
    """Whether the traceback has an installed handler, or a function that was passed the frame that it interrupted."""
    entry = error.__traceback__
    if entry is None:
        return False
    handlers = [getattr(_signal.getsignal(number), "__code__", None) for number in range(1, _signal.NSIG)]
    while entry.tb_next is not None:
        called = entry.tb_next.tb_frame
        if called.f_code in handlers:
            return True
        for local in called.f_locals.values():
            for argument in local if type(local) is tuple else (local,):
                if argument is entry.tb_frame:
                    return True
        entry = entry.tb_next
    return False


def reraise_signal_error() -> None:
    """Raise the exception that is being handled, if a signal handler has raised it."""
    if (error := sys.exception()) is not None and is_from_signal_handler(error):
        raise error


class Suppress:
    """Like `contextlib.suppress`, but a signal handler's exception passes."""

    def __init__(self, *kinds: type[BaseException]) -> None:
        self._kinds = kinds

    def __enter__(self) -> None:
        return None

    def __exit__(self, kind: object, error: BaseException | None, where: object) -> bool:
        return isinstance(error, self._kinds) and not is_from_signal_handler(error)
