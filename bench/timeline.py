"""Run the load generator in the background and record every request, so that any window can be evaluated afterwards.

All times are seconds of `time.monotonic`, which all processes share.
"""

from __future__ import annotations

import asyncio
import gc
import itertools
import math
import multiprocessing
import os
from array import array
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, ExitStack, asynccontextmanager, contextmanager
from multiprocessing.connection import Connection as Pipe
from time import monotonic
from typing import NamedTuple, TypeVar

import uvloop

from raftkv.bench.generator import LoadGenerator, Schedule
from raftkv.bench.histogram import Histogram
from raftkv.protocol.errors import RaftKVError

C = TypeVar("C")
T = TypeVar("T")
Window = tuple[float, float]
"""A start and an exclusive end."""

SPAWN = multiprocessing.get_context("spawn")
DRAIN_S_MAX = 30.0


class Done(NamedTuple):
    """A request that succeeded. `tag` is what its operation returned: for example the kind of request, or its shard."""

    tag: int
    due_s: float
    ended_s: float

    @property
    def latency_s(self) -> float:
        return self.ended_s - self.due_s


class Timeline:
    """The requests that succeeded, and the others counted by the name of their error."""

    def __init__(self) -> None:
        self.errors: Counter[str] = Counter()
        self.fields = array("d")
        """The fields of each `Done` in turn. Millions of tuples would be slow to send to another process."""

    def __len__(self) -> int:
        return len(self.fields) // 3

    def __iter__(self) -> Iterator[Done]:
        fields = iter(self.fields)
        return (Done(int(tag), due_s, ended_s) for tag, due_s, ended_s in zip(fields, fields, fields, strict=True))

    def add(self, other: Timeline) -> None:
        self.fields.extend(other.fields)
        self.errors.update(other.errors)

    def due(self, *windows: Window) -> list[Done]:
        """Return the requests that were due in any of the windows."""
        return [one for one in self if any(start_s <= one.due_s < end_s for start_s, end_s in windows)]


class Latency(NamedTuple):
    """A summary of latencies. The times are NaN if there are no requests."""

    requests: int
    mean_ms: float
    p50_ms: float
    p99_ms: float
    max_ms: float

    @classmethod
    def of_histogram(cls, histogram: Histogram) -> Latency:
        times_ns = (histogram.mean_ns, *map(histogram.percentile_ns, (50, 99, 100)))
        return cls(histogram.count, *(math.nan if time_ns is None else time_ns / 1e6 for time_ns in times_ns))

    @classmethod
    def of_times(cls, times_ns: Iterable[int]) -> Latency:
        histogram = Histogram()
        for time_ns in times_ns:
            histogram.record(time_ns)
        return cls.of_histogram(histogram)

    @classmethod
    def of(cls, requests: Iterable[Done]) -> Latency:
        return cls.of_times(round(one.latency_s * 1e9) for one in requests)


def longest_gap_s(requests: Iterable[Done], start_s: float, end_s: float) -> float:
    """Return the longest time between `start_s` and `end_s` in which none of the requests ended."""
    times_s = sorted([start_s, end_s, *(one.ended_s for one in requests if start_s < one.ended_s < end_s)])
    return max(after - before for before, after in itertools.pairwise(times_s))


@asynccontextmanager
async def recording(
    clients: Sequence[C],
    operation: Callable[[C], Awaitable[int | None]],
    schedule: Schedule | None = None,
    *,
    think_s: float = 0.0,
    drain_s: float = DRAIN_S_MAX,
) -> AsyncIterator[Timeline]:
    """Have each client run `operation` repeatedly during the block. The timeline is complete after the block.

    A client pauses for `think_s` after each request. Requests that are in flight or due at the end of the block get
    `drain_s` to finish; the rest count as the error "unfinished". A RaftKVError is counted, any other is raised.
    """
    timeline, stop = Timeline(), asyncio.Event()

    async def request(client: C, due_s: float) -> None:
        try:
            tag = await operation(client)
        except RaftKVError as error:
            timeline.errors[type(error).__name__] += 1
            await asyncio.sleep(0)  # a request that fails without I/O must not starve the event loop
        else:
            timeline.fields.extend((tag or 0, due_s, monotonic()))
        if think_s:
            await asyncio.sleep(think_s)

    start_s = monotonic()
    generator = LoadGenerator(clients, request, schedule, start_s, grace_s=drain_s, drains=True, now=monotonic)
    async with asyncio.TaskGroup() as tasks:
        running = tasks.create_task(generator.run(start_s, stop))
        yield timeline
        stop.set()
    ending = running.result()
    timeline.errors += Counter(unfinished=ending.cut_off + ending.unbegun)


@contextmanager
def gc_paused() -> Iterator[None]:
    """Disable garbage collection in this process, because its pauses would look like those of the cluster."""
    gc.collect()
    gc.disable()
    try:
        yield
    finally:
        gc.enable()


@contextmanager
def in_processes(*loads: Callable[[], AbstractAsyncContextManager[T]]) -> Iterator[list[T]]:
    """Run each load in a process of its own during the block. After the block, the list has what the loads yielded."""
    results: list[T] = []
    pipes = []
    with ExitStack() as stack:
        for load in loads:
            ours, theirs = SPAWN.Pipe()
            process = SPAWN.Process(target=_load_process, args=(theirs, load), daemon=True)
            process.start()
            stack.callback(process.join)
            stack.callback(process.kill)
            theirs.close()
            pipes.append(stack.enter_context(ours))
        for pipe in pipes:
            pipe.recv()  # EOFError if the process has failed; it prints why
        yield results
        for pipe in pipes:
            pipe.send("stop")
        results.extend(pipe.recv() for pipe in pipes)


def _load_process(pipe: Pipe, load: Callable[[], AbstractAsyncContextManager[T]]) -> None:
    async def work() -> T:
        stop, loop = asyncio.Event(), asyncio.get_running_loop()
        async with load() as result:
            pipe.send("started")
            loop.add_reader(pipe.fileno(), stop.set)  # also readable if the parent process has died
            await stop.wait()
            loop.remove_reader(pipe.fileno())
        return result

    result = uvloop.run(work())
    os.set_blocking(pipe.fileno(), True)  # the event loop has made it non-blocking
    pipe.recv()  # closing a socket with unread data would reset the connection
    pipe.send(result)
