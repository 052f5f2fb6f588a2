"""Per-task deadlines and cancellation: ends requests early when their caller has gone away or timed out.

    scope = CancelScope(deadline_s)     the deadline, in event-loop time
    set_task_deadline(scope)            applies it to all later requests of this task
    scope.cancel()                      no further attempt is made

An attempt that has already been sent is not withdrawn, and its outcome is reported as usual.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextvars import ContextVar
from datetime import timedelta
from typing import Protocol


class Deadline(Protocol):
    """How long a caller waits for its requests."""

    @property
    def deadline_s(self) -> float:
        """The deadline, in loop time. It may change at any time."""


class CancelScope:
    """The deadline of one caller: `deadline_s`, in loop time, or the moment when `cancel` is called."""

    __slots__ = ("deadline_s",)

    def __init__(self, deadline_s: float) -> None:
        self.deadline_s = deadline_s

    def cancel(self) -> None:
        self.deadline_s = float("-inf")


class JointDeadline:
    """The deadline of a request that several callers share: the latest of theirs."""

    __slots__ = ("_members",)

    def __init__(self, members: Sequence[Deadline]) -> None:
        self._members = members

    @property
    def deadline_s(self) -> float:
        return max(member.deadline_s for member in self._members)


_current: ContextVar[Deadline | None] = ContextVar("task deadline", default=None)


def set_task_deadline(deadline: Deadline | None) -> None:
    """Apply `deadline` to all requests of the running task, and of tasks that it starts. None removes it."""
    _current.set(deadline)


def task_deadline() -> Deadline | None:
    return _current.get()


def bounded_s(timeout_s: float, now_s: float) -> float:
    """Return `timeout_s`, or the time until the running task's deadline if that is shorter."""
    deadline = _current.get()
    return timeout_s if deadline is None else max(0.0, min(timeout_s, deadline.deadline_s - now_s))


def as_seconds(duration: float | timedelta, name: str) -> float:
    """Return an application's duration in seconds. `name` is the argument's name, for the TypeError."""
    if isinstance(duration, timedelta):
        return duration.total_seconds()
    if not hasattr(duration, "__float__"):
        raise TypeError(f"{name} must be a number of seconds or a timedelta, not {type(duration).__name__}")
    return duration if type(duration) is int else float(duration)
