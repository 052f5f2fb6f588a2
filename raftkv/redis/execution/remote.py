"""The remote store: reaches any key through the SDK, and waits for leaders and locks until the client's deadline.

Each request runs as a task. Its result is never delivered before the method that started it has returned.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from typing import Any, NamedTuple, final

from raftkv.client.collections import Collections
from raftkv.client.kv import RaftKV
from raftkv.client.rpc.deadlines import Deadline, set_task_deadline
from raftkv.client.tasks import gather_ordered
from raftkv.client.txn.attempts import run_transaction
from raftkv.client.txn.commit import Commit
from raftkv.client.txn.transaction import Transaction
from raftkv.client.values import Collection, Value
from raftkv.daemons.replica.waiting import Deliver
from raftkv.daemons.tasks import Tasks
from raftkv.machines.collections.pages import WORK_BYTES_MAX
from raftkv.machines.commands.transactions import TxnCommit
from raftkv.machines.records import Found, Item, item_to_wire
from raftkv.machines.slots import shard_of
from raftkv.protocol.errors import (
    Aborted,
    Busy,
    Conflict,
    RaftKVError,
    ShuttingDown,
    TooLarge,
    Unavailable,
    VersionMismatch,
)
from raftkv.protocol.limits import SCAN_PAIRS_MAX, TXN_KEYS_MAX
from raftkv.protocol.requests.reads import TYPED
from raftkv.redis.execution.command import Command
from raftkv.redis.execution.edits import PageCache
from raftkv.redis.execution.guesses import Guesses
from raftkv.redis.execution.jobs import FunctionJob, WatchJob, WorkerJob
from raftkv.redis.execution.listings import SnapshotScanner, TransactionScanner
from raftkv.redis.execution.plans import Plan
from raftkv.redis.execution.queues import Batch
from raftkv.redis.execution.scanning import Scanner
from raftkv.redis.execution.view import View, Write
from raftkv.redis.wire.errors import timed_out, too_many_reruns
from raftkv.redis.wire.parser import Request
from raftkv.redis.wire.replies import OK, WRONG_TYPE, Refusal

IN_FLIGHT_MAX = 16_384
"""How many requests of all Redis clients may be in flight through the SDK. Further ones are refused."""
READS_AT_ONCE = 16
"""How many keys of one command are read concurrently."""
LOADED_BYTES_MAX = 256 * 1024 * 1024
"""How many bytes of values one command may read through the SDK, even if it only asks whether the keys exist."""
DECLARED_KEYS_MAX = 1_024
"""How many of their declared keys are prefetched for a batch of scripts."""
RERUNS_FREE = 12
"""So many runs find the pages of any number of point operations. Further ones share the work of one command."""
LISTING_ADVICE = (
    "a script or MULTI that writes depends on all keys that it lists; use a pattern with a longer literal prefix, or "
    "call the script once for each page of a SCAN"
)

Load = Callable[[Request], Awaitable[dict[bytes, Found]]]


class Source(NamedTuple):
    """The reads of one transaction. `guess` may leave keys out.

    `read_pages` is `Collections.pages`, and `list_keys` is `Scanner.read`.
    """

    load: Load
    guess: Load
    read_pages: Callable[[bytes, int, list[int]], Awaitable[dict[int, bytes]]]
    list_keys: Callable[[int, Request], Awaitable[Any]]


RunInWorker = Callable[[Batch, dict[bytes, Found], Source], Awaitable[View]]
"""Like `Batch.run`, for a batch of `WorkerJob`s. It gets the keys loaded so far."""


@final
class RemoteStore:
    """Reads and writes keys through `kv`, whose reads it makes accept collections."""

    def __init__(self, kv: RaftKV, run_in_worker: RunInWorker, scanner: Scanner, tasks: Tasks) -> None:
        self._kv = kv
        kv._flags |= TYPED
        self.collections = Collections(kv)
        self._run_in_worker = run_in_worker
        self._scanner = scanner
        self._tasks = tasks
        self._loop = asyncio.get_running_loop()
        self._in_flight = 0
        self._is_closed = False

    async def close(self) -> None:
        """Fail the requests in flight, and refuse further ones."""
        self._is_closed = True
        await self._kv._cluster.close(awaits_releases=False)

    def attempt(self, batch: Batch) -> None:
        """Load, run and commit a batch."""
        self.start(self._transact(batch), batch.timeout, batch.done, batch)

    def committable(self, commands: list[Command]) -> int:
        """Return how many of the commands one transaction can take. Without coordinators, it may write only if all its
        keys are in one group."""
        router = self._kv._cluster.router
        shard_map = router.cached_map
        if shard_map is None or router.coordinator_gids:
            return len(commands)
        gids: set[int] = set()
        may_write = False
        for count, command in enumerate(commands):
            gids.update(shard_map.owners[shard_of(key, shard_map.shards)] for key in command.keys)
            may_write |= command.spec.may_write
            if may_write and len(gids) > 1:
                return max(1, count)
        return len(commands)

    def resolve(self, batch: Batch, commit: TxnCommit, unknown: RaftKVError) -> None:
        """End a batch whose `TxnCommit` has an unknown outcome at this replica, by resending it."""

        def ended(_: None, error: Exception | None) -> None:
            batch.done(batch, error if error is None or isinstance(error, (Conflict, Aborted)) else unknown)

        async def resend() -> None:
            await Commit(self._kv._cluster, commit.txid, commit.parts, self._kv._cluster.timeout_s).run(was_sent=True)

        self.start(resend(), batch.timeout, ended, None)

    def start(self, work: Coroutine[Any, Any, Any], timeout: Deadline, deliver: Deliver, token: Any) -> None:
        """Run `work` as a task. `deliver` gets what it returns, or the Refusal or RaftKVError that it raises."""
        error: RaftKVError
        if self._is_closed:
            error = ShuttingDown()
        elif self._in_flight >= IN_FLIGHT_MAX:
            error = Busy("too many commands are in flight to other daemons")
        elif self._loop.time() >= timeout.deadline_s:
            error = timed_out()
        else:
            self._in_flight += 1
            self._tasks.start(self._run(work, timeout, deliver, token), "redis-command")
            return
        work.close()
        self._loop.call_soon(deliver, token, error)  # a direct call would recurse through a long pipeline

    async def _run(self, work: Coroutine[Any, Any, Any], deadline: Deadline, deliver: Deliver, token: Any) -> None:
        set_task_deadline(deadline)
        try:
            result = await work
        except (RaftKVError, Refusal) as error:
            result = error.with_traceback(None)  # which would keep this frame alive
        finally:
            self._in_flight -= 1
        deliver(token, result)

    async def value(self, key: bytes) -> bytes | None:
        found = await self._kv.get(key)
        if isinstance(found, Collection):
            raise Refusal(WRONG_TYPE)
        return None if found is None else found.value

    async def query(self, key: bytes, plan: Plan) -> Any:
        """Have the key's group execute a command that reads one collection."""
        _, (reply,) = await self.collections.query(key, [plan.operation])
        return plan.reply_to(reply)

    async def write(self, write: Write) -> Any:
        """Write one key with the cheapest request. Return the reply of a SET or DEL."""
        key, item, edit, version = write.key, write.item, write.edit, write.if_version
        if item is None:
            return int(await self._kv.delete(key, if_version=version))
        if edit is None:
            ttl_s, expires_ms = _ttl_s(item), item.expires_ms or None
            await self._kv.put(key, item.value, if_version=version, ttl_s=ttl_s, expires_ms=expires_ms)
        elif isinstance(edit, bytes):
            await self._kv.append(key, edit, if_version=version)
        else:
            await self._kv.expire(key, edit / 1000 if edit else None, if_version=version)
        return OK

    async def _transact(self, batch: Batch) -> None:
        try:
            await self._transact_within_limits(batch)
        except TooLarge as error:
            if not batch.lists_keys or len(batch.jobs) > 1:  # the executor retries each job separately
                raise
            await self._read_snapshot(batch, error)

    async def _read_snapshot(self, batch: Batch, error: TooLarge) -> None:
        """Run a job whose listings exceed the limits of a transaction. Raise TooLarge if it turns out to write."""
        async with self._kv.transaction() as txn:
            try:
                await txn._read_from_snapshot()
            except Unavailable:
                if self._kv._cluster.router.coordinator_gids or self._loop.time() >= batch.timeout.deadline_s:
                    raise
                advice = "beyond that, a script or MULTI needs a snapshot; start coordinators with `raftkv coordinator`"
                raise TooLarge(error.what, error.limit_bytes, advice=advice) from None
            await self._run_in(batch, txn, SnapshotScanner(self._scanner, txn))
            if txn.writes:
                raise TooLarge(error.what, error.limit_bytes, advice=LISTING_ADVICE)

    async def _transact_within_limits(self, batch: Batch) -> None:
        job = batch.first
        if len(job.keys) > TXN_KEYS_MAX:
            raise TooLarge("the number of the transaction's keys", TXN_KEYS_MAX)
        if isinstance(job, WatchJob):
            batch.run(await self._load_states(job.keys), self._loop.time())
            return
        if batch.is_optimistic and isinstance(job, WorkerJob):
            async with self._kv.transaction() as txn:
                await self._run_in(batch, txn)
            return
        if batch.is_optimistic and len(job.keys) == 1 and not job.watched_absent():
            key = job.keys[0]
            view = await self._run_with_pages(batch, {key: _found(await self._kv.get(key))} if job.reads else {})
            if not view.written or not view.changes or await self._commit_alone(view):
                return
        batch.is_optimistic = False
        attempts = self._kv.attempts()
        attempts._lockable = job.lockable
        await run_transaction(attempts, partial(self._run_in, batch))

    async def _run_in(self, batch: Batch, txn: Transaction, snapshot: Scanner | None = None) -> None:
        """Load and run a batch in `txn`, and buffer its changes there. A `snapshot` replaces its ranges."""
        job = batch.first
        batch.results.clear()
        # A commit can't see that an absent key was written and deleted again. So the key is locked, then compared.
        # A user who may only read the key gets the lock only for its commit, and not while its commands run.
        absent = job.watched_absent()
        locks_late = not all(key.startswith(job.lockable) for key in absent)
        if absent and not locks_late:
            await txn.lock(*absent)
        prefetch = job.prefetch
        if isinstance(job, WorkerJob):
            prefetch = list(dict.fromkeys(key for each in batch.jobs for key in each.prefetch))[:DECLARED_KEYS_MAX]
        found = await _load(txn, job.reads, prefetch)
        if absent:
            found |= await self._load_states([key for key in absent if found[key].value is None])
        if isinstance(job, WorkerJob) and not job.watch_has_failed(found):
            guesses = Guesses(txn)
            load, read_pages = partial(_load, txn, prefetch=[]), partial(self.collections.pages, txn=txn)
            source = Source(load, partial(_guess, guesses), read_pages, self._lister(batch, txn, snapshot))
            view = await self._run_in_worker(batch, found, source)
            txn.forget([key for key in txn.keys if key not in view.loaded])
            await guesses.adopt(view.loaded)
            if batch.is_optimistic and not absent and not batch.lists_keys and await self._commit_alone(view):
                txn.forget(txn.keys)
                return
        else:
            view = await self._run_with_pages(batch, found, txn)
            if view.collections:
                txn.forget(view.loaded.keys() - view.conditions.keys())
        if locks_late and view.changes:
            await txn.lock(*absent)
            if job.watch_has_failed(found | await self._load_states(absent)):
                raise Conflict(absent)
        for key, item in view.changes.items():
            if item is None:
                await txn.delete(key)
            elif item.digest:
                txn._write(key, item_to_wire(item))
            else:
                await txn.put(key, item.value, ttl_s=_ttl_s(item), expires_ms=item.expires_ms or None)

    def _lister(
        self, batch: Batch, txn: Transaction, scanner: Scanner | None
    ) -> Callable[[int, Request], Awaitable[Any]]:
        def list_keys(database: int, args: Request) -> Awaitable[Any]:
            nonlocal scanner
            batch.lists_keys = True
            scanner = scanner or TransactionScanner(self._scanner, txn)
            return scanner.read(database, args)

        return list_keys

    async def _run_with_pages(self, batch: Batch, found: dict[bytes, Found], txn: Transaction | None = None) -> View:
        """Run the batch, and restart it whenever it has needed further pages of a collection."""
        cache = PageCache()
        runs = work_bytes = 0
        while (view := batch.run(found, self._loop.time(), cache.get)).missing:
            runs += 1
            work_bytes += sum(budget.work_bytes for budget in (view.read_budget, view.write_budget) if budget)
            if runs > RERUNS_FREE and work_bytes > WORK_BYTES_MAX and not isinstance(batch.first, FunctionJob):
                raise too_many_reruns(WORK_BYTES_MAX)
            wanted: dict[bytes, list[int]] = {}
            for missing in view.missing:  # siblings are for an operation that walks through a collection
                numbers = wanted.setdefault(missing.key, [])
                numbers += missing.numbers[:1] if numbers else missing.numbers
            fetches = (self._fetch(cache, key, found[key].version, some, txn) for key, some in wanted.items())
            await gather_ordered(fetches, READS_AT_ONCE)
        return view

    async def _fetch(
        self, cache: PageCache, key: bytes, version: int, numbers: list[int], txn: Transaction | None
    ) -> None:
        numbers = list(dict.fromkeys(numbers))[:SCAN_PAIRS_MAX]
        cache.add(key, await self.collections.pages(key, version, numbers, txn))
        if cache.size_bytes > LOADED_BYTES_MAX:
            raise TooLarge("the pages that the command reads", LOADED_BYTES_MAX)

    async def _commit_alone(self, view: View) -> bool:
        """Commit the view with a single write, which leaves no transaction record. Return False if there is none."""
        write = view.single_write()
        if write is None:
            return False
        try:
            await self.write(write)
        except VersionMismatch:
            raise Conflict([write.key]) from None
        return True

    async def _load_states(self, keys: Request) -> dict[bytes, Found]:
        """Load what `has_changed` needs. Unlike other reads, this tells whether an absent key has existed meanwhile."""
        found = await gather_ordered([self.collections.traced(key) for key in keys], READS_AT_ONCE)
        for one in found:
            one.value = one.value and b""
        return dict(zip(keys, found, strict=True))


async def _load(txn: Transaction, keys: Request, prefetch: Request) -> dict[bytes, Found]:
    """Read all `keys`, and part of `prefetch`. Raise Refusal if the values would take too much memory."""
    if prefetch or len(keys) > 1:
        await txn.read_ahead(keys + prefetch)
    found: dict[bytes, Found] = {}
    loaded_bytes = 0

    async def load_one(key: bytes) -> None:
        nonlocal loaded_bytes
        found[key] = one = _found(await txn._get(key))
        loaded_bytes += len(one.value or b"")
        if loaded_bytes > LOADED_BYTES_MAX:
            raise Refusal(f"ERR the command would read more than {LOADED_BYTES_MAX} bytes from several daemons")

    missing = [key for key in dict.fromkeys(keys) if not txn.has_read(key)]
    if len(missing) > 1:
        await gather_ordered((load_one(key) for key in missing), READS_AT_ONCE)
    for key in keys + [key for key in prefetch if txn.has_read(key)]:
        if key not in found:
            await load_one(key)
    return found


async def _guess(guesses: Guesses, keys: Request) -> dict[bytes, Found]:
    return {key: _found(value) for key, value in (await guesses.prefetch(keys)).items()}


def _found(value: Value | None) -> Found:
    if value is None:
        return Found(None, 0)
    kind = value.kind if isinstance(value, Collection) else 0
    return Found(value.value, value.version, round((value.ttl_s or 0) * 1000), value.expires_ms or 0, 0, kind)


def _ttl_s(item: Item) -> float | None:
    return item.ttl_ms / 1000 if item.ttl_ms else None
