"""Checks the concurrent calls within one transaction: each must take effect atomically, between its start and its end.

A transaction has only a few calls, so this tries all orders that agree with real time.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

State = dict[bytes, bytes]
Model = Callable[[State], object]
"""Applies a call to a state, and returns its result."""


class Call(NamedTuple):
    """A call that has returned `result`. `began` and `ended` are positions in the order of all events."""

    name: str
    model: Model
    result: object
    began: int
    ended: int

    def __repr__(self) -> str:
        return f"{self.name} = {self.result!r} at {self.began}–{self.ended}"


def can_order(calls: Sequence[Call], before: Mapping[bytes, bytes], after: Mapping[bytes, bytes]) -> bool:
    """Whether the calls, one at a time, can return their results and lead from `before` to `after`."""
    tried: set[object] = set()

    def search(left: frozenset[int], state: State) -> bool:
        if not left:
            return state == after
        if (position := (left, frozenset(state.items()))) in tried:
            return False
        tried.add(position)
        first_end = min(calls[index].ended for index in left)
        for index in sorted(left):
            call, changed = calls[index], dict(state)
            if call.began < first_end and call.model(changed) == call.result and search(left - {index}, changed):
                return True
        return False

    return search(frozenset(range(len(calls))), dict(before))
