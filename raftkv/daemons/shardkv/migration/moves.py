"""Shard migration to this group (the destination). For each shard, the leader does the following:

1. It copies the shard while the source group keeps serving it, and then copies later changes in several passes.
2. It sends a *handoff request* (`ask`), and the source freezes the shard. After the final changes arrive, this group
   serves the shard.
3. It tells the source to *release* (delete) its copy.

The two groups' logs determine every step (machines/shardkv/migration/imports.py,
machines/shardkv/migration/exports.py). The leader reads the progress from its state machine before each step, so a new
leader simply resumes. After an error it waits and retries the step. No error or timeout from another group stops this
daemon, or migrations from other groups.

This group must never serve a shard before it has the final changes, read after the source froze the shard. After a
handoff request it must never abandon the migration, unless the source replies that it won't freeze the shard for that
request.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable
from typing import Any

from raftkv.daemons.context import Context
from raftkv.daemons.monitoring.histogram import Histogram
from raftkv.daemons.remote.group_calls import GroupCalls, named_client
from raftkv.daemons.replica.proposals import caught_up, propose
from raftkv.daemons.shardkv.migration.pacing import RateLimit
from raftkv.daemons.shardkv.migration.pages import Copier, Pass
from raftkv.daemons.shardkv.migration.room import Room
from raftkv.daemons.shardkv.migration.state import Move, Urgency
from raftkv.machines.commands.base import Command
from raftkv.machines.commands.migration import ImportDrop, ImportReleased, ImportStart, RequestHandoff
from raftkv.machines.rows import ImportProgress, Incarnation
from raftkv.machines.shard_states import ShardState
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.protocol.errors import ListLost, NotHolder, RaftKVError, Superseded, Unavailable
from raftkv.protocol.replies.migration import decode_list_reply
from raftkv.protocol.replies.status import MoveStatus
from raftkv.protocol.requests.migration import ShardFreeze, ShardList, ShardRelease, ShardRequest
from raftkv.storage.engine import StorageEngine

MOVES_AT_ONCE = 4
"""How many shards are copied from the same group at the same time; further ones are queued."""
PASSES_MAX = 24
"""After this many passes the handoff is requested, however long they take. The source may be unable to throttle."""
RENEW_S = 120.0
"""How often the source's change list is renewed. The source drops it after ten minutes."""
BACKOFF_S_MAX = 1.0
SLOWED_S = 1.0
"""For how long after a migration was slowed down the status still says so."""


class Moves:
    """Migrates shards to this group during one leader term. `limit` and `durations_s` outlive the term.

    `durations_s` gets the time until each shard has arrived, from when this leader first saw its migration.
    """

    def __init__(self, context: Context, machine: KvMachine, limit: RateLimit, durations_s: Histogram) -> None:
        options, replica, tasks = context.options, context.replica, context.tasks
        self._gid = options.gid
        self._replica = replica
        self._store = store = replica.store
        self._machine = machine
        self._limit = limit
        self._durations_s = durations_s
        self._tasks = tasks
        self._rng = context.rng
        self._loop = asyncio.get_running_loop()
        self._calls = GroupCalls(named_client(options, store), ssl=options.client_ssl)
        self._seen = -1
        self._moves: dict[int, Move] = {}
        """The migrations in progress, by shard."""
        self._releases: dict[tuple[int, int], Move] = {}
        """The shards that have arrived, and that their last holders are being told to delete. By shard and number of
        the configuration that moved it here."""
        self._turns: dict[int, asyncio.Semaphore] = {}
        """A semaphore for each group that holds a shard, by gid, which lets MOVES_AT_ONCE shards be copied from it."""
        self._room = Room(options, store, self._calls, tasks)
        self._copier: Copier | None = None
        """Set once this leader has applied all entries of earlier leaders."""

    def close(self) -> None:
        self._calls.close()

    def applied(self) -> None:
        """Begin the moves and releases that the applied state calls for and that aren't under way."""
        machine = self._machine
        if machine.shards.changes == self._seen:
            return
        self._seen = machine.shards.changes
        now = self._loop.time()
        to_come = {*machine.imports.progress, *machine.placement.awaited_shards()}
        for shard in sorted(to_come.difference(self._moves), key=lambda n: (n not in machine.imports.progress, n)):
            if self._is_wanted(shard):
                move = self._moves[shard] = Move(now)
                self._tasks.start(self._run(shard, move), f"import shard {shard}")
        for shard, config_num, gid in machine.imports.pending_releases():
            if (shard, config_num) not in self._releases:
                move = self._releases[shard, config_num] = Move(now)
                self._tasks.start(self._release(shard, config_num, gid, move), f"release shard {shard}")

    def status(self) -> list[MoveStatus]:
        """Return a row for each move to this group and each release.

        `waits_for` says why a move can't go on, and `slowed_by` why it takes longer although nothing is wrong. Both may
        be None.
        """
        found: list[MoveStatus] = []
        now = self._loop.time()
        going_on = {
            self._machine.placement.holder(shard)
            for shard, move in self._moves.items()
            if not move.is_queued and move.waits_for is None
        }
        for shard, move in sorted(self._moves.items()):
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
                    "bytes_per_s": move.bytes_per_s(now),
                    "age_s": round(now - move.began_s, 3),
                    "waits_for": waits_for,
                    "slowed_by": self._slowed_by(move, source_gid, now) if waits_for is None else None,
                }
            )
        for (shard, config_num), move in sorted(self._releases.items()):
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
        if move.urgency is Urgency.THROTTLING:
            return f"heavy writes to the shard, which group {source_gid} now throttles"
        if now < move.limited_s + SLOWED_S:
            return f"throttled to {self._limit.bytes_per_s / 1e6:.3g} MB/s (--move-bytes-per-s)"
        if move.urgency is Urgency.YIELDING and self._copier is not None and now < self._copier.yielded_s + SLOWED_S:
            return "clients' requests, which take priority"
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
            if self._copier is None:
                await self._try(move, self._take_over())
            else:
                await self._use_turn(self._copier, shard, move)
        del self._moves[shard]

    async def _use_turn(self, copier: Copier, shard: int, move: Move) -> None:
        """Wait for a turn to copy from the shard's source, and keep it while a copy is in progress, even after errors.

        A shard that may be frozen needs no turn, because clients wait for it.
        """
        imports = self._machine.imports
        turns = self._turns.setdefault(self._machine.placement.holder(shard), asyncio.Semaphore(MOVES_AT_ONCE))
        needs_turn = shard not in imports.progress or not imports.progress[shard].handoff_requested
        move.is_queued = needs_turn and turns.locked()
        async with turns if needs_turn else contextlib.nullcontext():
            move.is_queued = False
            while self._is_wanted(shard):
                if not await self._try(move, self._step(copier, shard, move)) and shard not in imports.progress:
                    return

    async def _try(self, move: Move, step: Awaitable[None]) -> bool:
        """Run a step, and return whether it succeeded. After an error, record it for the status and back off."""
        try:
            await step
        except (RaftKVError, OSError) as error:
            move.waits_for = str(error)
            move.interrupted()
            await asyncio.sleep(move.backoff_s * (0.5 + self._rng.random() / 2))
            move.backoff_s = min(2 * move.backoff_s, BACKOFF_S_MAX)
            return False
        move.unblocked()
        return True

    async def _step(self, copier: Copier, shard: int, move: Move) -> None:
        """Take the next step of a move, which the applied state determines.

        Each step changes the applied state or the number of the next attempt, or raises an error.
        """
        under_way = self._machine.imports.import_of(shard)
        if under_way is None:
            await self._begin(shard, move)
            return
        incarnation, progress = under_way
        if progress.handoff_requested:
            await self._finish(copier, Pass(shard, incarnation, progress), move)
        elif progress.passes and not progress.next_since and (move.may_freeze or progress.passes > PASSES_MAX):
            await self._propose(RequestHandoff(shard, *incarnation, progress.list_id))
        else:
            await self._copy(copier, Pass(shard, incarnation, progress), move)

    async def _take_over(self) -> None:
        """Apply the pages that earlier leaders had in flight. Until then the applied progress may be outdated."""
        await caught_up(self._replica)
        if self._copier is None:
            self._copier = Copier(self._gid, self._replica, self._ask, self._room, self._limit, self._tasks)

    async def _begin(self, shard: int, move: Move) -> None:
        """Find the group that holds the shard, and have it list the keys that change from now on.

        The past owners are asked, the latest first. If one doesn't answer, earlier ones are asked, too: it may never
        have got the shard, and then an earlier owner still holds it, and says so.
        """
        config_num = self._machine.shards.owner(shard).since
        asked: set[int] = set()
        silence: Unavailable | None = None
        while (gid := await self._next_owner(shard, asked)) is not None:
            asked.add(gid)
            request = ShardList(shard, self._gid, config_num, move.attempt)
            try:
                list_id = decode_list_reply(await self._ask(gid, request))
            except NotHolder:
                continue
            except Unavailable as error:
                silence = silence or error
                continue
            except ListLost as error:
                move.attempt = error.attempt + 1
                return
            move.listed_s = self._loop.time()
            self._record(f"is copying shard {shard} from group {gid} (configuration {config_num})")
            await self._propose(ImportStart(shard, config_num, move.attempt, gid, list_id))
            return
        if silence is not None:
            raise silence
        raise Unavailable(f"no previous owner has shard {shard} yet; an earlier migration is still in progress")

    async def _next_owner(self, shard: int, asked: set[int]) -> int | None:
        """Return the shard's latest past owner that wasn't `asked`. Other work runs while configurations are read."""
        shards = self._machine.shards
        while True:
            engine = self._engine()
            gid = next((gid for gid in shards.past_owners(shard) if gid not in asked), None)
            if gid is not None or not shards.past.read_earlier(engine):
                return gid
            await asyncio.sleep(0)

    async def _copy(self, copier: Copier, todo: Pass, move: Move) -> None:
        """Copy the rest of a pass: the whole shard, or what has changed in it since the previous pass."""
        shard, incarnation, progress = todo
        move.begin_pass(self._loop.time())
        try:
            await self._renew(todo, move)
            renewing = self._tasks.start(self._keep_renewing(todo, move), f"renew the change list of shard {shard}")
            try:
                if await copier.copy(todo, move) and not progress.next_since:  # the rest of a pass proves nothing
                    self._end_pass(copier, todo, move)
            finally:
                renewing.cancel()
        except ListLost:
            await self._drop(shard, incarnation, progress, move)

    def _end_pass(self, copier: Copier, todo: Pass, move: Move) -> None:
        gid, urgency = todo.progress.source_gid, move.urgency
        move.end_pass(self._loop.time(), copier.fetches[gid].quickest_s)
        if urgency < move.urgency == Urgency.THROTTLING:
            self._record(f"asks group {gid} to throttle the writes to shard {todo.shard}, which outrun its copy")

    async def _renew(self, todo: Pass, move: Move) -> None:
        if self._loop.time() - move.listed_s > RENEW_S:
            await self._ask(todo.progress.source_gid, ShardList(todo.shard, self._gid, *todo.incarnation))
            move.listed_s = self._loop.time()

    async def _keep_renewing(self, todo: Pass, move: Move) -> None:
        while True:
            await asyncio.sleep(RENEW_S / 4)
            with contextlib.suppress(RaftKVError):  # the pass's own requests report it
                await self._renew(todo, move)

    async def _finish(self, copier: Copier, todo: Pass, move: Move) -> None:
        """Have the source freeze the shard, copy the final changes, and serve it. Log the handoff request first."""
        shard, incarnation, progress = todo
        source_gid, list_id = progress.source_gid, progress.list_id
        if move.frozen != list_id:
            request = ShardFreeze(shard, self._gid, *incarnation, list_id, progress.since)
            try:
                await self._ask(source_gid, request)
            except (Superseded, ListLost):
                await self._drop(shard, incarnation, progress, move)
                return
            move.frozen = list_id
            self._record(f"is fetching the last changes of shard {shard}, which group {source_gid} froze")
        move.begin_pass(self._loop.time())
        if await copier.copy(todo, move):
            took_s = self._loop.time() - move.began_s
            self._durations_s.observe(took_s)
            self._record(f"now serves shard {shard}, migrated from group {source_gid} in {took_s:.1f} s")

    async def _drop(self, shard: int, incarnation: Incarnation, progress: ImportProgress, move: Move) -> None:
        """End this attempt to copy the shard, because the holder has said that it is over."""
        move.attempt = incarnation.attempt + 1
        move.interrupted()
        self._record(f"is discarding its partial copy of shard {shard} from group {progress.source_gid}")
        await self._propose(ImportDrop(shard, *incarnation, progress.list_id))

    # ---- one release

    async def _release(self, shard: int, config_num: int, gid: int, move: Move) -> None:
        """Have group `gid` delete its copy of a shard that has arrived here. Try until it acknowledges that."""

        async def release() -> None:
            await self._ask(gid, ShardRelease(shard, self._gid, config_num))
            await self._propose(ImportReleased(shard, config_num))
            self._record(f"has told group {gid} to delete its copy of shard {shard}")

        while not await self._try(move, release()):
            pass
        del self._releases[shard, config_num]

    # ---- inside

    def _record(self, step: str) -> None:
        self._replica.events.add("migration", f"group {self._gid} {step}")

    async def _ask(self, gid: int, request: ShardRequest) -> Any:
        addresses = self._machine.shards.addresses_of(self._engine(), gid)
        began_s = self._loop.time()
        reply = await self._calls.ask(gid, addresses, request)
        if self._copier is not None:
            fetches = self._copier.fetches[gid]
            fetches.quickest_s = min(fetches.quickest_s, self._loop.time() - began_s)
        return reply

    def _engine(self) -> StorageEngine:
        """Return the engine for a read. Raise Busy or NotLeader while it doesn't hold the same state as the machine."""
        self._replica.check_readable()
        return self._store.engine

    async def _propose(self, command: Command) -> None:
        await propose(self._replica, command)


def _phase(progress: ImportProgress | None) -> str:
    if progress is None:
        return "search"
    if progress.handoff_requested:
        return "handover"
    return "changes" if progress.passes else "copy"
