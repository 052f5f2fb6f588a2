"""The deadlines of the checkers count work, not real time."""

import itertools

import pytest

from raftkv.sim.check.verdict import Deadline

TICK_S = 0.01


@pytest.fixture(autouse=True)
def counting_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    """The default clock of a `Deadline` advances by TICK_S each time it is read."""
    monkeypatch.setattr(Deadline.__init__, "__defaults__", (itertools.count(0.0, TICK_S).__next__,))
