"""Keeps a daemon's latest slow requests and log writes, for `raftkv-ctl slow`, Redis' SLOWLOG and the daemon's log.

A request is timed from its arrival until its reply is ready. Records never have values, and log lines have no keys.
"""

from __future__ import annotations

import logging
from collections import deque
from typing import TYPE_CHECKING, Final, NamedTuple

from raftkv.daemons.monitoring.inspection.traces import Clock, Trace
from raftkv.daemons.replica.timeline import PENDING, Timeline
from raftkv.daemons.server.access.logins import Login, name_of
from raftkv.protocol.errors import BY_CODE
from raftkv.protocol.limits import KEY_BYTES_MAX
from raftkv.protocol.messages import Verb
from raftkv.protocol.replies.inspection import SlowReply, SlowRequest
from raftkv.protocol.users import NODE

if TYPE_CHECKING:
    from collections.abc import Callable

log = logging.getLogger("raftkv.daemons.slow")

RECORDS_DEFAULT: Final = 128
RECORDS_MAX: Final = 1_024
RECORDS_PER_S_MAX: Final = 1_000
"""An overloaded daemon, all of whose requests are slow, must not spend its time on recording them."""
SYNCS_MAX: Final = 128
LOG_INTERVAL_S: Final = 10.0
"""The daemon's log has at most one line about slow requests in this time, and one about slow log writes."""
_TIMED: Final = frozenset([int(verb) for verb in (Verb.WRITE, Verb.READ, Verb.TXN, Verb.COORDINATE, Verb.CONTROL)])
"""The other verbs are long polls or bulk work."""


class Phases(NamedTuple):
    """Where a request's time went, in seconds. docs/operating/monitoring.md defines the phases."""

    queue: float
    lock: float
    disk: float
    replication: float
    other: float


class SlowRecord(NamedTuple):
    """A slow request that ended at `at_s`. `key` is its first key, and `read_s` a part of its `disk` phase.

    Only a Redis command has a `client_name`, and `arguments`: how many it has besides its name and `key`.
    """

    number: int
    at_s: float
    request: str
    key: bytes | None
    address: str
    user: str
    error: str | None
    phases: Phases
    read_s: float
    client_name: bytes
    arguments: int


class SlowLog:
    """The slow requests of one daemon. Callers compare a request's duration with `threshold_s` before they add it."""

    def __init__(self, name: str, threshold_s: float, clock: Clock) -> None:
        self.clock = clock
        self.threshold_s = threshold_s
        self.records: deque[SlowRecord] = deque(maxlen=RECORDS_DEFAULT)
        """The newest first."""
        self._timeline: Timeline | None = None
        self._name = name
        self._syncs: deque[tuple[float, float]] = deque(maxlen=SYNCS_MAX)
        self._added = 0
        self._budget = 0
        self._refill_s = float("-inf")
        self._request_lines = _Lines()
        self._sync_lines = _Lines()

    def use_timeline(self, timeline: Timeline) -> None:
        """Explain slow requests by the replica's timeline. A daemon has none until its group has bootstrapped."""
        self._timeline = timeline

    def resize(self, records_max: int) -> None:
        self.records = deque(list(self.records)[:records_max], maxlen=records_max)

    def add_native(self, trace: Trace, login: Login, code: int) -> None:
        """Add a request whose reply has this error code, or 0."""
        if trace.verb in _TIMED and self.admits():
            trace.end_lock_wait()
            error = BY_CODE[code].__name__ if code in BY_CODE else None
            self.add(trace.kind.display_name(), _first_key(trace), login, error, trace.began_s, trace.lock_s, b"", 0)

    def admits(self) -> bool:
        """Count a slow request, and return whether to `add` it."""
        now_s = self.clock()
        if now_s >= self._refill_s:
            self._budget, self._refill_s = RECORDS_PER_S_MAX, now_s + 1
        self._request_lines.events += 1
        self._budget -= 1
        return self._budget >= 0

    def add(
        self,
        request: str,
        key: bytes | None,
        login: Login,
        error: str | None,
        began_s: float,
        lock_s: float,
        client_name: bytes,
        arguments: int,
    ) -> None:
        now_s = self.clock()
        phases, read_s = _with_reads(
            self._phases(began_s, now_s, lock_s), 0.0 if self._timeline is None else self._timeline.read_s(began_s)
        )
        if key is not None and len(key) > KEY_BYTES_MAX:  # the request was refused, or only declared the key
            key = None
        address, user = login.address, name_of(login)
        self.records.appendleft(
            SlowRecord(self._added, now_s, request, key, address, user, error, phases, read_s, client_name, arguments)
        )
        self._added += 1
        more = self._request_lines.take(now_s)
        if more is not None:
            parts = ", ".join([f"{name} {1000 * s:.0f}" for name, s in zip(Phases._fields, phases, strict=True)])
            parts += f"; disk includes {1000 * read_s:.0f} ms of reads" if read_s else ""
            text = "%s: slow request: %s from %s took %.0f ms (%s)%s; see `raftkv-ctl slow`"
            log.warning(text, self._name, request, login.address, 1000 * (now_s - began_s), parts, more)

    def _phases(self, began_s: float, now_s: float, lock_s: float) -> Phases:
        """Explain a request by the batch that is being answered, unless the request arrived after that was sent."""
        queue_s = disk_s = quorum_s = 0.0
        batch = None if self._timeline is None else self._timeline.answering
        if batch is not None and batch.sent_s >= began_s:
            queue_s, quorum_s = max(0.0, batch.sent_s - began_s - lock_s), max(0.0, batch.quorum_s)
            disk_s = quorum_s if batch.disk_s == PENDING else min(batch.disk_s, quorum_s)
        other_s = max(0.0, now_s - began_s - queue_s - lock_s - quorum_s)
        return Phases(queue_s, lock_s, disk_s, quorum_s - disk_s, other_s)

    def add_sync(self, took_s: float) -> None:
        """Add a write to the Raft log, if it was slow. It may have delayed the requests of another replica."""
        if took_s >= self.threshold_s:
            now_s = self.clock()
            self._syncs.appendleft((now_s, took_s))
            self._sync_lines.events += 1
            more = self._sync_lines.take(now_s)
            if more is not None:
                log.warning("%s: slow disk: a log write took %.0f ms%s", self._name, 1000 * took_s, more)

    def reply(self, replica: int, may_see: Callable[[bytes], bool]) -> SlowReply:
        now_s = self.clock()
        return {
            "replica": replica,
            "threshold_us": self.threshold_us,
            "requests": [_to_wire(record, now_s, may_see) for record in self.records],
            "syncs": [(int(1000 * (now_s - at_s)), int(1000 * took_s)) for at_s, took_s in self._syncs],
        }

    @property
    def threshold_us(self) -> int:
        """The threshold as Redis states it: -1 if nothing is recorded."""
        return -1 if self.threshold_s == float("inf") else round(1e6 * self.threshold_s)


class _Lines:
    """Limits the rate of one kind of log line. `events` counts what has happened since the last line."""

    def __init__(self) -> None:
        self.events = 0
        self._next_s = float("-inf")

    def take(self, now_s: float) -> str | None:
        """Return the end of the next line; None if it is too early for one."""
        if now_s < self._next_s:
            return None
        others, self.events, self._next_s = self.events - 1, 0, now_s + LOG_INTERVAL_S
        return f"; {others} more since the last such line" if others > 0 else ""


def _with_reads(phases: Phases, read_s: float) -> tuple[Phases, float]:
    """Move up to `read_s` to the disk, from the phases in which waits for reads end up. Also return how much."""
    other_s = min(read_s, phases.other)
    replication_s = min(read_s - other_s, phases.replication)
    queue_s = min(read_s - other_s - replication_s, phases.queue)
    moved_s = other_s + replication_s + queue_s
    queue, lock, disk, replication, other = phases
    return Phases(queue - queue_s, lock, disk + moved_s, replication - replication_s, other - other_s), moved_s


def _first_key(trace: Trace) -> bytes | None:
    for permission, key in () if trace.operation is None else trace.operation.needs():
        if permission != NODE:
            return key
    return None


def _to_wire(record: SlowRecord, now_s: float, may_see: Callable[[bytes], bool]) -> SlowRequest:
    queue_us, lock_us, disk_us, replication_us, other_us = [round(1e6 * s) for s in record.phases]
    return {
        "age_ms": int(1000 * (now_s - record.at_s)),
        "request": record.request,
        "has_key": record.key is not None,
        "key": record.key if record.key is not None and may_see(record.key) else None,
        "address": record.address,
        "user": record.user,
        "error": record.error,
        "total_us": queue_us + lock_us + disk_us + replication_us + other_us,
        "queue_us": queue_us,
        "lock_us": lock_us,
        "disk_us": disk_us,
        "replication_us": replication_us,
        "other_us": other_us,
        "read_us": round(1e6 * record.read_s),
    }
