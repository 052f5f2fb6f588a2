"""The judge of keys that expire, on hand-made histories: what it must let pass, and what it must notice."""

from __future__ import annotations

import pytest

from raftkv.sim.workloads.expiry_workload import Key, Read, Write, overlap_s, problem_of

LATE_S = 0.5


def put(value: bytes, called_s: float, ttl_s: float | None = None, *, took_s: float = 0.1) -> Write:
    write = Write(value, called_s, called_s + took_s)
    if ttl_s is not None:
        write.earliest_s, write.latest_s, write.counts_s = called_s + ttl_s, called_s + took_s + ttl_s, called_s
    return write


def judged(writes: list[Write], *reads: Read, troubled_s: float = 0.0) -> str | None:
    """What is wrong with the last of the reads."""
    key = Key(b"k", [*Key(b"k").writes, *writes], list(reads))
    problem = problem_of(key, reads[-1], lambda begin, end: troubled_s, LATE_S)
    return None if problem is None else problem.split()[0]


ONE = [put(b"a", 1.0, 2.0)]
TWO = [put(b"a", 1.0, 2.0), put(b"b", 2.0)]


@pytest.mark.parametrize(
    ("writes", "value", "called_s", "returned_s", "problem"),
    [
        ([], None, 1.0, 1.1, None),
        ([], b"a", 1.0, 1.1, "NotTheLatest"),
        (ONE, None, 0.9, 1.05, None),  # the write is under way
        (ONE, None, 2.0, 2.9, "GoneTooEarly"),
        (ONE, None, 2.0, 3.0, None),
        (ONE, b"a", 3.5, 3.6, None),
        (ONE, b"a", 3.7, 3.8, "SeenTooLate"),
        (TWO, b"a", 2.05, 2.1, None),  # either of them
        (TWO, b"a", 2.2, 2.3, "NotTheLatest"),
        (TWO, None, 9.0, 9.1, "GoneTooEarly"),  # that one stays
        ([put(b"a", 1.0, 2.0, took_s=9.0)], None, 2.0, 2.1, None),
    ],
)
def test_one_read(writes: list[Write], value: bytes | None, called_s: float, returned_s: float, problem: str) -> None:
    assert judged(writes, Read(value, called_s, returned_s)) == problem


def test_what_was_gone_does_not_come_back() -> None:
    gone, again = Read(None, 3.0, 3.05), Read(b"a", 3.1, 3.2)
    assert judged(ONE, gone, again) == "CameBack"
    assert judged(ONE, Read(None, 3.0, 3.15), again) is None, "at the same time"


def test_trouble_excuses_a_late_one_only() -> None:
    assert judged(ONE, Read(b"a", 5.0, 5.1), troubled_s=2.0) is None
    assert judged(ONE, Read(None, 2.0, 2.9), troubled_s=2.0) == "GoneTooEarly"


def test_how_much_of_a_time_was_troubled() -> None:
    spans = [(1.0, 3.0), (2.0, 4.0), (6.0, 7.0)]
    assert overlap_s(spans, 0.0, 10.0) == 4.0
    assert overlap_s(spans, 2.5, 6.5) == 2.0
    assert overlap_s(spans, 4.0, 6.0) == 0.0
