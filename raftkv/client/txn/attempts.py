"""The retry strategy of `RaftKV.run_transaction`, which reruns a transaction until it commits.

1. The first attempt is optimistic. If it reads and writes a key that other transactions queue for, it sends no commit.
2. After a conflict, the next attempt first queues for advisory locks on the keys that the previous attempt wrote. Keys
   that are only read are not queued for, because that would serialize their readers.
3. After `OPTIMISTIC_MAX` failures, an attempt takes explicit locks on all its keys, ordered by shard and key. These
   also block plain writes. The transaction keeps the age of its first attempt with explicit locks,
   and younger transactions yield to older ones, so no transaction starves. A lock needs the write permission: if one
   is denied, only the written keys are locked, and writers of the other keys can still make the attempt fail.

Transactions that scan a range conflict even if they write different keys, so they also queue for, and lock, its prefix
as if it were a key. One that scans and writes nothing reads from a snapshot instead of taking locks.

An attempt whose outcome is unknown is never retried.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections.abc import Awaitable, Callable
from typing import TypeVar

from raftkv.client.core import ClientCore
from raftkv.client.rpc.calls import log
from raftkv.client.rpc.cluster import Cluster, ReadAt
from raftkv.client.rpc.deadlines import task_deadline
from raftkv.client.txn.core import TxnPhase
from raftkv.client.txn.transaction import Transaction
from raftkv.protocol.error_texts import is_out_of_space
from raftkv.protocol.errors import Aborted, Busy, Conflict, Denied, TooOld, Unavailable
from raftkv.protocol.limits import TXN_KEYS_MAX
from raftkv.protocol.requests.reads import TELL_CONTENDED, UNCONFIRMED

T = TypeVar("T")

OPTIMISTIC_MAX = 3
ATTEMPTS_MAX = 32
"""How many attempts are made before the last error is raised. With locks, far fewer should be needed."""

PAUSE_S_MIN = 0.01
PAUSE_S_MAX = 0.5

_FIRST_FLAGS = UNCONFIRMED | TELL_CONTENDED


class Attempts:
    """The state that one `run_transaction` call carries from each attempt to the next."""

    def __init__(self, cluster: Cluster, read: ReadAt) -> None:
        self._cluster = cluster
        self._read = read
        self._age: bytes | None = None
        self._keys: list[bytes] = []
        self._failures = 0
        self._renewed = False
        self._ran = False
        self._written: list[bytes] = []
        """The keys that the last attempt wrote, ascending."""
        self._prefixes: list[bytes] = []
        """The prefixes of the ranges that the last attempt scanned."""
        self._can_lock_reads = True
        self._can_take_snapshot = True
        self._lockable: tuple[bytes, ...] = (b"",)
        """The prefixes of the keys that may be locked. A gateway is never denied a lock, so it sets its user's."""

    @property
    def failures(self) -> int:
        """The number of attempts that have failed so far because of other transactions."""
        return self._failures

    def next(self) -> Transaction:
        """Return the transaction of the next attempt. Call `prepare` as soon as the transaction has begun."""
        self._ran = False
        return Transaction(self._cluster, self._read, age=self._age)

    def _next_unconfirmed(self) -> Transaction:
        """Like `next`, but reads may be stale. Only the end of a `with` block is sure to validate them.

        A retry that only reads is linearizable instead: then a single read needs no validation, so it can't fail again.
        """
        self._ran = not self._failures  # a first attempt needs no `prepare`
        flags = UNCONFIRMED if self._written and self._failures < OPTIMISTIC_MAX else 0
        return Transaction(self._cluster, self._read, age=self._age, flags=flags if self._failures else _FIRST_FLAGS)

    async def prepare(self, txn: Transaction) -> None:
        """Queue for the keys of the previous attempt, or lock them if `OPTIMISTIC_MAX` attempts have failed.

        Raise Conflict or Aborted if the attempt fails at this stage.
        """
        if self._failures >= OPTIMISTIC_MAX and not self._written and txn._always_validates and self._needs_snapshot():
            await self._fall_back_to_snapshot(txn)
        elif self._failures >= OPTIMISTIC_MAX and (self._keys or self._prefixes):
            await self._lock(txn)
        elif self._will_queue(txn):
            await txn._queue_for(sorted({*self._written, *self._prefixes}))
        self._ran = True

    async def failed(self, txn: Transaction, error: Conflict | Aborted) -> None:
        """Back off after a failed attempt. Raise `error` if the transaction is not to be retried."""
        if txn.phase is not TxnPhase.ABORTED:
            raise error  # it isn't about this transaction, which has ended otherwise
        if is_out_of_space(error):
            raise error  # a retry would fail too, and its locks would block the deletions
        self._age = txn.age
        if self._ran:  # else the attempt failed while taking its locks, and knows no more keys
            self._keys, self._written = txn.keys, sorted(txn._writes)
            self._prefixes = txn._ranges.prefixes if txn._ranges else []
        self._failures += 1
        log(logging.DEBUG, "attempt %d of a transaction failed: %s", self._failures, str(error))
        if isinstance(error, TooOld):
            if self._renewed:
                raise error
            self._renewed = True
            await self._cluster.router.renew_cluster_time(self._cluster.call("cluster time"))
            return
        scope = task_deadline()
        if self._failures >= ATTEMPTS_MAX or (
            scope is not None and asyncio.get_running_loop().time() >= scope.deadline_s
        ):
            raise error
        if not (isinstance(error, Conflict) and self._will_queue(txn)):
            await self._pause()

    def _needs_snapshot(self) -> bool:
        """Whether locks can't protect what the last attempt has read, and a snapshot can."""
        return bool(self._prefixes) or not all(key.startswith(self._lockable) for key in self._keys)

    async def _fall_back_to_snapshot(self, txn: Transaction) -> None:
        try:
            if self._can_take_snapshot:
                await txn._read_from_snapshot()
        except (Unavailable, Busy):  # the remaining attempts are optimistic
            self._can_take_snapshot = False

    async def _lock(self, txn: Transaction) -> None:
        """These locks don't count towards the transaction's limits: the next run may use other keys."""
        if self._can_lock_reads:
            try:
                prefixes = [prefix for prefix in self._prefixes if prefix.startswith(self._lockable)]
                await txn._take_locks(prefixes)  # first, so that a waiter holds no key in the winner's range
                lockable = [key for key in self._keys if key.startswith(self._lockable)]
                return await txn._take_locks(lockable[:TXN_KEYS_MAX])
            except Denied:
                self._can_lock_reads = False
        await txn._take_locks(self._written)

    def _will_queue(self, txn: Transaction) -> bool:
        """Whether an attempt takes advisory locks. Those of `next` don't: their callers might never release them."""
        return bool(txn._flags and self._written) and self._failures < OPTIMISTIC_MAX

    async def _pause(self) -> None:
        pause_s = min(PAUSE_S_MAX, PAUSE_S_MIN * 2 ** min(self._failures, 10))
        await asyncio.sleep(pause_s * (0.5 + self._cluster.rng.random() / 2))


async def transact(kv: ClientCore, body: Callable[[Transaction], Awaitable[T]]) -> T:
    """Like `RaftKV.run_transaction`, for modules that have only the client's core."""
    with kv._cluster.span("run_transaction", nests=True):
        return await run_transaction(Attempts(kv._cluster, kv._read), body)


async def run_transaction(attempts: Attempts, body: Callable[[Transaction], Awaitable[T]]) -> T:
    """See `RaftKV.run_transaction`."""
    while True:
        txn = attempts._next_unconfirmed()
        try:
            async with txn:
                await attempts.prepare(txn)
                work = body(txn)
                if not inspect.isawaitable(work):
                    raise TypeError("the asyncio client's run_transaction needs an `async def`; nothing was written")
                return await work
        except (Conflict, Aborted) as error:
            await attempts.failed(txn, error)
        except ExceptionGroup as group:  # from a TaskGroup
            _, others = group.split((Conflict, Aborted))
            if others is not None or not isinstance(txn._error, (Conflict, Aborted)):
                raise
            await attempts.failed(txn, txn._error)
