"""`Trace`: what a daemon keeps of each native request in flight, in case it turns out to be slow."""

from __future__ import annotations

from collections.abc import Callable
from typing import final

from raftkv.protocol.fields import Operation
from raftkv.protocol.requests.base import UnknownRequest

Clock = Callable[[], float]
"""Returns the seconds since some instant, with a resolution well below a request's duration."""


@final
class Trace:
    """A request that arrived at `began_s`, and has waited for locks for `lock_s`.

    `kind` has its name, and `operation` its keys, once they are known.
    """

    __slots__ = ("_clock", "_locked_s", "began_s", "kind", "lock_s", "operation", "verb")

    def __init__(self, verb: int, clock: Clock) -> None:
        self.verb = verb
        self.kind: type[Operation] = UnknownRequest
        self.operation: Operation | None = None
        self.began_s = clock()
        self.lock_s = 0.0
        self._clock = clock
        self._locked_s = -1.0

    def begin_lock_wait(self) -> None:
        self._locked_s = self._clock()

    def end_lock_wait(self) -> None:
        if self._locked_s >= 0:
            self.lock_s += self._clock() - self._locked_s
            self._locked_s = -1.0
