"""Meters that time requests, fsyncs, slow engine calls and event-loop lag, if `--metrics-listen` is given.

The daemon updates plain numbers, and `collector.py` converts them to metrics on each scrape. The meters read the system
clock, so the simulator must not use them.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections import Counter
from collections.abc import Sequence
from functools import partial
from typing import Any

from raftkv.daemons.monitoring.histogram import LAG_BOUNDS_S, LONG_BOUNDS_S, REQUEST_BOUNDS_S, SYNC_BOUNDS_S, Histogram
from raftkv.daemons.monitoring.inspection.slow_log import SlowLog
from raftkv.daemons.monitoring.inspection.traces import Clock
from raftkv.daemons.server.access.logins import Login
from raftkv.daemons.server.client_connection import ClientConnection
from raftkv.protocol.messages import Verb
from raftkv.protocol.transport.connection import Connection
from raftkv.storage.disk import DiskFile, Done, OsDisk
from raftkv.storage.rocks.engine import RocksEngine

LAG_PERIOD_S = 0.5
"""How often it is measured how late the event loop runs its timers."""


class VerbMeter(Histogram):
    """How long the answered requests with one verb took, in seconds. (A verb is a kind of request, such as STATUS.)

    `refused` counts those that were answered with an error.
    """

    __slots__ = ("refused",)

    def __init__(self) -> None:
        super().__init__(REQUEST_BOUNDS_S)
        self.refused: Counter[int] = Counter()
        """How many requests were answered with an error, by the code with which the error is sent."""


class RequestMeter:
    """The meters of all verbs, which are the kinds of requests. Requests with an unknown verb count for verb 0."""

    def __init__(self) -> None:
        self.verbs = {0: VerbMeter(), **{int(verb): VerbMeter() for verb in Verb}}

    def client(self, connection: Connection, login: Login, slow_log: SlowLog) -> MeteredConnection:
        return MeteredConnection(connection, login, slow_log, self)


class MeteredConnection(ClientConnection):
    """A client's connection that counts its requests in histograms."""

    __slots__ = ("_verbs",)

    def __init__(self, connection: Connection, login: Login, slow_log: SlowLog, meter: RequestMeter) -> None:
        super().__init__(connection, login, slow_log)
        self._verbs = meter.verbs

    def measure(self, verb: int, took_s: float, code: int) -> None:
        meter = self._verbs.get(verb) or self._verbs[0]
        meter.counts[bisect_left(meter.bounds, took_s)] += 1
        meter.total += took_s
        if code:
            meter.refused[code] += 1


class MeteredDisk(OsDisk):
    """The machine's disk, which also times each write to the log: until it is synced and the event loop hears of it."""

    def __init__(self, clock: Clock) -> None:
        super().__init__()
        self._clock = clock
        self.syncs = Histogram(SYNC_BOUNDS_S)
        self.appended_bytes = 0

    def write_and_sync(self, file: DiskFile, writes: Sequence[tuple[int, bytes]], done: Done) -> None:
        super().write_and_sync(file, writes, partial(self._written, self._clock(), writes, done))

    def _written(
        self, began_s: float, writes: Sequence[tuple[int, bytes]], done: Done, result: Any, error: Exception | None
    ) -> None:
        if error is None:
            self.appended_bytes += sum(len(data) for _, data in writes)
            self.syncs.observe(self._clock() - began_s)
        done(result, error)


class EngineMeter:
    """How long the engine's flushes and checkpoints took.

    It outlives an engine, because each snapshot that is installed brings a new one.
    """

    def __init__(self, clock: Clock) -> None:
        self.clock = clock
        self.flushes = Histogram(LONG_BOUNDS_S)
        self.checkpoints = Histogram(LONG_BOUNDS_S)

    def engine(self, directory: str, cache_bytes: int) -> MeteredEngine:
        return MeteredEngine(self, directory, cache_bytes)


class MeteredEngine(RocksEngine):
    """A RocksDB engine that times its flushes and checkpoints."""

    def __init__(self, meter: EngineMeter, directory: str, cache_bytes: int) -> None:
        super().__init__(directory, cache_bytes=cache_bytes)
        self._meter = meter

    async def flush(self) -> None:
        began_s = self._meter.clock()
        await super().flush()
        self._meter.flushes.observe(self._meter.clock() - began_s)

    async def checkpoint(self, directory: str, keys: Sequence[bytes] = ()) -> list[bytes | None]:
        began_s = self._meter.clock()
        values = await super().checkpoint(directory, keys)
        self._meter.checkpoints.observe(self._meter.clock() - began_s)
        return values

    @property
    def estimated_keys(self) -> int:
        """Return roughly how many rows the engine has: RocksDB's estimate, and the latest changes, which it hasn't been
        given yet."""
        return self._number("rocksdb.estimate-num-keys") + len(self._recent)

    @property
    def table_bytes(self) -> int:
        """The size of the table files in use."""
        return self._number("rocksdb.live-sst-files-size")

    def _number(self, name: str) -> int:
        return self._db.property_int_value(name) or 0


class LoopMeter:
    """Measures how late the event loop runs its timers, with a timer of its own every LAG_PERIOD_S."""

    def __init__(self, clock: Clock) -> None:
        self.lags = Histogram(LAG_BOUNDS_S)
        self._clock = clock
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        self._timer = self._loop.call_later(LAG_PERIOD_S, self._due, self._clock() + LAG_PERIOD_S)

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _due(self, due_s: float) -> None:
        self.lags.observe(max(0.0, self._clock() - due_s))
        self.start()


class Meters:
    """All meters of one process."""

    def __init__(self, clock: Clock) -> None:
        self.requests = RequestMeter()
        self.disk = MeteredDisk(clock)
        self.engine = EngineMeter(clock)
        self.loop = LoopMeter(clock)
