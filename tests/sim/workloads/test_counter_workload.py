"""The check of counters on small histories."""

from __future__ import annotations

import pytest

from raftkv.sim.workloads.counter_workload import CounterHistory, Observation

Seen = list[tuple[int, int, int]]
"""(value, call time, return time) of each operation."""


@pytest.mark.parametrize(
    ("increments", "reads", "unknown_ns", "expected"),
    [
        ([], [(0, 1, 2)], [], None),
        ([(2, 1, 4), (1, 2, 3)], [(1, 1, 5), (2, 6, 7)], [], None),
        ([(2, 1, 2), (1, 2, 3)], [], [], None),  # equal times count as concurrent
        ([(1, 3, 4)], [(1, 5, 6), (2, 7, 8)], [1], None),  # the unknown increment applies late
        ([(2, 3, 4)], [(2, 5, 6)], [1, 2], None),  # one of two never applies
        ([(1, 1, 4), (1, 2, 3)], [], [1], "DuplicateSum"),
        ([(2, 1, 2), (1, 3, 4)], [], [], "WentBack"),
        ([(1, 1, 2)], [(0, 3, 4)], [], "WentBack"),
        ([(1, 3, 4)], [(1, 1, 2)], [], "WentBack"),
        ([], [(1, 2, 3), (0, 4, 5)], [1], "WentBack"),
        ([(0, 1, 2)], [], [], "WentBack"),
        ([(2, 1, 2)], [], [], "TooHigh"),
        ([(2, 1, 2)], [], [3], "TooHigh"),
        ([(1, 1, 2)], [(3, 5, 6)], [3], "TooHigh"),
    ],
)
def test_the_checker_accepts_only_linearizable_counter_histories(
    increments: Seen, reads: Seen, unknown_ns: list[int], expected: str | None
) -> None:
    history = CounterHistory(list(map(Observation._make, increments)), list(map(Observation._make, reads)), unknown_ns)
    problem = history.problem()
    assert (problem and problem.split()[0]) == expected


@pytest.mark.parametrize(
    ("ttl_s", "expiries_ms", "is_valid"),
    [
        (9, set(), True),
        (9, {5}, True),
        (None, {None}, True),
        (9, {None}, False),
        (9, {5, 6}, False),
        (None, {5}, False),
    ],
)
def test_a_counter_must_keep_its_first_expiry(ttl_s, expiries_ms, is_valid):
    assert (CounterHistory(ttl_s=ttl_s, expiries_ms=expiries_ms).problem() is None) is is_valid
