"""The expiry checker on small histories: what it must accept, and what it must detect."""

from __future__ import annotations

import pytest

from raftkv.sim.workloads.expiry_workload import Key, Read, Write, overlap_s, problem_of

LATE_S = 0.5


def put(value: bytes, called_s: float, ttl_s: float | None = None, *, took_s: float = 0.1) -> Write:
    write = Write(value, called_s, called_s + took_s)
    if ttl_s is not None:
        write.earliest_s, write.latest_s, write.ttl_start_s = called_s + ttl_s, called_s + took_s + ttl_s, called_s
    return write


def problem_in(writes: list[Write], *reads: Read, faulty_s: float = 0.0) -> str | None:
    """What is wrong with the last of the reads."""
    key = Key(b"k", [*Key(b"k").writes, *writes], list(reads))
    problem = problem_of(key, reads[-1], lambda begin, end: faulty_s, LATE_S)
    return None if problem is None else problem.split()[0]


ONE = [put(b"a", 1.0, 2.0)]
TWO = [put(b"a", 1.0, 2.0), put(b"b", 2.0)]


@pytest.mark.parametrize(
    ("writes", "value", "called_s", "returned_s", "problem"),
    [
        ([], None, 1.0, 1.1, None),
        ([], b"a", 1.0, 1.1, "NotTheLatest"),
        (ONE, None, 0.9, 1.05, None),  # the write is in flight
        (ONE, None, 2.0, 2.9, "GoneTooEarly"),
        (ONE, None, 2.0, 3.0, None),
        (ONE, b"a", 3.5, 3.6, None),
        (ONE, b"a", 3.7, 3.8, "SeenTooLate"),
        (TWO, b"a", 2.05, 2.1, None),  # either of them
        (TWO, b"a", 2.2, 2.3, "NotTheLatest"),
        (TWO, None, 9.0, 9.1, "GoneTooEarly"),  # the second value has no TTL
        ([put(b"a", 1.0, 2.0, took_s=9.0)], None, 2.0, 2.1, None),
    ],
)
def test_a_read_must_return_the_latest_value_within_its_ttl(
    writes: list[Write], value: bytes | None, called_s: float, returned_s: float, problem: str
) -> None:
    assert problem_in(writes, Read(value, called_s, returned_s)) == problem


def test_an_expired_value_must_not_reappear() -> None:
    gone, again = Read(None, 3.0, 3.05), Read(b"a", 3.1, 3.2)
    assert problem_in(ONE, gone, again) == "CameBack"
    assert problem_in(ONE, Read(None, 3.0, 3.15), again) is None, "the reads are concurrent"


def test_faults_excuse_late_expiry_but_not_early_expiry() -> None:
    assert problem_in(ONE, Read(b"a", 5.0, 5.1), faulty_s=2.0) is None
    assert problem_in(ONE, Read(None, 2.0, 2.9), faulty_s=2.0) == "GoneTooEarly"


def test_overlapping_faults_are_counted_once() -> None:
    spans = [(1.0, 3.0), (2.0, 4.0), (6.0, 7.0)]
    assert overlap_s(spans, 0.0, 10.0) == 4.0
    assert overlap_s(spans, 2.5, 6.5) == 2.0
    assert overlap_s(spans, 4.0, 6.0) == 0.0
