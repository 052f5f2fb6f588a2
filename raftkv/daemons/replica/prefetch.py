"""Loads what a request or a log entry will read into the engine's caches, before it runs on the event loop.

Cached rows are loaded in short slices, and the others by threads (docs/decisions/0041-cold-reads.md). Prefetching must
never affect a result: the request makes its checks and runs atomically afterwards, and itself reads whatever has been
evicted or changed since.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Iterator
from functools import partial
from heapq import heappop, heappush, heapreplace
from typing import TYPE_CHECKING, Any, Final, final

from raftkv.daemons.monitoring.histogram import SYNC_BOUNDS_S, Histogram
from raftkv.daemons.server.client_connection import ClientConnection
from raftkv.machines.shardkv.keys.keyspace import SKIPS_MAX
from raftkv.protocol.errors import Busy, RaftKVError
from raftkv.protocol.limits import SCAN_PAIRS_MAX
from raftkv.storage.engine import ScanHint
from raftkv.storage.read_plan import HEAD, MISS, VALUE, NotCached, ReadPlan

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftkv.daemons.replica.timeline import Batch, Timeline
    from raftkv.daemons.replica.waiting import Deliver
    from raftkv.storage.engine import Reach, RowSource, StorageEngine
    from raftkv.storage.store import Store

ROWS_MIN: Final = 64
"""While the engine is warm, fewer rows aren't prefetched."""
SLICE_S: Final = 0.005
THREADS_MIN: Final = 48
THREADS_MAX: Final = 96
ROWS_PER_S: Final = 40_000
"""The threads for rows, and so the disk's queue depth. A slow disk gets as many as this rate needs. More rows would
saturate the loop, and delay the reads of cached keys."""
CALL_ROWS_MIN: Final = 4
CALL_ROWS_MAX: Final = 16
CALL_S: Final = 0.003
"""A thread reads its rows one after another, but each call costs the loop a handover of the GIL. So while threads are
idle, a call gets CALL_ROWS_MIN rows, or fewer if the disk needs longer than CALL_S for those."""
QUICK_AFTER_MISSES: Final = 2
"""While more rows of a plan are being fetched, the others are likely to miss, too, and the threads look them up."""
FETCHING_BYTES_MAX: Final = 32 * 1024 * 1024
PLAN_ROWS_MAX: Final = 128
"""The limits on the rows in flight. A plan's rows count with the size of the largest that it has fetched, and at first
of the engine's largest. The limit per plan contains a wrong estimate."""
SLICE_COST: Final = 256
"""In the fair queue, a whole slice of the loop's time counts as this many rows."""
CALL_SCANS_MAX: Final = 8
CALL_SEEKS_MAX: Final = 64
"""One more thread serves scans, within these limits per call; several would compete for the GIL at each block. With
more at once, a small page cache evicts blocks before their use."""
ROUNDS_MAX: Final = 32
"""How often a plan's steps run at most."""
PARKED_MAX: Final = 16_384
PARKED_BYTES_MAX: Final = 128 * 1024 * 1024
ITEM_BYTES: Final = 128
"""What Python takes for a key in a request and its plan, besides the bytes."""
OVERDUE_S: Final = 0.25
"""While a fetch is older than this, the loop reads nothing itself, because the disk may hang."""


@final
class _Share:
    """The parked requests of one client. `finish` is the virtual time at which its last one is due."""

    def __init__(self) -> None:
        self.finish = 0.0
        self.count = 0
        self.size_bytes = 0


@final
class _Job:
    """A plan in progress. Its `owner` is a client, or None for a log entry."""

    def __init__(self, plan: ReadPlan, owner: object, size_bytes: int, deliver: Deliver, token: Any) -> None:
        self.plan = plan
        self.owner = owner
        self.size_bytes = size_bytes
        self.deliver = deliver
        self.token = token
        self.due_steps: deque[Callable[[RowSource], None]] = deque()
        self.missed: dict[bytes, int] = {}
        """The round in which a step missed each row. It is fetched only once, because it may not fit the cache."""
        self.row_bytes = 0
        self.has_fetched = False
        self.rounds = 0
        self.fetching = 0
        self.is_at_miss = False
        """Whether the plan's next row is known to need the disk."""
        self.is_queued = False
        self.finish = 0.0
        self.number = 0
        self.parked_s = 0.0
        self.batch: Batch | None = None

    @property
    def has_steps(self) -> bool:
        return len(self.plan.steps) > 0 and self.rounds < ROUNDS_MAX and self.plan.bytes_left >= 0


_Queue = list[tuple[float, int, _Job]]
"""A heap of jobs by their virtual finish time (weighted fair queuing), so a small request overtakes large ones."""


@final
class Prefetcher:
    """The requests and entries that wait for their rows, at one replica."""

    def __init__(self, store: Store, timeline: Timeline) -> None:
        self.parked: dict[_Job, None] = {}
        self.fetches = Histogram(SYNC_BOUNDS_S)
        self.blocking_reads = Histogram(SYNC_BOUNDS_S)
        """The latency of each row or scan that a thread has fetched, and of each wait of the loop for the disk."""
        self._store = store
        self.timeline = timeline
        self._loop = asyncio.get_running_loop()
        self._for_rows: _Queue = []
        self._for_scans: _Queue = []
        self._shares: dict[object, _Share] = {}
        self._virtual_time = 0.0
        self._parked_bytes = 0
        self._numbers = 0
        self._began_s: dict[int, float] = {}
        """When each fetch in flight began, oldest first."""
        self._is_scanning = False
        self._fetching_bytes = 0
        self._read_s = 0.0
        """A moving average of the loop's own waits for the disk. A thread's time would include waits for the GIL."""
        self._is_stalled = False
        self._is_scheduled = False
        self._is_stopped = False
        store.waits.on_wait = self._note_wait

    def add(self, plan: ReadPlan, owner: object, size_bytes: int, deliver: Deliver, token: Any) -> None:
        """Call `deliver(token, None)` once the plan is prefetched, perhaps before this returns, or deliver Busy.

        `size_bytes` is the request's, apart from its keys. If `owner` is a `ClientConnection` and closes, nothing is
        delivered.
        """
        if not plan.rows:
            self._may_block()  # or a workload without reads would keep the engine cold
        job = _Job(plan, owner, size_bytes, deliver, token)
        is_ready = self._advance(job, self._loop.time() + (0.0 if self._is_scheduled else SLICE_S), [], 0)
        if is_ready and not plan.scans:
            deliver(token, None)
        elif (refusal := self._park(job)) is not None:
            deliver(token, refusal)
        else:
            self._route(job, is_ready)

    def add_headers(self, rows: list[bytes], owner: object, size_bytes: int, deliver: Deliver, token: Any) -> None:
        """Like `add`, for rows whose headers are needed, if there are many. The engine reads their whole values."""
        if len(rows) < ROWS_MIN:
            deliver(token, None)
        else:
            self.add(ReadPlan(rows), owner, size_bytes, deliver, token)

    async def wait(self, plan: ReadPlan, owner: object) -> None:
        """Prefetch a plan. Raise Busy."""
        results: asyncio.Queue[RaftKVError | None] = asyncio.Queue()
        self.add(plan, owner, 0, asyncio.Queue.put_nowait, results)
        if (refusal := await results.get()) is not None:
            raise refusal

    @property
    def oldest_s(self) -> float:
        """For how long the oldest fetch has been in flight; 0 if there is none."""
        for began_s in self._began_s.values():
            return self.timeline.now_s() - began_s
        return 0.0

    def set_stalled(self, is_stalled: bool) -> None:
        """Refuse the clients' requests that need the disk, for as long as its reads hang."""
        self._is_stalled = is_stalled
        for job in list(self.parked) if is_stalled else []:
            if job.owner is not None:
                self._finish(job, _stalled())

    def stop(self) -> None:
        """Drop the waiting requests, because the daemon is closing its engine and its connections."""
        self._is_stopped = True

    def _note_wait(self, took_s: float) -> None:
        self._read_s += (took_s - self._read_s) / 8
        self.blocking_reads.observe(took_s)
        self.timeline.note_read_wait(took_s)

    # ---- the queues

    def _park(self, job: _Job) -> Busy | None:
        """Admit a job, or return its refusal. One client may take half of the room."""
        if job.owner is not None:
            share = self._shares.get(job.owner) or _Share()
            if self._is_stalled:
                return _stalled()
            if (
                len(self.parked) + share.count >= PARKED_MAX
                or self._parked_bytes + share.size_bytes >= PARKED_BYTES_MAX
            ):
                return Busy("too many requests are waiting for the disk")
            keys = [*job.plan.rows, *[key for scan in job.plan.scans for bounds in scan.ranges for key in bounds]]
            job.size_bytes += ITEM_BYTES * len(keys) + 2 * sum(map(len, keys))
            cost = 1 + len(job.plan.rows) + len(job.plan.scans)
            job.finish = share.finish = max(share.finish, self._virtual_time) + cost
            share.count += 1
            share.size_bytes += job.size_bytes
            self._shares[job.owner] = share
        job.number = self._numbers = self._numbers + 1
        job.parked_s, job.batch = self.timeline.now_s(), self.timeline.answering
        self.parked[job] = None
        self._parked_bytes += job.size_bytes
        return None

    def _route(self, job: _Job, is_ready: bool) -> None:
        """Queue or finish a job after `_advance`, whose result `is_ready` is."""
        if is_ready and job.fetching:
            return
        if is_ready and not job.plan.scans:
            self._finish(job, None)
            return
        job.is_queued = True
        heappush(self._for_scans if is_ready else self._for_rows, (job.finish, job.number, job))
        self._schedule()

    def _finish(self, job: _Job, refusal: Busy | None) -> None:
        del self.parked[job]
        self._parked_bytes -= job.size_bytes
        if job.owner is not None:
            share = self._shares[job.owner]
            share.count -= 1
            share.size_bytes -= job.size_bytes
            if not share.count:
                del self._shares[job.owner]
        if _is_abandoned(job):
            return
        timeline = self.timeline
        outer, timeline.answering, timeline.parked_s = timeline.answering, job.batch, timeline.now_s() - job.parked_s
        job.deliver(job.token, refusal)
        timeline.answering, timeline.parked_s = outer, 0.0

    def _first(self, queue: _Queue) -> _Job | None:
        while queue:
            _, _, job = queue[0]
            if job in self.parked and _is_abandoned(job):
                self._finish(job, None)
            if job in self.parked:
                return job
            heappop(queue)
        return None

    def _schedule(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_soon(self._run_slice)

    def _run_slice(self) -> None:
        """Give work to the idle threads. A row is looked up only now, because the caches change while it waits."""
        if self._is_stopped:
            return
        end_s = self._loop.time() + SLICE_S
        depth = min(THREADS_MAX, max(THREADS_MIN, int(ROWS_PER_S * self._read_s)))
        threads = depth - (len(self._began_s) - self._is_scanning)
        room = threads * CALL_ROWS_MAX
        misses: list[tuple[_Job, bytes]] = []
        ready: list[_Job] = []
        while (job := self._first(self._for_rows)) is not None and self._advance(job, end_s, misses, room):
            heappop(self._for_rows)
            ready.append(job)
        self._is_scheduled = False
        if job is not None and not job.is_at_miss:
            job.finish += 0 if job.owner is None else SLICE_COST
            heapreplace(self._for_rows, (job.finish, job.number, job))
            self._schedule()
        rows_min = CALL_ROWS_MIN if CALL_ROWS_MIN * self._read_s <= CALL_S else max(1, int(CALL_S / self._read_s))
        count = max(rows_min, -(-len(misses) // max(1, threads)))
        for at in range(0, len(misses), count):
            self._fetch(misses[at : at + count], [])
        for each in ready:
            each.is_queued = False
            self._route(each, True)
        if not self._is_scanning and (scanning := self._take_scans()):
            self._fetch([], scanning)

    def _take_scans(self) -> list[_Job]:
        jobs: list[_Job] = []
        seeks = 0
        while len(jobs) < CALL_SCANS_MAX and (job := self._first(self._for_scans)) is not None:
            seeks += self._store.engine.sorted_runs * sum([len(scan.ranges) for scan in job.plan.scans])
            if jobs and seeks > CALL_SEEKS_MAX:
                break
            heappop(self._for_scans)
            job.is_queued = False
            job.fetching += 1
            jobs.append(job)
        return jobs

    # ---- one job

    def _advance(self, job: _Job, end_s: float, misses: list[tuple[_Job, bytes]], room: int) -> bool:
        """Work on a plan until loop time `end_s`, and move the rows that need the disk to `misses`, up to `room`.

        Return True if nothing is left but to fetch its scans, and to wait for what is being fetched.
        """
        plan = job.plan
        while True:
            while job.due_steps and plan.bytes_left >= 0:
                step = job.due_steps.popleft()
                try:
                    step(_CachedRows(self._store.engine, job, self._may_block))
                except NotCached:
                    plan.steps.append(step)
                except RaftKVError:
                    pass  # the request will fail, too
                if self._loop.time() > end_s:
                    return False
            if not self._load_rows(job, end_s, misses, room):
                return False
            while plan.scans and self._scan(plan.scans[-1]):
                plan.scans.pop()
                if self._loop.time() > end_s:
                    return False
            if job.fetching or plan.scans or not job.has_steps:
                return True
            job.due_steps, plan.steps = deque(plan.steps), []
            job.rounds += 1

    def _load_rows(self, job: _Job, end_s: float, misses: list[tuple[_Job, bytes]], room: int) -> bool:
        plan, rows, engine = job.plan, job.plan.rows, self._store.engine
        while rows and plan.bytes_left >= 0:
            if job.is_at_miss:
                size_bytes = MISS
            elif self._may_block():
                size_bytes = len((engine.head(rows[0]) if plan.need == HEAD else engine.get(rows[0])) or b"")
            else:
                size_bytes = engine.touch(rows[0], plan.need, job.fetching > QUICK_AFTER_MISSES)
            job.is_at_miss = size_bytes == MISS and (
                len(misses) >= room or job.fetching >= PLAN_ROWS_MAX or self._fetching_bytes >= FETCHING_BYTES_MAX
            )
            if job.is_at_miss:
                return False
            row = rows.popleft()
            if size_bytes == MISS:
                misses.append((job, row))
                if not job.fetching and not job.has_fetched:
                    job.row_bytes = engine.largest_row_bytes
                job.fetching += 1
                self._fetching_bytes += job.row_bytes
            else:
                plan.bytes_left -= size_bytes
            self._virtual_time += 1 / (len(self._shares) or 1)
            if rows and self._loop.time() > end_s:
                return False
        rows.clear()
        job.is_at_miss = False
        return True

    def _scan(self, scan: ScanHint) -> bool:
        """Scan on the loop, as long as that may block. Return whether the scan is complete."""
        engine, rows_left, bytes_left = self._store.engine, min(scan.rows_max, SCAN_PAIRS_MAX), scan.bytes_max
        skips_max = SKIPS_MAX // (len(scan.ranges) or 1)
        for start, end in scan.ranges:
            if not self._may_block() or engine.reach(start, end, skips_max, scan.is_reverse).stop is not None:
                return False
            for key, row in engine.scan_back(start, end) if scan.is_reverse else engine.scan(start, end):
                rows_left, bytes_left = rows_left - 1, bytes_left - len(key) - len(row)
                if rows_left <= 0 or bytes_left <= 0:
                    return True
                if not self._may_block():
                    return False
        return True

    def _may_block(self) -> bool:
        return (not self._began_s or self.oldest_s < OVERDUE_S) and self._store.waits.may_block()

    # ---- threads

    def _fetch(self, misses: list[tuple[_Job, bytes]], scanning: list[_Job]) -> None:
        scans: list[ScanHint] = []
        for job in scanning:
            scans += job.plan.scans
            job.plan.scans = []
        self._virtual_time += len(scans) / (len(self._shares) or 1)
        self._is_scanning |= bool(scanning)
        number = self._numbers = self._numbers + 1
        self._began_s[number] = self.timeline.now_s()
        self._store.engine.fetch([row for _, row in misses], scans, partial(self._fetched, number, misses, scanning))

    def _fetched(self, number: int, misses: list[tuple[_Job, bytes]], scanning: list[_Job], sizes: list[int]) -> None:
        took_s = self.timeline.now_s() - self._began_s.pop(number)
        if self._is_stopped:
            return
        self._is_scanning &= not scanning
        for (job, _), size_bytes in zip(misses, sizes, strict=True):
            row_bytes = max(size_bytes, job.row_bytes) if job.has_fetched else size_bytes
            self._fetching_bytes += (job.fetching - 1) * row_bytes - job.fetching * job.row_bytes
            job.row_bytes, job.has_fetched = row_bytes, True
            job.plan.bytes_left -= size_bytes
            self._continue(job, took_s)
        for job in scanning:
            self._continue(job, took_s)
        if self._for_rows or self._for_scans:
            self._schedule()

    def _continue(self, job: _Job, took_s: float) -> None:
        self.fetches.observe(took_s)
        job.fetching -= 1
        if not job.fetching and not job.is_queued and job in self.parked:
            self._route(job, not job.has_steps)


@final
class _CachedRows:
    """The `RowSource` of a plan's steps."""

    def __init__(self, engine: StorageEngine, job: _Job, may_block: Callable[[], bool]) -> None:
        self._engine = engine
        self._plan = job.plan
        self._job = job
        self._may_block = may_block

    def get(self, key: bytes) -> bytes | None:
        need = max(VALUE, self._plan.need)
        missed_in = self._job.missed.get(key, self._job.rounds)
        if missed_in == self._job.rounds and not self._may_block() and self._engine.touch(key, need) == MISS:
            if key not in self._job.missed:
                self._job.missed[key] = self._job.rounds
                self._plan.rows.append(key)
            raise NotCached
        return self._engine.get(key)

    def scan(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        return self._engine.scan(start, end)

    def scan_back(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        return self._engine.scan_back(start, end)

    def reach(self, start: bytes, end: bytes, skips_max: int, is_reverse: bool = False) -> Reach:
        return self._engine.reach(start, end, skips_max, is_reverse)


def _is_abandoned(job: _Job) -> bool:
    return isinstance(job.owner, ClientConnection) and job.owner.closed


def _stalled() -> Busy:
    return Busy("this replica's disk is stalled: its reads don't complete")
