"""The local store: executes commands on this replica. It uses callbacks, because a task would double the cost.

Like native requests, commands use `Replica.submit` and `Replica.read`, and reach only this group's shards. A write is
never resent, so a SET or a run needs no session. Every other write acknowledges all earlier ones, so the session holds
at most one reply. After a `definite` error the write had no effect; after any other error its outcome is unknown.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING, Any, Final, final

from raftkv.client.rpc.deadlines import Deadline
from raftkv.machines.commands.base import Command
from raftkv.machines.commands.keys import (
    CHECK,
    EXTEND,
    REMOVE,
    SET_TTL,
    STORE,
    AppendIf,
    Delete,
    DeleteIf,
    ExpireIf,
    KeyWrite,
    Operate,
    Put,
    PutExpiring,
    RunStep,
    Set,
    WriteRun,
)
from raftkv.machines.commands.transactions import TxnCommit
from raftkv.machines.records import Found, Item, item_to_wire
from raftkv.machines.results import CODE, OK, VERSION_MISMATCH
from raftkv.machines.rules import refuse
from raftkv.machines.shard_states import ShardState
from raftkv.machines.slots import shard_of
from raftkv.machines.txids import make_txid
from raftkv.protocol.errors import Busy, Conflict, NotLeader, RaftKVError, TooLarge, Unavailable, from_result
from raftkv.protocol.limits import ID_BYTES, KEY_BYTES_MAX
from raftkv.protocol.part_lists import part_of
from raftkv.protocol.parts import Part
from raftkv.redis.execution.edits import FetchPage
from raftkv.redis.execution.jobs import CommandJob
from raftkv.redis.execution.queues import Batch
from raftkv.redis.execution.read_plans import add_dry_run
from raftkv.redis.execution.view import NOT_KEPT, REPLY_BYTES_MAX, View, Write, has_changed, state_of
from raftkv.redis.wire.errors import timed_out
from raftkv.redis.wire.parser import Request
from raftkv.storage.read_plan import HEAD, VALUE, ReadPlan

if TYPE_CHECKING:
    from raftkv.daemons.replica.replica import Replica
    from raftkv.daemons.replica.waiting import Deliver
    from raftkv.daemons.shardkv.role import ShardKvRole
    from raftkv.daemons.tasks import Tasks
    from raftkv.machines.shardkv.keys.key_samples import KeySamples
    from raftkv.machines.shardkv.machine import KvMachine
    from raftkv.redis.execution.command import Command as RedisCommand
    from raftkv.storage.store import Store

LEADER_POLL_S: Final = 0.05
STALL_POLL_S: Final = 0.5
STALL_MARGIN_S: Final = 2 * STALL_POLL_S
"""Commands that wait for a stalled log are refused this long before their timeout."""

LOAD_STEP: Final = 1_024
LOAD_BYTES: Final = 4 * 1024 * 1024
"""A large load reads at most LOAD_STEP keys, or about LOAD_BYTES, in one event-loop iteration."""
LOADS_MAX: Final = 4
"""How often a large load restarts because a key was written. After that it is done in one iteration, if it is small."""


class TooMuchToLoad(Exception):
    """The keys can't be loaded in one event-loop iteration."""


@final
class LocalStore:
    """Reads and writes keys on this replica. `rng` generates the client ID and the transaction IDs."""

    def __init__(self, machine: KvMachine, store: Store, rng: random.Random, tasks: Tasks) -> None:
        self.loaded_bytes = 0
        """The size of the values that the last `load` has read."""
        self.role: ShardKvRole | None = None
        """None until the group has bootstrapped and reached the floor. Until then all commands are forwarded."""
        self._store = store
        self.waits = store.waits
        self._rng = rng
        self._tasks = tasks
        self.machine = machine
        self.samples: KeySamples = machine.shards.samples
        self._now_s = asyncio.get_running_loop().time
        self._client_id = rng.getrandbits(8 * ID_BYTES).to_bytes(ID_BYTES, "big")
        self._seq = 0
        self._on_committed = self._committed  # bound once, not for each batch
        self.fetch_page: FetchPage = self._fetch_page
        self.resolve: Callable[[Batch, TxnCommit, RaftKVError], None] | None = None
        """Gets a batch on collections, and its `TxnCommit`, after an error that leaves the outcome unknown."""

    # ---- what is served here

    @property
    def replica(self) -> Replica | None:
        return None if self.role is None else self.role.replica

    @property
    def _role(self) -> ShardKvRole:
        """The role, for callers that have found a shard here."""
        assert self.role is not None
        return self.role

    @property
    def leads(self) -> bool:
        return self.role is not None and self.role.replica.is_leader

    @property
    def cluster_time_ms(self) -> int:
        return 0 if self.role is None else self.role.cluster_time_ms

    @property
    def has_write_runs(self) -> bool:
        return WriteRun not in self.machine.above

    def shard_here(self, key: bytes) -> int:
        """Return the key's shard if this group serves it, else -1. A key that is too long has -1, too."""
        shards = self.machine.shard_count
        if not shards or len(key) > KEY_BYTES_MAX:
            return -1
        shard = shard_of(key, shards)
        return shard if self.machine.serves(shard) else -1

    def leads_all(self, keys: Request) -> bool:
        return self.leads and all(self.shard_here(key) >= 0 for key in keys)

    def is_throttled(self, keys: Iterable[bytes]) -> bool:
        """Whether a migration throttles the writes to the shard of any of these keys. They must be forwarded."""
        shards = () if self.role is None else self.role.throttled_shards
        return bool(shards) and any(shard_of(key, self.machine.shard_count) in shards for key in keys)

    def has_lock_waiters(self, shard: int, key: bytes) -> bool:
        """Whether writes of the key wait for a lock or a throttle. A further write must not overtake them."""
        return self._role.is_waited_for(shard, key)

    async def shards(self, timeout_s: float) -> tuple[int, int]:
        """Return bitmaps of the shards that this group serves, and of those that it is handing over.

        Raise Unavailable if the group has no leader within `timeout_s`.
        """
        deadline_s = self._now_s() + timeout_s
        while await self._until_readable() is not None:
            if self._now_s() >= deadline_s:
                raise Unavailable("this group has no leader, so the shards that it serves can't be determined")
            await asyncio.sleep(LEADER_POLL_S)
        serving = leaving = 0
        for shard, state in self.machine.shards.states():
            serving |= (state == ShardState.SERVING) << shard
            leaving |= (state == ShardState.EXPORTING) << shard
        return serving, leaving

    # ---- batches

    def attempt(self, batch: Batch) -> None:
        """Load, run and commit a batch.

        A conditional write proves that its loads were current, so it needs no read barrier. A batch that turns out to
        change nothing has no such proof, and runs again after a barrier.
        """
        if batch.first.may_write:
            self._prefetch_batch(batch, False)
        else:
            self.when_readable(self._after_barrier, batch)

    def _after_barrier(self, batch: Batch, error: RaftKVError | None) -> None:
        if error is None:
            self._prefetch_batch(batch, True)
        else:
            batch.done(batch, error)

    def _prefetch_batch(self, batch: Batch, is_current: bool) -> None:
        keys = batch.keys
        if self.waits.is_cold and len(keys) <= LOAD_STEP:
            plan = self._plan(keys)
            if not all(type(job) is CommandJob and not job.command.spec.uses_pages for job in batch.jobs):
                add_dry_run(plan, self.machine, keys, [job.run for job in batch.jobs])
            self._prefetch(plan, batch.first.timeout, self._after_prefetch, (batch, is_current))
        else:
            self._load_and_run(batch, is_current)

    def _after_prefetch(self, token: tuple[Batch, bool], error: RaftKVError | None) -> None:
        batch, is_current = token
        if error is None:
            self._load_and_run(batch, is_current)
        else:
            batch.done(batch, error)

    def _load_and_run(self, batch: Batch, is_current: bool) -> None:
        job = batch.first
        try:
            replica = self.check_readable()
            if job.may_write and not replica.is_leader:
                raise replica.not_leader()
            if len(batch.keys) > LOAD_STEP and (not job.may_write or self.waits.is_cold):
                raise TooMuchToLoad
            found = self.load(batch.keys)
        except TooMuchToLoad:
            if job.is_run:
                batch.done(batch, TooLarge("the values that the pipeline reads", LOAD_BYTES))
            else:
                self._tasks.start(self._run_large(batch, is_current), "redis-read")
        except RaftKVError as error:
            batch.done(batch, error.with_traceback(None))
        else:
            self._run(batch, found, is_current)

    async def _run_large(self, batch: Batch, is_current: bool) -> None:
        try:
            failure = None if is_current else await self._until_readable()
            if failure is not None:
                raise failure
            found = await self.load_in_steps(batch.keys, batch.timeout)
            self.check_readable()
        except RaftKVError as error:
            batch.done(batch, error.with_traceback(None))
        else:
            self._run(batch, found, True)

    def _run(self, batch: Batch, found: dict[bytes, Found], is_current: bool) -> None:
        try:
            view = batch.run(found, self._now_s(), self.fetch_page)
        except RaftKVError as error:
            batch.done(batch, error.with_traceback(None))
            return
        are_updates = batch.first.is_run and bool(batch.first.queue_keys)
        if self.commit(view, self._on_committed, batch, as_run=are_updates):
            return
        if is_current:
            batch.done(batch, None)
        else:
            self.when_readable(self._after_barrier, batch)

    def _committed(self, batch: Batch, result: Any) -> None:
        is_stale = type(result) is list and result[CODE] == VERSION_MISMATCH
        batch.done(batch, Conflict(batch.keys) if is_stale else error_in(result))

    # ---- reads

    def when_readable(self, deliver: Deliver, token: Any) -> None:
        """The read barrier: call `deliver(token, None)` once reads are linearizable, or `deliver(token, error)`."""
        replica = self.replica
        if replica is None:
            deliver(token, NotLeader(None))
        else:
            replica.read(deliver, token, follower_ok=not replica.is_leader)

    async def _until_readable(self) -> RaftKVError | None:
        passed: asyncio.Future[RaftKVError | None] = asyncio.get_running_loop().create_future()
        self.when_readable(set_result, passed)
        return await passed

    def prefetch_reads(self, commands: list[RedisCommand], owner: object, deliver: Deliver) -> None:
        """Call `deliver(None, error)` once the rows of as many commands as one load takes are cached."""
        plan = self._plan([key for command in commands for key in command.keys][:LOAD_STEP])
        for command in commands:
            if command.spec.uses_pages:
                add_dry_run(plan, self.machine, command.keys, [command.run])
        self._prefetch(plan, owner, deliver, None)

    def _plan(self, keys: Request) -> ReadPlan:
        return ReadPlan(self.machine.planner.rows_of(keys), VALUE, LOAD_BYTES)

    def _prefetch(self, plan: ReadPlan, owner: object, deliver: Deliver, token: Any) -> None:
        replica = self.replica
        if replica is None:
            deliver(token, NotLeader(None))
        else:
            replica.prefetcher.add(plan, owner, 0, deliver, token)

    async def _prefetch_step(self, keys: Request, at: int, deadline: Deadline, need: int) -> None:
        if self.waits.is_cold:
            rows = self.machine.planner.rows_of(keys[at : at + LOAD_STEP])
            await self.check_readable().prefetcher.wait(ReadPlan(rows, need, LOAD_BYTES), deadline)
            self.check_readable()

    def check_readable(self) -> Replica:
        """Return the replica. Raise NotLeader or Busy if its state can't be read now."""
        replica = self.replica
        if replica is None:
            raise NotLeader(None)
        replica.check_readable()
        return replica

    def value(self, shard: int, key: bytes) -> bytes | None:
        """Return the key's value in the applied state. Raise WrongGroup or Locked."""
        return self.machine.reads.value(self._store.engine, shard, key)

    def _fetch_page(self, key: bytes, version: int, number: int, siblings: list[int]) -> bytes:
        shard = shard_of(key, self.machine.shard_count)
        return self.machine.reads.pages(self._store.engine, shard, key, version, [number])[0]

    def load(self, keys: Request) -> dict[bytes, Found]:
        """Read all keys from one applied state. Raise WrongGroup, Locked or TooMuchToLoad."""
        found: dict[bytes, Found] = {}
        if self._load_from(0, keys, len(keys), found) < len(keys):
            raise TooMuchToLoad
        return found

    def _load_from(self, at: int, keys: Request, count: int, found: dict[bytes, Found]) -> int:
        """Read up to `count` keys from position `at` into `found`, until LOAD_BYTES. Return the next position.

        Also stop if the engine turns cold, so that the other keys are prefetched.
        """
        shards = self.machine.shard_count or 1
        end = min(at + count, len(keys))
        size_bytes, was_cold = 0, self.waits.is_cold
        while at < end and size_bytes <= LOAD_BYTES and self.waits.is_cold == was_cold:
            key = keys[at]
            found[key] = one = self._role.reads.look_up(shard_of(key, shards), key)
            if one.value is not None:
                size_bytes += len(one.value)
            at += 1
        self.loaded_bytes = size_bytes
        return at

    async def load_in_steps(self, keys: Request, deadline: Deadline) -> dict[bytes, Found]:
        """Like `load`, but yield to the event loop between steps. Only the first REPLY_BYTES_MAX of values are kept.

        All keys are read twice. If none has changed, the result is a snapshot of the moment between the two passes.
        """
        for _ in range(LOADS_MAX):
            found: dict[bytes, Found] = {}
            kept_bytes = at = 0
            while at < len(keys):
                await self._prefetch_step(keys, at, deadline, VALUE)
                some: dict[bytes, Found] = {}
                at = self._load_from(at, keys, LOAD_STEP, some)
                for one in some.values():
                    if one.value is not None and not one.kind:
                        kept_bytes += len(one.value)
                        if kept_bytes > REPLY_BYTES_MAX:
                            one.value = NOT_KEPT
                found.update(some)
                await _pause(deadline)
            for at in range(0, len(keys), LOAD_STEP):
                await self._prefetch_step(keys, at, deadline, HEAD)
                if any(self._has_changed(key, found[key]) for key in keys[at : at + LOAD_STEP]):
                    break
                await _pause(deadline)
            else:
                return found
        try:
            return self.load(keys)
        except TooMuchToLoad:
            raise Busy("other clients keep changing these keys") from None

    def _has_changed(self, key: bytes, loaded: Found) -> bool:
        """Like `has_changed`, but the engine needn't read a large value again."""
        shard, reads = shard_of(key, self.machine.shard_count or 1), self.machine.reads
        read = reads.get if loaded.value is None else reads.header
        return has_changed(state_of(loaded), read(self._store.engine, shard, key))

    # ---- writes: `deliver` gets the log's result array or an error, possibly before the call returns

    def commit(self, view: View, deliver: Deliver, token: Any, as_run: bool = False) -> bool:
        """Submit the view's changes, on condition that no loaded key has changed. Return False if there are none.

        `as_run` says that they are independent writes, which watches and `undo` needn't treat as a transaction.
        """
        shards = self.machine.shard_count or 1
        if self.is_throttled(view.written):
            deliver(token, Unavailable("writes to a migrating shard are throttled"))  # forwarded, and queued there
            return True
        write = view.single_write()
        if write is not None:
            self.write(shard_of(write.key, shards), write, deliver, token)
            return True
        changes = view.changes
        if not changes:
            return False
        if as_run and self.has_write_runs and not view.collections:
            run = WriteRun(_steps_of(view, changes, shards))
            refusal = refuse(
                run, 0, self.machine.cluster_version
            )  # a batch may exceed what a message between replicas can hold
            if refusal is not None:
                deliver(token, refusal)
            else:
                self.write_run(run, deliver, token)
            return True
        parts: dict[int, Part] = {}
        for key, found in view.conditions.items():
            part_of(parts, shard_of(key, shards)).reads.append((key, found.version))
        for key, item in changes.items():
            part_of(parts, shard_of(key, shards)).writes.append((key, item_to_wire(item)))
        txid = make_txid(self._role.cluster_time_ms, self._rng.getrandbits(64).to_bytes(8))
        command = TxnCommit(txid, [parts[shard] for shard in sorted(parts)])
        refusal = refuse(command, self.machine.shard_count, self.machine.cluster_version)
        if refusal is not None:
            deliver(token, refusal)
        else:
            self._role.flush_decisions()
            self.submit(command, partial(self._commit_ended, command, deliver), token)
        return True

    def _commit_ended(self, command: TxnCommit, deliver: Deliver, token: Any, result: Any) -> None:
        self._role.count_commit(result)
        is_unknown = isinstance(result, RaftKVError) and not result.definite
        if is_unknown and isinstance(token, Batch) and token.uses_collections and self.resolve is not None:
            self.resolve(token, command, result)
        else:
            deliver(token, result)

    def write(self, shard: int, write: Write, deliver: Deliver, token: Any) -> None:
        """Submit the cheapest log command for `write`."""
        key, item, version, edit = write.key, write.item, write.if_version, write.edit
        if item is not None and version is None:
            self.submit(Set(shard, key, item.value, item.ttl_ms, item.expires_ms), deliver, token)
            return
        self._seq = seq = self._seq + 1
        header = shard, self._client_id, seq, seq, self._role.cluster_time_ms
        command: KeyWrite
        if item is None:
            command = Delete(*header, key) if version is None else DeleteIf(*header, key, version)
        elif isinstance(edit, bytes):
            command = AppendIf(*header, key, edit, version)
        elif isinstance(edit, int):
            command = ExpireIf(*header, key, version, edit)
        elif item.ttl_ms or item.expires_ms:
            command = PutExpiring(*header, key, item.value, version, item.ttl_ms, item.expires_ms)
        else:
            command = Put(*header, key, item.value, version)
        self.submit(command, deliver, token)

    def write_run(self, run: WriteRun, deliver: Deliver, token: Any) -> None:
        self._role.flush_decisions()
        self.submit(run, deliver, token)

    def submit(self, command: Command, deliver: Deliver, token: Any) -> None:
        replica = self.replica
        if replica is None:
            deliver(token, NotLeader(None))
        else:
            replica.submit(command.encode(), deliver, token)

    async def watch_log(self, timeout_s: float) -> None:
        """Refuse the commands that wait for a stalled log, until cancelled.

        Their clients are about to resend them, so each would apply several times when the log recovers.
        """
        while True:
            await asyncio.sleep(STALL_POLL_S)
            replica = self.replica
            if replica is not None and replica.writes.stuck_ms >= 1000 * (timeout_s - STALL_MARGIN_S):
                replica.writes.take_back(self._is_ours)

    def _is_ours(self, command: Command) -> bool:
        """Whether a Redis client may have sent this. Native ones look the same, but are safely retried."""
        if isinstance(command, (Set, WriteRun, TxnCommit, Operate)):
            return True
        return isinstance(command, KeyWrite) and command.client_id == self._client_id


def step_of(shard: int, key: bytes, item: Item | None, if_version: int | None) -> RunStep:
    if item is None:
        return RunStep(shard, key, if_version, REMOVE, b"", 0, 0)
    return RunStep(shard, key, if_version, STORE, item.value, item.ttl_ms, item.expires_ms)


def _steps_of(view: View, changes: dict[bytes, Item | None], shards: int) -> list[RunStep]:
    """Return a step for each key of a view that has loaded all its keys, and has edited no collection."""
    steps: list[RunStep] = []
    for key, found in view.loaded.items():
        shard, version, edit = shard_of(key, shards), 0 if found.value is None else found.version, view.edits.get(key)
        if key not in changes:
            steps.append(RunStep(shard, key, version, CHECK, b"", 0, 0))
        elif isinstance(edit, bytes):
            steps.append(RunStep(shard, key, version, EXTEND, edit, 0, 0))
        elif isinstance(edit, int):
            steps.append(RunStep(shard, key, version, SET_TTL, b"", edit, 0))
        else:
            steps.append(step_of(shard, key, changes[key], version))
    return steps


def error_in(result: Any) -> RaftKVError | None:
    """Return the error in the result of a write, or None if it succeeded."""
    if type(result) is list:
        return None if result[CODE] == OK else from_result(result)
    assert isinstance(result, RaftKVError)
    return result


def set_result(future: asyncio.Future[Any], result: Any) -> None:
    if not future.done():
        future.set_result(result)


async def _pause(deadline: Deadline) -> None:
    """Yield to the event loop. Raise Timeout if the client has disconnected."""
    await asyncio.sleep(0)
    if deadline.deadline_s == float("-inf"):
        raise timed_out()
