"""The scripts' use of the load generator: what a timeline records, and how a load ends."""

from __future__ import annotations

import asyncio
import itertools
import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

import pytest

from bench.timeline import Done, Latency, Timeline, in_processes, longest_gap_s, recording
from raftkv.bench.generator import Schedule
from raftkv.protocol.errors import Busy
from tests.virtual import now, run_with_virtual_clock


@pytest.fixture
def virtual_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("bench.timeline.monotonic", now)


async def take(seconds: float) -> int:
    await asyncio.sleep(seconds)
    return 7


def recorded(clients: list[Any], operation: Any = take, rate: float = 0, **options: float) -> Timeline:
    """Return the timeline of a block that lasts 0.95 s."""

    async def run() -> Timeline:
        schedule = Schedule(itertools.count(now(), 1 / rate), rate) if rate else None
        async with recording(clients, operation, schedule, **options) as timeline:
            await asyncio.sleep(0.95)
        return timeline

    return run_with_virtual_clock(run())


def test_a_closed_loop_finishes_the_requests_in_flight(virtual_time: None) -> None:
    timeline = recorded([0.1, 0.5])
    assert (len(timeline), {one.tag for one in timeline}, timeline.errors) == (12, {7}, {})
    assert Latency.of(timeline) == pytest.approx((12, 2000 / 12, 100, 500, 500), rel=0.004)


def test_think_time_is_not_latency(virtual_time: None) -> None:
    assert [one.latency_s for one in recorded([0.1], think_s=0.4)] == pytest.approx([0.1, 0.1])


def test_an_open_loop_works_off_its_backlog(virtual_time: None) -> None:
    timeline = recorded([0.2], rate=10)
    assert [one.latency_s for one in timeline] == pytest.approx([0.2 + 0.1 * number for number in range(10)])
    assert not timeline.errors
    start_s = next(iter(timeline)).due_s
    assert len(timeline.due((start_s, start_s + 0.15), (start_s + 0.85, math.inf))) == 3


def test_requests_that_outlast_the_drain_are_counted(virtual_time: None) -> None:
    timeline = recorded([60.0], rate=10, drain_s=1)
    assert (len(timeline), timeline.errors) == (0, {"unfinished": 10})


def test_an_error_of_the_store_is_counted_and_any_other_is_raised(virtual_time: None) -> None:
    async def fail(error: Exception) -> None:
        await asyncio.sleep(0.1)
        raise error

    timeline = recorded([Busy("full")], fail)
    assert (len(timeline), timeline.errors) == (0, {"Busy": 10})
    with pytest.raises(ExceptionGroup) as raised:
        recorded([KeyError()], fail)
    assert raised.group_contains(KeyError)


def test_a_gap_is_bounded_by_its_window() -> None:
    requests = [Done(0, 0, ended_s) for ended_s in (1, 5, 4, 20)]
    assert (longest_gap_s(requests, 0, 6), longest_gap_s(requests, 3, 9), longest_gap_s([], 1, 3)) == (3, 4, 2)


def test_no_requests_have_no_latency() -> None:
    requests, *times_ms = Latency.of([])
    assert requests == 0 and all(map(math.isnan, times_ms))


@asynccontextmanager
async def load(tag: int) -> AsyncIterator[Timeline]:
    async with recording([tag], partial(asyncio.sleep, 0.001)) as timeline:
        await asyncio.sleep(0.01)
        yield timeline


@pytest.mark.long
def test_each_process_returns_its_timeline() -> None:
    with in_processes(partial(load, 1), partial(load, 2)) as timelines:
        pass
    assert [{one.tag for one in timeline} for timeline in timelines] == [{1}, {2}]
