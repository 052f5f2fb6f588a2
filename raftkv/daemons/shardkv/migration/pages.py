"""Copies one pass over a migrating shard: fetches pages from the source, and logs them, several at a time.

    source ── a batch of pages, fetched while the previous one is logged ──> window ──> log

Pages are numbered when they are proposed, and the state machine accepts only the next number. So a page that is lost
or overtaken invalidates those behind it, and the pass resumes from the applied cursor. A resumed pass reuses these
numbers for different rows. It must therefore never begin while a page of an earlier attempt can still be applied:
`copy` returns only when all of its pages have results, and a new leader first applies its predecessors' entries.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, NamedTuple

from raftkv.daemons.replica.replica import Replica
from raftkv.daemons.shardkv.migration.pacing import (
    WINDOW_BYTES_MAX,
    WINDOW_BYTES_MIN,
    Fetches,
    NormalLoad,
    RateLimit,
    Window,
)
from raftkv.daemons.shardkv.migration.room import Room
from raftkv.daemons.shardkv.migration.state import Move, Urgency
from raftkv.daemons.tasks import Tasks
from raftkv.machines.commands.migration import ImportChunk, ImportInstall
from raftkv.machines.results import CODE, OK, RETURNED
from raftkv.machines.rows import ImportProgress, Incarnation
from raftkv.machines.shardkv.migration.exports import PAGE_BYTES_MAX
from raftkv.protocol.errors import RaftKVError, Unavailable, from_result
from raftkv.protocol.replies.migration import (
    BATCH_BYTES_MAX,
    PageBatch,
    ShardPage,
    decode_batch_reply,
)
from raftkv.protocol.requests.migration import ShardPages, ShardRequest

PAGE_QUEUE_S = 0.06
"""How long pages may queue in the log, or two round trips if that is more. A client that arrives waits as long."""
FOLLOWER_BEHIND_MS = 1_000
"""The copy slows down for a follower that is connected and further behind, which would soon need a snapshot."""
SOURCE_PRESSURE_S = 0.5
"""For how long the delay that a source has reported counts."""
URGENT_WINDOW_BYTES = 8 * PAGE_BYTES_MAX

Ask = Callable[[int, ShardRequest], Awaitable[Any]]


class Pass(NamedTuple):
    """The pass to copy, from the point that `progress` has recorded."""

    shard: int
    incarnation: Incarnation
    progress: ImportProgress


class _Fetched(NamedTuple):
    batch: PageBatch
    asked_bytes: int
    began_s: float
    ended_s: float


class _Proposed:
    """The pages of one `copy` that are in the log's queue, in order."""

    def __init__(self) -> None:
        self.results: deque[asyncio.Future[Any]] = deque()
        self.is_broken = False
        """Whether a page was refused or rejected, so that all later ones are rejected, too."""
        self.has_progressed = False
        self.error: RaftKVError | None = None

    def collect(self) -> None:
        while self.results and self.results[0].done():
            result = self.results.popleft().result()
            if isinstance(result, RaftKVError) or result[CODE] != OK:
                self.error = self.error or (result if isinstance(result, RaftKVError) else from_result(result))
            self.is_broken |= self.error is not None or not result[RETURNED]
            self.has_progressed |= not self.is_broken

    async def drain(self) -> None:
        while self.results:
            await asyncio.wait([self.results[0]])
            self.collect()


class Copier:
    """Copies the passes of all migrations to this group, during one leadership of `replica`."""

    def __init__(self, gid: int, replica: Replica, ask: Ask, room: Room, limit: RateLimit, tasks: Tasks) -> None:
        self._gid = gid
        self._replica = replica
        self._ask = ask
        self._room = room
        self._limit = limit
        self._tasks = tasks
        self._loop = asyncio.get_running_loop()
        self._window = Window(self._pressure, PAGE_BYTES_MAX)
        self._normal_load = NormalLoad()
        self._urgent_window = Window(self._log_pressure, URGENT_WINDOW_BYTES)
        self._final_window = Window(None, WINDOW_BYTES_MAX)
        self.fetches: defaultdict[int, Fetches] = defaultdict(Fetches)
        """By the gid of the source."""
        self._source_pressures: dict[int, tuple[float, float]] = {}
        """By gid: the pressure that a source has last reported, and when."""
        self.yielded_s = float("-inf")
        """When the window last shrank because of clients, in loop time."""

    async def copy(self, todo: Pass, move: Move) -> bool:
        """Copy the rest of a pass, and return whether all of it was applied. The final pass installs the shard."""
        proposed = _Proposed()
        try:
            await self._propose_pages(todo, move, proposed)
        except (RaftKVError, OSError):
            await proposed.drain()
            raise
        await proposed.drain()
        if proposed.error is not None:
            raise proposed.error
        return not proposed.is_broken

    async def _propose_pages(self, todo: Pass, move: Move, proposed: _Proposed) -> None:
        number = todo.progress.chunks
        fetches = self.fetches[todo.progress.source_gid]
        fetching, task = self._start_fetch(todo, move, todo.progress.cursor)
        try:
            while True:
                was_ready = fetching.done()
                fetched = await fetching
                if isinstance(fetched, RaftKVError):
                    raise fetched
                pages = fetched.batch.pages
                cursor = pages[-1].cursor
                if cursor is not None:
                    unused_s = self._loop.time() - fetched.ended_s if was_ready else 0.0
                    fetches.used(fetched.asked_bytes, fetched.ended_s - fetched.began_s, unused_s)
                    fetching, task = self._start_fetch(todo, move, cursor)
                for page in pages:
                    await self._propose(todo, move, number, page, proposed)
                    number += 1
                    proposed.collect()
                    if proposed.is_broken:
                        return
                    if proposed.has_progressed:
                        move.unblocked()
                if cursor is None:
                    return
        finally:
            task.cancel()

    # ---- fetching

    def _start_fetch(
        self, todo: Pass, move: Move, cursor: bytes
    ) -> tuple[asyncio.Future[_Fetched | RaftKVError], asyncio.Task[None]]:
        fetching: asyncio.Future[_Fetched | RaftKVError] = self._loop.create_future()
        fetches, is_final = self.fetches[todo.progress.source_gid], todo.progress.handoff_requested

        async def fetch() -> None:
            outcome: _Fetched | RaftKVError
            async with fetches.slot(is_urgent=is_final):
                size_bytes = min(BATCH_BYTES_MAX, max(fetches.size_bytes, 2 * move.last_pass_bytes if is_final else 0))
                began_s = self._loop.time()
                try:
                    batch = await self._fetch(todo, move, cursor, size_bytes)
                    outcome = _Fetched(batch, size_bytes, began_s, self._loop.time())
                    fetches.succeeded(size_bytes, outcome.ended_s - began_s)
                except RaftKVError as error:
                    outcome = error
                    fetches.failed()
            if not fetching.done():
                fetching.set_result(outcome)

        return fetching, self._tasks.start(fetch(), f"fetch shard {todo.shard}")

    async def _fetch(self, todo: Pass, move: Move, cursor: bytes, size_bytes: int) -> PageBatch:
        shard, incarnation, progress = todo
        gid = progress.source_gid
        copy = shard, self._gid, *incarnation, progress.list_id
        since, throttle = progress.since if progress.passes else 0, move.urgency is Urgency.THROTTLING
        batch = decode_batch_reply(await self._ask(gid, ShardPages(*copy, since, cursor, size_bytes, throttle)))
        self._source_pressures[gid] = batch.pressure, self._loop.time()
        return batch

    # ---- logging

    async def _propose(self, todo: Pass, move: Move, number: int, page: ShardPage, proposed: _Proposed) -> None:
        raw = _command(todo, number, page).encode()
        is_final = todo.progress.handoff_requested  # clients wait for it, so nothing slows it
        if not is_final and page.cursor is not None:  # a new cluster's empty shards need no room
            self._room.take(self._replica, len(raw))
        window = self._window if move.urgency is Urgency.YIELDING else self._urgent_window
        if is_final:
            window = self._final_window
        await window.enter(len(raw))
        result: asyncio.Future[Any] = self._loop.create_future()
        proposed.results.append(result)
        self._replica.submit(raw, partial(_applied, window, len(raw), self._loop.time()), result)
        move.count(len(raw), self._loop.time())
        pause_s = self._limit.pause_s(len(raw), self._loop.time())
        if pause_s and not is_final:
            move.limited_s = self._loop.time() + pause_s
            await asyncio.sleep(pause_s)

    def _log_pressure(self, took_s: float) -> float:
        raft = self._replica.raft
        connected = {peer for peer, (_, _, state, _) in raft.peer_progress().items() if state == "replicate"}
        behind_ms = max((ms for peer, ms in raft.peers_behind_ms().items() if peer in connected), default=0)
        base_s = self._replica.writes.delay.base_ms / 1000
        return max((took_s - base_s) / max(PAGE_QUEUE_S, 2 * base_s), behind_ms / FOLLOWER_BEHIND_MS)

    def _expected_pressure(self, took_s: float) -> float:
        """A client's request would queue as long as this page. Few clients would report that too late."""
        if self._window.size_bytes <= PAGE_BYTES_MAX or not self._replica.has_clients():
            return 0.0
        return self._replica.writes.delay.pressure_of(1000 * took_s)

    def _pressure(self, took_s: float) -> float:
        now = self._loop.time()
        at_sources = [pressure for pressure, at_s in self._source_pressures.values() if now < at_s + SOURCE_PRESSURE_S]
        of_clients = self._normal_load.discount(
            max([self._replica.client_pressure(), self._expected_pressure(took_s), *at_sources]),
            now,
            is_window_smallest=self._window.size_bytes <= WINDOW_BYTES_MIN,
        )
        if of_clients > 1:
            self.yielded_s = now
        return max(of_clients, self._log_pressure(took_s))


def _applied(window: Window, size_bytes: int, entered_s: float, future: asyncio.Future[Any], result: Any) -> None:
    window.leave(size_bytes, entered_s)
    future.set_result(result)


def _command(todo: Pass, number: int, page: ShardPage) -> ImportChunk | ImportInstall:
    """Return the command that logs a page. That of the final pass's last page installs the shard."""
    shard, incarnation, progress = todo
    step = shard, *incarnation, progress.list_id
    if progress.handoff_requested:
        if page.final is None:
            raise Unavailable(f"group {progress.source_gid} has not frozen shard {shard}")
        if page.cursor is None:
            return ImportInstall(*step, number, page.rows, *page.final, page.clock_ms)
    return ImportChunk(*step, number, page.rows, page.cursor, page.read_index)
