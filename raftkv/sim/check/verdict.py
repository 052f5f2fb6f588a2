"""A checker's result: passed, violated (with the anomalies found), or undecided, which never counts as passed."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from enum import StrEnum

from raftkv.sim.check.history import Operation


class Result(StrEnum):
    PASSED = "passed"
    VIOLATED = "violated"
    UNDECIDED = "undecided"


@dataclass(frozen=True, slots=True)
class Anomaly:
    """One thing that can't have happened in a correct store.

    `name` is stable; docs/internals/histories.md lists all. `text` is one line that says what is wrong, and
    `operations` are those that contradict each other. `detail` may have more lines, such as a timeline or a cycle.
    """

    name: str
    text: str
    operations: tuple[Operation, ...] = ()
    detail: str = ""

    def __str__(self) -> str:
        return f"{self.name}: {self.text}" + (f"\n{self.detail}" if self.detail else "")


@dataclass(frozen=True, slots=True)
class Verdict:
    """The result of a check. `operations` says how many were checked, and `reason` why the result is undecided."""

    result: Result
    operations: int = 0
    anomalies: tuple[Anomaly, ...] = ()
    reason: str = ""

    def __post_init__(self) -> None:
        assert (self.result is Result.VIOLATED) == bool(self.anomalies)
        assert (self.result is Result.UNDECIDED) == bool(self.reason)

    @property
    def passed(self) -> bool:
        return self.result is Result.PASSED

    @classmethod
    def of(cls, operations: int, anomalies: Iterable[Anomaly], reason: str = "") -> Verdict:
        """Make a verdict: violated if there are anomalies, else undecided if there is a reason, else passed."""
        found = tuple(anomalies)
        if found:
            return cls(Result.VIOLATED, operations, found)
        return cls(Result.UNDECIDED if reason else Result.PASSED, operations, (), reason)

    @classmethod
    def both(cls, verdicts: Iterable[Verdict]) -> Verdict:
        """Make one verdict of several on a history: violated if one is, else undecided if one is, else passed."""
        every = list(verdicts)
        reasons = [verdict.reason for verdict in every if verdict.reason]
        return cls.of(
            max((verdict.operations for verdict in every), default=0),
            [anomaly for verdict in every for anomaly in verdict.anomalies],
            "; ".join(dict.fromkeys(reasons)),
        )

    def __str__(self) -> str:
        head = f"{self.result}: {self.operations} operations" + (f" ({self.reason})" if self.reason else "")
        return "\n".join([head, *map(str, self.anomalies)])


class Deadline:
    """The time at which a search is given up. `clock` is in seconds; only tests set it."""

    def __init__(self, seconds: float | None, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._end_s = None if seconds is None else clock() + seconds

    @property
    def passed(self) -> bool:
        return self._end_s is not None and self._clock() >= self._end_s
