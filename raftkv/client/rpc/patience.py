"""Per-task deadlines and cancellation: ends requests early when their caller has gone away or timed out.

    patience = Patience(deadline_s)     the deadline, in event-loop time
    with_patience(patience)             applies it to all later requests of this task
    patience.end()                      cancels: no further attempt is made

An attempt that has already been sent is not withdrawn, and its outcome is reported as usual.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextvars import ContextVar
from typing import Protocol


class Waiting(Protocol):
    """Says until when somebody waits for an answer."""

    @property
    def deadline_s(self) -> float:
        """The time until which the answer is awaited, in loop time. It may change at any time."""


class Patience:
    """Says how long one caller waits for an answer: until `deadline_s`, in loop time, or until `end` is called."""

    __slots__ = ("deadline_s",)

    def __init__(self, deadline_s: float) -> None:
        self.deadline_s = deadline_s

    def end(self) -> None:
        self.deadline_s = float("-inf")


class JointPatience:
    """Says how long several callers wait for the same answer: as long as any one of them does."""

    __slots__ = ("_members",)

    def __init__(self, members: Sequence[Waiting]) -> None:
        self._members = members

    @property
    def deadline_s(self) -> float:
        return max(member.deadline_s for member in self._members)


_present: ContextVar[Waiting | None] = ContextVar("patience", default=None)


def with_patience(patience: Waiting | None) -> None:
    """End all requests of the running task, and of tasks that it starts, when `patience` ends; None lifts the bound."""
    _present.set(patience)


def present_patience() -> Waiting | None:
    return _present.get()


def bounded_s(timeout_s: float, now_s: float) -> float:
    """Return `timeout_s`, or less if whoever waits for the running task's requests won't wait for so long any more."""
    patience = _present.get()
    return timeout_s if patience is None else max(0.0, min(timeout_s, patience.deadline_s - now_s))
