"""Shard migration to this group (the destination). For each shard, the leader does the following:

1. It copies the shard while the source group keeps serving it, and then copies later changes in several passes.
2. It sends a *handoff request* (`ask`), and the source freezes the shard. After the final changes arrive, this group
   serves the shard.
3. It tells the source to *release* (delete) its copy.

The two groups' logs determine every step (machines/group/imports.py, machines/group/exports.py). The leader reads the
progress from its state machine before each step, so a new leader simply resumes. After an error it waits and retries
the step. No error or timeout from another group stops this daemon, or migrations from other groups.

This group must never serve a shard before it has the final changes, read after the source froze the shard. After a
handoff request it must never abandon the migration, unless the source replies that it won't freeze the shard for that
request.
"""

from __future__ import annotations

import asyncio
import logging
import random
from typing import Any

from raftkv.daemons.group_calls import GroupCalls, named_client
from raftkv.daemons.histogram import LONG_BOUNDS_S, Histogram
from raftkv.daemons.options import DaemonOptions
from raftkv.daemons.replica.proposals import propose
from raftkv.daemons.replica.replica import Replica
from raftkv.daemons.tasks import Tasks
from raftkv.machines import moves as op
from raftkv.machines.kv import KvMachine
from raftkv.machines.rows import ImportProgress, Incarnation
from raftkv.machines.shard_states import ShardState
from raftkv.protocol.errors import ListLost, NotHolder, RaftKVError, Superseded, Unavailable
from raftkv.protocol.messages import Verb
from raftkv.protocol.move_messages import (
    ShardBody,
    ShardOp,
    ShardPage,
    decode_list_reply,
    decode_page_reply,
    encode_shard_body,
)
from raftkv.protocol.status import MoveStatus
from raftkv.storage.engine import StorageEngine
from raftkv.storage.store import Store

log = logging.getLogger("raftkv.daemons.migration")

MOVES_AT_ONCE = 4
"""How many shards are copied from the same group at the same time; further ones wait their turn."""
PASSES_MAX = 8
"""After this many passes over the changes the leader asks the holder to freeze the shard, however much is still being
written."""
SMALL_ROWS = 1_000
SMALL_BYTES = 256 * 1024
"""After a pass of at most SMALL_ROWS rows and this many bytes the leader asks the holder to freeze the shard. The last
pass will be about as small, and clients have to wait for it."""
LIST_AGAIN_S = 120.0
"""How often the holder is told that its list of changed keys is still wanted: it drops a list after ten minutes."""
BACKOFF_S_MIN = 0.05
BACKOFF_S_MAX = 1.0
THROTTLE_S_MIN = 0.02
"""Copies pause for their rate limit only where the pause would be longer than this."""
THROTTLED_S = 1.0
"""For how long after a pause for the rate limit the status still says that a move is throttled: it copies a few pages
between two pauses."""
CLOCK_STEP_S = 0.001
"""The shortest time that the loop's clock can measure: uvloop reads it once a turn, in whole milliseconds."""
REST_S_MAX = 0.1
"""The longest pause that copies make after a page, to leave processors and disks to clients; see `rest_s`."""
FULL_BYTES = 32 * 1024
"""How large a page must be to count as the quickest page so far: a smaller one takes less time anyway."""


class Move:
    """What the leader knows, and needn't log, of one move of a shard to this group, or of the release that ends it.

    A new leader makes a new `Move`, and goes on from what is logged.
    """

    __slots__ = (
        "attempt",
        "backoff_s",
        "began_s",
        "frozen",
        "is_queued",
        "is_small",
        "listed_s",
        "rows",
        "size_bytes",
        "throttled_s",
        "waits_for",
    )

    def __init__(self, now: float) -> None:
        self.began_s = now
        self.waits_for: str | None = None
        """Why the move can't go on, as a line for people; None if it can."""
        self.is_queued = False
        """Whether the move waits its turn, since MOVES_AT_ONCE shards are being copied from the same group."""
        self.throttled_s = float("-inf")
        """When the move's last pause for the rate limit ends, in loop time."""
        self.backoff_s = BACKOFF_S_MIN
        self.attempt = 1
        """The number of the next attempt to copy the shard."""
        self.listed_s = float("-inf")
        """When the holder was last told that its list of changed keys is wanted, in loop time."""
        self.frozen = 0
        """The id of the list of changed keys with which the holder froze the shard; 0 if this leader hasn't heard that
        it did."""
        self.is_small = False
        """Whether the last pass was so small that the leader may ask the holder to freeze the shard."""
        self.rows = 0
        """How many rows the pass under way has copied; `size_bytes` is how many bytes."""
        self.size_bytes = 0


class Moves:
    """Moves the shards to this group that it is to get. Active while its replica leads, from `start` to `stop`."""

    def __init__(
        self, options: DaemonOptions, store: Store, machine: KvMachine, tasks: Tasks, rng: random.Random
    ) -> None:
        self._name = options.name
        self._gid = options.gid
        self._bytes_per_s = options.move_bytes_per_s
        self._store = store
        self._machine = machine
        self._tasks = tasks
        self._rng = rng
        self._loop = asyncio.get_running_loop()
        self._calls = GroupCalls(named_client(options, store), ssl=options.client_ssl)
        self.replica: Replica | None = None
        self._seen = -1
        self._running = False
        self._moves: dict[int, tuple[Move, asyncio.Task[None]]] = {}
        """The moves under way and their tasks, by shard."""
        self._releases: dict[tuple[int, int], tuple[Move, asyncio.Task[None]]] = {}
        """For each shard that has arrived and that its last holder is being told to delete: what is known of this, and
        the task. By shard and number of the configuration that moved it here."""
        self._turns: dict[int, asyncio.Semaphore] = {}
        """A semaphore for each group that holds a shard, by gid, which lets MOVES_AT_ONCE shards be copied from it."""
        self._paid_until_s = 0.0
        """When all copied bytes would have arrived if they came at exactly the rate limit, in loop time."""
        self._copying = asyncio.Lock()
        """A lock that is held for each page of a first pass and the rest after it: this group copies one such page at a
        time."""
        self._quickest_s = float("inf")
        """The least time that a full page of a first pass has taken."""
        self.copied_bytes = 0
        """How many bytes of keys and values have been copied, in all passes."""
        self.durations_s = Histogram(LONG_BOUNDS_S)
        """How long moves took until the shard had arrived, each from when this leader first saw it."""

    def start(self) -> None:
        self._running = True
        self._seen = -1
        self.applied()

    def stop(self) -> None:
        self._running = False
        for _, task in [*self._moves.values(), *self._releases.values()]:
            task.cancel()
        self._moves.clear()
        self._releases.clear()
        self._turns.clear()
        self._calls.close()

    def applied(self) -> None:
        """Begin the moves and releases that the applied state calls for and that aren't under way."""
        machine = self._machine
        if not self._running or machine.shards.changes == self._seen:
            return
        self._seen = machine.shards.changes
        now = self._loop.time()
        to_come = {*machine.imports.progress, *machine.placement.awaited_shards()}
        for shard in sorted(to_come.difference(self._moves)):
            if self._is_wanted(shard):
                move = Move(now)
                self._moves[shard] = move, self._tasks.start(self._run(shard, move), f"import shard {shard}")
        for shard, config_num, gid in machine.imports.pending_releases():
            if (shard, config_num) not in self._releases:
                move = Move(now)
                task = self._tasks.start(self._release(shard, config_num, gid, move), f"release shard {shard}")
                self._releases[shard, config_num] = move, task

    def status(self) -> list[MoveStatus]:
        """Return a row for each move to this group and each release; none at a replica that doesn't lead.

        `waits_for` says why a move can't go on, and `slowed_by` why it takes longer although nothing is wrong. Both may
        be None.
        """
        found: list[MoveStatus] = []
        now = self._loop.time()
        going_on = {
            self._machine.placement.holder(shard)
            for shard, (move, _) in self._moves.items()
            if not move.is_queued and move.waits_for is None
        }
        for shard, (move, _) in sorted(self._moves.items()):
            source_gid = self._machine.placement.holder(shard)
            # While it waits its turn, its last error is outdated if other moves from the same group go on.
            waits_for = None if move.is_queued and source_gid in going_on else move.waits_for
            incarnation, progress = self._machine.imports.import_of(shard) or (None, None)
            config_num = self._machine.shards.owner(shard).since if incarnation is None else incarnation.config_num
            found.append(
                {
                    "shard": shard,
                    "from": source_gid,
                    "to": self._gid,
                    "config_num": config_num,
                    "state": self._machine.shards.state(shard).name.lower(),
                    "phase": _phase(progress),
                    "bytes": 0 if progress is None else progress.size_bytes,
                    "bytes_per_s": 0 if progress is None else int(progress.size_bytes / max(now - move.began_s, 1)),
                    "age_s": round(now - move.began_s, 3),
                    "waits_for": waits_for,
                    "slowed_by": self._slowed_by(move, source_gid, now) if waits_for is None else None,
                }
            )
        for (shard, config_num), (move, _) in sorted(self._releases.items()):
            found.append(
                {
                    "shard": shard,
                    "from": self._machine.imports.releases.get((shard, config_num), -1),
                    "to": self._gid,
                    "config_num": config_num,
                    "state": self._machine.shards.state(shard).name.lower(),
                    "phase": "release",
                    "bytes": 0,
                    "bytes_per_s": 0,
                    "age_s": round(now - move.began_s, 3),
                    "waits_for": move.waits_for,
                    "slowed_by": None,
                }
            )
        return found

    def _slowed_by(self, move: Move, source_gid: int, now: float) -> str | None:
        if move.is_queued:
            return f"its turn: {MOVES_AT_ONCE} shards are copied from group {source_gid} at the same time"
        if now < move.throttled_s + THROTTLED_S:
            return f"throttled to {self._bytes_per_s / 1e6:.3g} MB/s (--move-bytes-per-s)"
        return None

    # ---- one shard

    def _is_wanted(self, shard: int) -> bool:
        """Whether the shard has to come here, and may come now.

        A shard that this group is still giving away can only come back once it has arrived at the other group.
        """
        machine = self._machine
        if machine.imports.import_of(shard) is not None:
            return True
        return shard in machine.shards.ours and machine.shards.state(shard) is ShardState.ABSENT

    async def _run(self, shard: int, move: Move) -> None:
        """Take the steps of one move until the shard has arrived, or isn't wanted any more."""
        while self._is_wanted(shard):
            turns = self._turns.setdefault(self._machine.placement.holder(shard), asyncio.Semaphore(MOVES_AT_ONCE))
            move.is_queued = turns.locked()
            async with turns:
                move.is_queued = False
                try:
                    while self._is_wanted(shard):
                        await self._step(shard, move)
                        move.waits_for = None
                        move.backoff_s = BACKOFF_S_MIN
                except (RaftKVError, OSError) as error:
                    move.waits_for = str(error)
            if self._is_wanted(shard):
                await self._back_off(move)
        current, _ = self._moves.get(shard, (None, None))
        if current is move:
            del self._moves[shard]

    async def _step(self, shard: int, move: Move) -> None:
        """Take the next step of a move, which the applied state determines.

        Each step changes the applied state or the number of the next attempt, or raises an error.
        """
        under_way = self._machine.imports.import_of(shard)
        if under_way is None:
            await self._begin(shard, move)
            return
        incarnation, progress = under_way
        if progress.handoff_requested:
            await self._finish(shard, incarnation, progress, move)
        elif progress.passes and not progress.next_since and (move.is_small or progress.passes > PASSES_MAX):
            await self._propose(op.IMPORT_ASK, shard, *incarnation, progress.list_id)
        else:
            await self._copy(shard, incarnation, progress, move)

    async def _begin(self, shard: int, move: Move) -> None:
        """Find the group that holds the shard, and have it list the keys that change from now on.

        The past owners are asked, the latest first. If one doesn't answer, earlier ones are asked, too: it may never
        have got the shard, and then an earlier owner still holds it, and says so.
        """
        machine = self._machine
        config_num = machine.shards.owner(shard).since
        owners = machine.shards.past_owners(self._engine(), shard)
        silence: Unavailable | None = None
        while (gid := next(owners, None)) is not None:
            body = ShardBody(ShardOp.LIST, shard, self._gid, config_num, move.attempt)
            try:
                list_id = decode_list_reply(await self._ask(gid, body))
            except NotHolder:
                self._engine()
                continue
            except Unavailable as error:
                silence = silence or error
                self._engine()
                continue
            except ListLost as error:
                move.attempt = error.attempt + 1
                return
            move.listed_s = self._loop.time()
            log.info("%s: copying shard %d from group %d (configuration %d)", self._name, shard, gid, config_num)
            await self._propose(op.IMPORT_START, shard, config_num, move.attempt, gid, list_id)
            return
        if silence is not None:
            raise silence
        raise Unavailable(f"no previous owner has shard {shard} yet; an earlier migration is still in progress")

    async def _copy(self, shard: int, incarnation: Incarnation, progress: ImportProgress, move: Move) -> None:
        """Copy one page of the shard, or of what has changed in it since the last pass.

        Then pause, if copies have to leave room for others or to keep to the rate limit.
        """
        if progress.passes:
            size_bytes = await self._copy_page(shard, incarnation, progress, move)
        else:
            async with self._copying:
                began_s = self._loop.time()
                size_bytes = await self._copy_page(shard, incarnation, progress, move)
                await self._rest(self._loop.time() - began_s, size_bytes)
        await self._throttle(size_bytes, move)

    async def _copy_page(self, shard: int, incarnation: Incarnation, progress: ImportProgress, move: Move) -> int:
        """Copy the next page of the pass under way, and return its size in bytes."""
        try:
            if self._loop.time() - move.listed_s > LIST_AGAIN_S:
                await self._ask(progress.source_gid, ShardBody(ShardOp.LIST, shard, self._gid, *incarnation))
                move.listed_s = self._loop.time()
            page = await self._page(shard, incarnation, progress)
        except ListLost:
            await self._drop(shard, incarnation, progress, move)
            return 0
        if not progress.next_since:
            move.rows = move.size_bytes = 0
        move.rows += len(page.rows)
        size_bytes = sum(len(suffix) + len(row or b"") for suffix, row in page.rows)
        move.size_bytes += size_bytes
        self.copied_bytes += size_bytes
        await self._chunk(shard, incarnation, progress, page)
        if page.cursor is None:
            move.is_small = move.rows <= SMALL_ROWS and move.size_bytes <= SMALL_BYTES
        return size_bytes

    async def _finish(self, shard: int, incarnation: Incarnation, progress: ImportProgress, move: Move) -> None:
        """Have the holder freeze the shard, copy what has changed until then, and serve it here.

        That this group asks for the shard must be logged already.
        """
        source_gid, list_id = progress.source_gid, progress.list_id
        if move.frozen != list_id:
            body = ShardBody(ShardOp.ASK, shard, self._gid, *incarnation, list_id, progress.since)
            try:
                await self._ask(source_gid, body)
            except (Superseded, ListLost):
                await self._drop(shard, incarnation, progress, move)
                return
            move.frozen = list_id
        try:
            page = await self._page(shard, incarnation, progress)
        except RaftKVError:
            move.frozen = 0  # ask again, which does no harm
            raise
        if page.final is None:
            move.frozen = 0
            raise Unavailable(f"group {source_gid} has not frozen shard {shard}")
        if page.cursor is not None:
            await self._chunk(shard, incarnation, progress, page)
            return
        revision, last_delete_revision, floor_ms, map_time_ms = page.final
        clock = [page.clock_ms] if page.clock_ms else []  # earlier releases don't know this field
        await self._propose(
            op.IMPORT_INSTALL, shard, *incarnation, list_id, progress.chunks, page.rows, revision,
            last_delete_revision, floor_ms, map_time_ms, *clock,
        )  # fmt: skip
        took_s = self._loop.time() - move.began_s
        self.durations_s.observe(took_s)
        log.info("%s: migrated shard %d from group %d in %.1f s", self._name, shard, source_gid, took_s)

    async def _drop(self, shard: int, incarnation: Incarnation, progress: ImportProgress, move: Move) -> None:
        """End this attempt to copy the shard, because the holder has said that it is over."""
        move.attempt = incarnation.attempt + 1
        move.is_small = False
        log.info("%s: discarding the partial copy of shard %d from group %d", self._name, shard, progress.source_gid)
        await self._propose(op.IMPORT_DROP, shard, *incarnation, progress.list_id)

    async def _page(self, shard: int, incarnation: Incarnation, progress: ImportProgress) -> ShardPage:
        """Ask the holder for the next page of the pass under way."""
        whole = not progress.passes
        body = ShardBody(
            ShardOp.PULL if whole else ShardOp.CHANGES, shard, self._gid, *incarnation, progress.list_id,
            progress.since, progress.cursor,
        )  # fmt: skip
        return decode_page_reply(await self._ask(progress.source_gid, body))

    async def _chunk(self, shard: int, incarnation: Incarnation, progress: ImportProgress, page: ShardPage) -> None:
        """Log a page of copied rows, and how far the copy has come with it."""
        await self._propose(
            op.IMPORT_CHUNK,
            shard,
            *incarnation,
            progress.list_id,
            progress.chunks,
            page.rows,
            page.cursor,
            page.read_index,
        )

    # ---- one release

    async def _release(self, shard: int, config_num: int, gid: int, move: Move) -> None:
        """Have group `gid` delete its copy of a shard that has arrived here. Try until it acknowledges that."""
        while True:
            try:
                await self._ask(gid, ShardBody(ShardOp.RELEASE, shard, self._gid, config_num))
                await self._propose(op.IMPORT_RELEASED, shard, config_num)
                break
            except (RaftKVError, OSError) as error:
                move.waits_for = str(error)
            await self._back_off(move)
        current, _ = self._releases.get((shard, config_num), (None, None))
        if current is move:
            del self._releases[shard, config_num]

    # ---- inside

    async def _ask(self, gid: int, body: ShardBody) -> Any:
        addresses = self._machine.shards.addresses_of(self._engine(), gid)
        return await self._calls.ask(gid, addresses, Verb.SHARD, encode_shard_body(body))

    def _engine(self) -> StorageEngine:
        """Return the engine for a read. Raise Busy or NotLeader while it doesn't hold the same state as the machine."""
        assert self.replica is not None
        self.replica.check_readable()
        return self._store.engine

    async def _propose(self, *command: Any) -> None:
        assert self.replica is not None
        await propose(self.replica, list(command))

    async def _back_off(self, move: Move) -> None:
        await asyncio.sleep(move.backoff_s * (0.5 + self._rng.random() / 2))
        move.backoff_s = min(2 * move.backoff_s, BACKOFF_S_MAX)

    async def _rest(self, took_s: float, size_bytes: int) -> None:
        """Pause after a page of a first pass, to leave processors and disks to clients; see `rest_s`."""
        if size_bytes >= FULL_BYTES:
            self._quickest_s = min(self._quickest_s, took_s)
        await asyncio.sleep(rest_s(took_s, self._quickest_s))

    async def _throttle(self, size_bytes: int, move: Move) -> None:
        """Pause as long as it takes to keep all moves together below the rate limit."""
        now = self._loop.time()
        self._paid_until_s = max(now, self._paid_until_s) + size_bytes / self._bytes_per_s
        if self._paid_until_s - now > THROTTLE_S_MIN:
            move.throttled_s = self._paid_until_s
            await asyncio.sleep(self._paid_until_s - now)


def rest_s(took_s: float, quickest_s: float) -> float:
    """Return how long the copies of this group rest after a page of a first pass that took `took_s`.

    They rest as long as the page took, times how much slower it was than the quickest one so far. So they slow down
    when clients, or other moves, need the processors and disks. Later passes don't rest: they race with those who
    write. There is no rest after a page that took less than the loop's clock can measure.
    """
    slowness = max(1.0, took_s / max(quickest_s, CLOCK_STEP_S))
    return min(took_s * slowness, REST_S_MAX)


def _phase(progress: ImportProgress | None) -> str:
    if progress is None:
        return "search"
    if progress.handoff_requested:
        return "handover"
    return "changes" if progress.passes else "copy"
