"""The load generator: a closed or open loop over a set of clients, for `raftkv bench` and the scripts in `bench/`.

It decides only when each request starts. The caller's `request` function sends it and records the outcome.

Latency counts from when a request was due. In a closed loop that is when the client's previous request ended. In an
open loop it is a time in a schedule that is fixed in advance. An idle client takes the next time in the schedule and
starts then, or immediately if that time has passed. So a slow reply counts in every request that it delayed, and there
is no coordinated omission.
"""

from __future__ import annotations

import asyncio
import math
import random
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, Generic, NamedTuple, TypeVar

from raftkv.bench.histogram import Histogram

C = TypeVar("C")


@dataclass(slots=True)
class Ending:
    """How a load ended.

    - `measured_s`: how long the load lasted, without the warm-up.
    - `cut_off`: how many requests in flight were cancelled. They are counted nowhere else.
    - `unbegun`: how many requests of an open loop were due, but found no idle client before the end.
    - `oldest_s`: how long the first of those had waited.
    - `late`: how late the requests of an open loop started although a client was idle.
    """

    measured_s: float = 0.0
    cut_off: int = 0
    unbegun: int = 0
    oldest_s: float = 0.0
    late: Histogram = field(default_factory=Histogram)

    def add(self, other: Ending) -> None:
        self.measured_s = max(self.measured_s, other.measured_s)
        self.cut_off += other.cut_off
        self.unbegun += other.unbegun
        self.oldest_s = max(self.oldest_s, other.oldest_s)
        self.late.add(other.late)

    def encode(self) -> list[object]:
        """Return the ending as a list, which JSON can hold."""
        return [self.measured_s, self.cut_off, self.unbegun, self.oldest_s, self.late.encode()]

    @classmethod
    def decode(cls, encoded: Sequence[Any]) -> Ending:
        """Turn a list from `encode` back into an ending."""
        measured_s, cut_off, unbegun, oldest_s, late = encoded
        return cls(measured_s, cut_off, unbegun, oldest_s, Histogram.decode(late))


class Schedule(NamedTuple):
    """The endless, ascending times at which the requests of an open loop are due, and their mean rate per second."""

    times_s: Iterator[float]
    rate: float


def poisson(rng: random.Random, start_s: float, rate: float) -> Iterator[float]:
    """Yield the arrival times of a Poisson process with `rate` arrivals per second."""
    at_s = start_s
    while True:
        at_s += rng.expovariate(rate)
        yield at_s


@dataclass
class LoadGenerator(Generic[C]):
    """Calls `request(client, due_s)` repeatedly, with at most one call in flight per client. It runs once.

    - `schedule`: makes it an open loop.
    - `measure_s`, `end_s`: when the warm-up and the load end.
    - `timeout_s`: how long to wait for the requests in flight at `end_s`.
    - `grace_s`: how long they get after that, or after `stop`, before they are cancelled.
    - `drains`: whether an open loop also works off its backlog during `grace_s`.
    - `now`: the clock. It isn't the event loop's, because uvloop's counts whole milliseconds, and processes don't share
      it.
    """

    clients: Sequence[C]
    request: Callable[[C, float], Awaitable[None]]
    schedule: Schedule | None
    measure_s: float
    grace_s: float
    end_s: float = math.inf
    timeout_s: float = 0.0
    drains: bool = False
    now: Callable[[], float] = time.monotonic
    _ending: Ending = field(default_factory=Ending, init=False)
    _busy: set[int] = field(default_factory=set, init=False)
    """The positions of the clients that have a request in flight. A cancelled client stays in it."""

    async def run(self, start_s: float, stop: asyncio.Event) -> Ending:
        """Make requests from `start_s` until `end_s` or until `stop` is set. An exception of `request` is raised."""
        await self._sleep_until(start_s)
        loop = asyncio.get_running_loop()
        workers = [loop.create_task(self._work(position)) for position in range(len(self.clients))]
        working, stopping = asyncio.gather(*workers), loop.create_task(stop.wait())
        try:
            waiting: set[asyncio.Future[Any]] = {working, stopping}
            timeout_s = self.end_s - self.now() + self.timeout_s
            await asyncio.wait(waiting, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
            if stop.is_set():
                self.end_s = min(self.end_s, self.now())
            if not working.done():
                await self._end_early(workers)
            elif not working.cancelled():
                working.result()
        finally:
            for task in (*workers, stopping):
                task.cancel()
            await asyncio.gather(*workers, stopping, working, return_exceptions=True)
        return self._finish()

    async def _end_early(self, workers: Sequence[asyncio.Task[None]]) -> None:
        """Cancel the idle clients, and give the others `grace_s` to end."""
        for position, task in enumerate(workers):
            if position not in self._busy:
                task.cancel()
        await asyncio.wait(workers, timeout=self.grace_s)
        self._ending.cut_off = len(self._busy)

    def _finish(self) -> Ending:
        self._ending.measured_s = max(0.0, self.end_s - self.measure_s)
        if self.schedule is not None and (next_s := next(self.schedule.times_s)) < self.end_s:
            # The backlog is estimated, because iterating over it could take longer than the load did.
            self._was_due(next_s, 1 + round(self.schedule.rate * (self.end_s - next_s)))
        return self._ending

    def _was_due(self, due_s: float, requests: int = 1) -> None:
        """Count `requests` that found no idle client before the end. The first of them was due at `due_s`."""
        self._ending.unbegun += requests
        self._ending.oldest_s = max(self._ending.oldest_s, self.end_s - due_s)

    async def _work(self, position: int) -> None:
        client = self.clients[position]
        if self.schedule is None:
            self._busy.add(position)
            while (now_s := self.now()) < self.end_s:
                await self.request(client, now_s)
            self._busy.discard(position)
            return
        for due_s in self.schedule.times_s:
            if due_s >= self.end_s:
                return
            now_s = self.now()
            if now_s >= self.end_s and not self.drains:
                self._was_due(due_s)
                return
            if now_s < due_s:
                began_s = await self._sleep_until(due_s)
                if due_s >= self.measure_s:
                    self._ending.late.record(int((began_s - due_s) * 1e9))
            self._busy.add(position)
            await self.request(client, due_s)
            self._busy.discard(position)

    async def _sleep_until(self, at_s: float) -> float:
        """Sleep until `at_s`, and return the time. A single timer of whole milliseconds might fire too early."""
        now_s = self.now()
        while now_s < at_s:
            await asyncio.sleep(at_s - now_s)
            now_s = self.now()
        return now_s
