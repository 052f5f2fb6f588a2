"""`Transaction`: records reads, buffers writes, and commits them atomically.

    async with kv.transaction() as txn:
        a, b = await txn.get(b"a"), await txn.get(b"b")
        await txn.put(b"a", b.value)
        await txn.put(b"b", a.value)

The transaction commits at the end of the block, and aborts if the block raises an exception. It is strictly
serializable: a committed transaction takes effect atomically at one point between its start and its end. Before the
commit, its reads may not form a consistent snapshot. Conflict or Aborted means that it lost to a concurrent transaction
and wrote nothing; `RaftKV.run_transaction` then retries automatically.

Tasks may share a transaction. So each call must check that it is still open after every wait, and then make all its
changes without waiting again. Once the transaction isn't open, only its commit may change the phase.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import sys
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable
from datetime import timedelta
from enum import Enum
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Any, NoReturn

from raftkv.client.ranges.groups import Pair
from raftkv.client.ranges.scan import check_limit, key_range, strings_in
from raftkv.client.ranges.selection import OMITTED, range_to_delete
from raftkv.client.rpc.calls import log
from raftkv.client.rpc.cluster import NO_SPAN, Cluster, ReadAt, bad_reply, is_tracing
from raftkv.client.rpc.retry import Call
from raftkv.client.rpc.routing import split_by_group
from raftkv.client.tasks import gather_ordered
from raftkv.client.txn.advisory_locks import AdvisoryLocks, Found
from raftkv.client.txn.commit import Commit
from raftkv.client.txn.locking import Locks
from raftkv.client.txn.scanned import ADVICE, Listing, ScannedRanges, ScanOptions, list_range
from raftkv.client.txn.versions import current_versions
from raftkv.client.values import (
    Collection,
    ExpiringValue,
    Value,
    Values,
    as_key,
    as_keys,
    as_ttl_ms,
    as_value,
    check_keep_ttl,
    check_step,
    decode_value,
    expiring,
    keeping_expiry,
)
from raftkv.machines.counters import incremented
from raftkv.machines.key_ranges import KeyRange
from raftkv.machines.records import has_operations, item_from_wire, value_of
from raftkv.machines.revisions import is_as_read
from raftkv.machines.shard_map import NO_GROUP
from raftkv.machines.slots import key_bytes, shard_of
from raftkv.machines.txids import make_txid
from raftkv.protocol.errors import (
    Aborted,
    BadRequest,
    Busy,
    CommitUnknown,
    Conflict,
    Expired,
    Locked,
    NotAuthenticated,
    OutcomeUnknown,
    RaftKVError,
    SnapshotLost,
    Timeout,
    TooLarge,
    TooOld,
    Unavailable,
    VersionMismatch,
    WrongType,
)
from raftkv.protocol.limits import ID_BYTES, TXN_BYTES_MAX, TXN_KEYS_MAX, VALUE_BYTES_MAX
from raftkv.protocol.part_lists import part_of
from raftkv.protocol.parts import Part, WireItem
from raftkv.protocol.requests.reads import TELL_CONTENDED, TYPED, UNCONFIRMED, Get, Gets, ReadRequest
from raftkv.protocol.runtime.meters import task_meter

if TYPE_CHECKING:
    from opentelemetry.trace import Span

    from raftkv.client.ranges.pins import Pins
    from raftkv.client.recipes.kept_key import KeptKey

CONFLICT_KEYS_MAX = 100
CHECKS_AT_ONCE = 16
KEYS_AT_ONCE = 1_024
"""How many keys one request may read ahead."""
AGE_STEP_S = 1.0
"""How exact ages are: a transaction that asked for its first lock this much earlier than another one surely counts as
the older one."""
_ALL_KEYS = ScanOptions(None, False, True)


class TxnPhase(Enum):
    """The state of a transaction as known to its client."""

    NEW = "not begun"
    OPEN = "open"
    COMMITTING = "being committed"
    COMMITTED = "committed"
    ABORTED = "aborted"
    UNKNOWN = "ended, and nobody knows how"


class Transaction:
    """A transaction, created by `RaftKV.transaction`. `timeout_s` is the timeout of each of its requests.

    `age` is the age of an earlier attempt of the transaction, if one requested locks. When two transactions want the
    same lock, the older one gets it. `flags` are the read flags, which only `run_transaction` passes. With flags, the
    reads are also validated when the `with` block ends with an exception or an abort.
    """

    def __init__(self, cluster: Cluster, read: ReadAt, *, age: bytes | None = None, flags: int | None = None) -> None:
        self._flags = flags or 0
        self._always_validates = flags is not None
        self._is_confirmed = True
        """Whether all reads were linearizable. Otherwise nothing may depend on them before they are validated."""
        self._contended: list[bytes] = []
        """The keys read for which other transactions queue. Writing without queueing would make one of them fail."""
        self._advisory: AdvisoryLocks | None = None
        self._cluster = cluster
        self._read_at = read
        self._age = age
        self._txid = b""
        self._shards = 0
        self._phase = TxnPhase.NEW
        self._error: RaftKVError | None = None
        """Why the transaction was aborted, unless the program itself aborted it."""
        self._versions: dict[bytes, int] = {}
        """The version of each key when it was first read or locked."""
        self._read_together = 0
        """How many keys the first `read_ahead` has read at one instant; 0 if it took several requests. A transaction
        that only reads, and only these, is committed without a check."""
        self._values: dict[bytes, Value | None] = {}
        self._ranges: ScannedRanges | None = None
        self._has_one_atomic_scan = False
        """Whether the only scan was the first read, and took one request. Like `_read_together`, it needs no check."""
        self._pins: Pins | None = None
        """The snapshot that all reads go to, if `run_transaction` has fallen back to one."""
        self._writes: dict[bytes, WireItem] = {}
        self._bytes = 0
        self._keys = 0
        """How many keys are read, locked or written: at most TXN_KEYS_MAX."""
        self._locked: dict[bytes, int] = {}
        """The version of each key when it was locked."""
        self._locks: Locks | None = None
        self._guards: dict[KeptKey, None] = {}
        self._commit_ended: asyncio.Event | None = None
        """Exists while the end of the `with` block waits for another task's commit."""
        self._process = 0
        """The id of the process in which the transaction has begun. It can't go on in the child of a fork."""
        self._span: Span | None = None
        """Lasts from the start to the end. It is never the current span, because these may be in different tasks."""
        self.timeout_s = cluster.timeout_s

    @property
    def txid(self) -> bytes:
        """The transaction's 16-byte ID, as accepted by `RaftKV.txn_status`."""
        if not self._txid:
            raise BadRequest("the transaction has not begun")
        return self._txid

    @property
    def age(self) -> bytes | None:
        """When the transaction, or an earlier attempt of it, first requested a lock; None if it has not yet.

        An age has the format of a txid: the cluster time, followed by 8 random bytes.
        """
        return self._age

    @property
    def phase(self) -> TxnPhase:
        """The transaction's state as known to this client."""
        return self._phase

    @property
    def writes(self) -> bool:
        """Whether the transaction has put, appended or deleted anything so far."""
        return bool(self._writes)

    @property
    def heartbeat(self) -> asyncio.Task[None] | None:
        """The task that keeps the transaction's locks alive; None while it has no locks."""
        return None if self._locks is None else self._locks.heartbeat

    @property
    def keys(self) -> list[bytes]:
        """All keys read, written or locked, ascending."""
        return sorted({*self._versions, *self._writes, *self._locked})

    async def begin(self) -> Transaction:
        """Begin the transaction and assign its ID. Raise Timeout if no controller responds."""
        if not self._try_begin(asyncio.get_running_loop().time()):
            router = self._cluster.router
            call = self._cluster.call("start of a transaction", timeout_s=self.timeout_s, command="begin")
            try:
                shard_map = await router.shard_map(call)
                await router.freshen_cluster_time(call)
            except BaseException as error:
                self._end_span(error)
                raise
            self._open(shard_map.shards)
        return self

    def _try_begin(self, now: float) -> bool:
        """Begin the transaction if that needs no request."""
        self._check_new()
        self._cluster.reset_after_fork()
        if self._span is None and is_tracing():
            from raftkv.client import tracing

            self._span = tracing.start(self._cluster, "transaction")
        if (shard_map := self._cluster.router.fresh_map(now)) is not None:
            self._open(shard_map.shards)
        return shard_map is not None

    def _check_new(self) -> None:
        if self._phase is not TxnPhase.NEW:
            raise BadRequest("the transaction has already begun")

    def _open(self, shards: int) -> None:
        self._check_new()
        self._shards = shards
        self._txid = make_txid(self._cluster.router.cluster_time_ms, self._cluster.rng.getrandbits(64).to_bytes(8))
        self._locks = Locks(self._cluster, self._txid, self)
        self._process = self._cluster.process
        self._phase = TxnPhase.OPEN

    # ---- operations

    async def get(self, key: bytes | str, *, for_update: bool = False) -> Value | None:
        """Return the key's value: the transaction's own write (with version 0), or else the value it first read.

        With `for_update`, lock the key first. Raise Conflict if the key has changed since it was read or locked, and
        WrongType if it holds a collection.
        """
        key = as_key(key)
        if for_update:
            await self.lock(key)
        found = await self._get(key)
        if type(found) is Collection:
            raise WrongType(found.type_name, key)
        return found

    async def get_many(self, keys: Iterable[bytes | str]) -> Values:
        """Like the client's `get_many`, but the values are those that `get` returns, and join the read set."""
        wanted = as_keys(keys)
        with self._traced("get_many", keys=len(wanted)):
            await self.read_ahead(wanted)
            await gather_ordered((self._get(key) for key in wanted if not self.has_read(key)), CHECKS_AT_ONCE)
            return Values([(key, found) for key in wanted if (found := await self.get(key)) is not None])

    async def _get(self, key: bytes) -> Value | None:
        """Read a key of any type. A collection joins the read set, so a WrongType is validated like any other read."""
        self._check_open()
        if key in self._writes and not has_operations(self._writes[key]):
            return self._written(key)
        if key not in self._values:
            await self._read(key)
        return self._values[key]

    def _written(self, key: bytes) -> Value | None:
        item = item_from_wire(self._writes[key])
        if item is None:
            return None
        if item.ttl_ms:
            return ExpiringValue(item.value, 0, item.ttl_ms / 1000)
        if item.expires_ms:
            read = self._values.get(key)
            return ExpiringValue(item.value, 0, None if read is None else read.ttl_s, item.expires_ms)
        return Value(item.value, 0)

    async def read_ahead(self, keys: Iterable[bytes | str]) -> None:
        """Prefetch keys for later `get` calls, using one request for many keys of a group.

        Some keys may be skipped; `get` then reads them on demand.
        """
        self._check_open()
        call = self._call("get", None)
        owners = (await self._cluster.router.shard_map(call)).owners
        wanted: list[bytes] = []
        for key in as_keys(keys):
            if not self.has_read(key) and self._granted(key) is not None:
                await self._read(key)
            elif not self.has_read(key):
                wanted.append(key)
        new = [key for key in wanted if key not in self._versions]
        self._check_room(len([key for key in new if key not in self._writes]), sum(map(len, new)))

        async def ask(some: list[bytes]) -> list[tuple[bytes, Value | None, int]]:
            call, shard = self._call("get", some[0]), shard_of(some[0], self._shards)
            flags = self._flags & TELL_CONTENDED | TYPED
            found = await self._read_at(call, Gets(flags, shard, some), _array)
            answer = [(key, *self._decode(key, one)) for key, one in zip(some, found, strict=False)]
            task_meter.get().note_kept(sum([len(value.value) for _, value, _ in answer if value is not None]))
            return answer

        requests = split_by_group(wanted, lambda key: owners[shard_of(key, self._shards)], KEYS_AT_ONCE)
        with self._traced("read_ahead", keys=len(wanted)) if wanted else NO_SPAN:
            answers = await gather_ordered((ask(some) for gid, some in requests if gid != NO_GROUP), CHECKS_AT_ONCE)
        self._check_open()
        is_first = not self._versions and not self._ranges
        for key, value, version in (one for answer in answers for one in answer):
            if key not in self._values:
                await self._note_version(key, version)
                self._values[key] = value
        if is_first and len(answers) == 1:
            self._read_together = len(self._versions)

    def forget(self, keys: Iterable[bytes | str]) -> None:
        """Remove these keys from the read set, so that the commit doesn't depend on them.

        Use this for prefetched keys whose values were never used. Locked keys and scanned ranges are unaffected.
        """
        if self._phase is not TxnPhase.OPEN:
            return
        were_together = len(self._versions) == self._read_together
        for key in as_keys(keys):
            if key in self._versions and key not in self._locked and not (self._ranges and self._ranges.holds(key)):
                del self._versions[key], self._values[key]
                self._keys -= key not in self._writes
                self._bytes -= len(key)
        self._read_together = len(self._versions) if were_together else 0

    def has_read(self, key: bytes | str) -> bool:
        """Whether `get` can return the key's value without contacting a server."""
        key = key if type(key) is bytes else key_bytes(key)
        return key in self._writes or key in self._values

    async def put(
        self,
        key: bytes | str,
        value: bytes | str,
        *,
        ttl_s: float | timedelta | None = None,
        expires_ms: int | None = None,
        keep_ttl: bool = False,
    ) -> None:
        """Store a value at commit. Raise TooLarge if the value or the transaction exceeds its size limit.

        `ttl_s` is measured from the commit. Otherwise `ttl_s`, `expires_ms` and `keep_ttl` are as in the client's
        `put`. `keep_ttl` reads the key.
        """
        key, value = as_key(key), as_value(value)
        if keep_ttl:
            check_keep_ttl(ttl_s, expires_ms)
            self._write(key, keeping_expiry(value, await self._latest(key, self._get)))
        else:
            self._write(key, expiring(value, ttl_s, expires_ms))

    async def append(self, key: bytes | str, suffix: bytes | str) -> None:
        """Read the value, and store it with `suffix` appended at commit. The key keeps its expiry."""
        key, suffix = as_key(key), as_value(suffix, "the suffix")
        found = await self._latest(key, self.get)
        value = suffix if found is None else found.value + suffix
        if len(value) > VALUE_BYTES_MAX:
            raise TooLarge("the value with the suffix", VALUE_BYTES_MAX)
        self._write(key, keeping_expiry(value, found))

    async def incr(
        self,
        key: bytes | str,
        by: int = 1,
        *,
        ttl_s: float | timedelta | None = None,
        max_ttl_s: float | timedelta | None = None,
    ) -> int:
        """Read the counter, add `by`, and return the sum, which is stored at commit.

        A missing key counts as 0, and gets `ttl_s`. An existing key keeps its expiry. `max_ttl_s` and BadCounter are as
        in the client's `incr`.
        """
        key = as_key(key)
        check_step(by)
        ttl_ms, ttl_ms_max = as_ttl_ms(ttl_s), as_ttl_ms(max_ttl_s, "max_ttl_s")
        found = await self._latest(key, self.get)
        total = incremented(None if found is None else found.value, by)
        value = b"%d" % total
        if ttl_ms_max and not 0 < (ttl_ms if found is None else round((found.ttl_s or 0) * 1000)) <= ttl_ms_max:
            self._write(key, expiring(value, max_ttl_s, None))
        else:
            self._write(key, expiring(value, ttl_s, None) if found is None else keeping_expiry(value, found))
        return total

    async def expire(self, key: bytes | str, ttl_s: float | timedelta | None) -> None:
        """Set the key to expire `ttl_s` after the commit, or never if `ttl_s` is None.

        This reads the key and writes its value back. Raise VersionMismatch if the key doesn't exist.
        """
        key, ttl_ms = as_key(key), as_ttl_ms(ttl_s)
        found = await self._latest(key, self._get)
        if found is None:
            raise VersionMismatch(0, key)
        if type(found) is Collection and found.chunks is not None:
            from raftkv.client.txn.replacing import replace

            replace(self, {key: Collection.of(found.kind, found.chunks, ttl_ms / 1000 or None)})
        elif type(found) is Collection:
            from raftkv.machines.collections.editor import digest_of
            from raftkv.machines.collections.operations import EXPIRE, encode_operations

            self._write(key, [encode_operations([[EXPIRE, ttl_ms]]), digest_of([1])])
            found.ttl_s, found.expires_ms = ttl_ms / 1000 or None, None  # later reads return this object
        else:
            self._write(key, expiring(found.value, ttl_s, None))

    async def delete(self, key: bytes | str) -> None:
        """Delete the key when the transaction commits, whether it exists or not."""
        self._write(as_key(key), None)

    async def scan(
        self,
        prefix: bytes | str = b"",
        *,
        after: bytes | str | None = None,
        limit: int | None = None,
        start: bytes | str | None = None,
        end: bytes | str | None = None,
        reverse: bool = False,
        keys_only: bool = False,
        skipped: Callable[[bytes], object] | None = None,
    ) -> AsyncGenerator[tuple[bytes, Value], None]:
        """Like the client's `scan`, but with the transaction's own writes, and protected against phantoms.

        The commit fails if another client has inserted, changed or deleted a key in the range; with `limit`, up to the
        last key returned. All pairs are fetched at the start, and count towards the transaction's 10,000 keys; beyond
        that, raise TooLarge.
        """
        pairs = await self._scan(key_range(prefix, start, end, after, reverse), ScanOptions(limit, reverse, keys_only))
        for pair in pairs if keys_only else strings_in(pairs, skipped or (lambda key: None)):
            yield pair

    async def count(
        self, prefix: bytes | str = b"", *, start: bytes | str | None = None, end: bytes | str | None = None
    ) -> int:
        """Return the number of keys in the range, including collections. The commit depends on them as in `scan`."""
        return len(await self._scan(key_range(prefix, start, end), _ALL_KEYS))

    async def delete_prefix(
        self,
        prefix: bytes | str = OMITTED,
        *,
        start: bytes | str | None = None,
        end: bytes | str | None = None,
        all: bool = False,
    ) -> int:
        """Like the client's `delete_prefix`, but atomically at commit, which depends on the keys as in `scan`."""
        keys = range_to_delete(prefix, start, end, all)
        listing = await self._list(keys, _ALL_KEYS)
        own = {key: item for key, item in self._writes.items() if keys.holds(key)}  # other tasks may have added some
        unwritten = [key for key in listing.versions if key not in own] if listing else []
        self._write_all(dict.fromkeys([*own, *unwritten]), ADVICE)
        return len(unwritten) + sum(item is not None for item in own.values())

    async def copy(
        self, source: bytes | str, target: bytes | str, *, recursive: bool = False, overwrite: bool = False
    ) -> int:
        """Like the client's `copy`, but with the transaction's own writes. TTLs count from the commit.

        After TargetExists or TooLarge, the transaction has none of the copy's writes.
        """
        from raftkv.client.ranges.copying import Copy

        return len(await Copy.of(source, target, recursive, overwrite, moves=False).within(self))

    async def move(
        self, source: bytes | str, target: bytes | str, *, recursive: bool = False, overwrite: bool = False
    ) -> int:
        """Like `copy`, and delete the source keys at commit."""
        from raftkv.client.ranges.copying import Copy

        return len(await Copy.of(source, target, recursive, overwrite, moves=True).within(self))

    async def lock(self, *keys: bytes | str) -> None:
        """Lock keys against writes by other clients until the transaction ends. Wait for keys that are already locked.

        Raise Locked if the wait times out, Aborted if the transaction has lost its locks to an older transaction, and
        Conflict if a key has changed since this transaction read it.
        """
        wanted = as_keys(keys)
        self._check_open()
        new = [key for key in wanted if key not in self._versions]
        self._check_room(len([key for key in new if key not in self._writes]), sum(map(len, new)))
        with self._traced("lock", wanted[0] if len(wanted) == 1 else None, len(wanted)):
            await self._take_locks(wanted, joins_reads=True)

    async def _take_locks(self, keys: Iterable[bytes], *, joins_reads: bool = False) -> None:
        """Lock keys, shard by shard. They count towards the limits only if they join the read set."""
        self._check_open()
        by_shard: dict[int, list[bytes]] = {}
        for key in sorted(keys):
            by_shard.setdefault(shard_of(key, self._shards), []).append(key)
        if self._age is None and by_shard:
            age = await self._make_age()
            self._check_open()
            self._age = self._age or age
        for shard in sorted(by_shard):
            if unlocked := [key for key in by_shard[shard] if key not in self._locked]:
                await self._lock_at(shard, unlocked)
            for key in by_shard[shard] if joins_reads else ():
                await self._note_version(key, self._locked[key])

    def guard(self, held: KeptKey) -> None:
        """Commit only if `held`, a named lock or kept key of this client, is still held. Otherwise raise LockLost.

        The servers check this atomically with the commit, so a holder that was paused can't write after its successor.
        """
        from raftkv.client.recipes.kept_key import KeptKey

        if not isinstance(held, KeptKey):
            raise TypeError(f"guard needs a lock or kept key of this asyncio client, not {type(held).__name__}")
        self._check_open()
        if held._store._cluster.pool is not self._cluster.pool:
            raise BadRequest("the lock belongs to another client; begin the transaction with the client that holds it")
        held.check()
        self._guards[held] = None

    async def _queue_for(self, keys: list[bytes]) -> None:
        """Wait for advisory locks on the keys."""
        self._advisory = AdvisoryLocks(self._cluster, self._txid)
        await self._advisory.acquire(keys, self.timeout_s)

    async def commit(self) -> None:
        """Apply all writes atomically.

        After Conflict or Aborted, nothing was written and the transaction can be retried. After CommitUnknown, it may
        have committed; call `resolve_txn` to determine the outcome. After any other error, nothing was written. If the
        call is cancelled or interrupted, `phase` reports the transaction's state.

        Concurrent calls that succeed are part of the commit. It does not wait for the others, which raise BadRequest.
        """
        self._check_open()
        self._phase = TxnPhase.COMMITTING
        try:
            with self._traced("commit"):
                await (self._commit_guarded() if self._guards else self._commit())
        except BaseException as error:
            self._end_span(error)
            raise
        finally:
            self._end_span(None)
            if self._commit_ended is not None:
                self._commit_ended.set()

    async def _commit_guarded(self) -> None:
        """Commit as if the transaction had read the key of each guard, at the version that its holder wrote last."""
        unread = [held.key for held in self._guards if held.key not in self._versions]
        self._is_confirmed = False
        try:
            async with contextlib.AsyncExitStack() as pins:
                for held in self._guards:
                    version = await pins.enter_async_context(held._pinned(is_locked=held.key in self._locked))
                    if not is_as_read(self._versions.get(held.key, version), version):
                        raise Conflict([held.key])
                    await self._note_version(held.key, version)
                await self._commit()
        except BaseException as error:
            if self._phase is TxnPhase.COMMITTING:
                await self._abort(error)
            for held in self._guards:
                if isinstance(error, Conflict) and held.key in error.keys:
                    await held._verify()
                    held.check()
            raise
        finally:
            for key in unread:  # a retry must not lock them, which would block renewals
                self._versions.pop(key, None)

    async def _commit(self) -> None:
        locks = self._locks
        assert locks is not None
        ending: Commit | None = None
        try:
            if self._contended and not locks.shards and any(key in self._writes for key in self._contended):
                raise Conflict(sorted(self._contended)[:CONFLICT_KEYS_MAX])
            if self._writes or locks.shards or (self._pins is not None and self._guards):
                parts = self._parts()
                ending = Commit(self._cluster, self._txid, parts, self.timeout_s)
                await self._run(ending)
                if self._advisory is not None:
                    self._advisory.note_commit({part.shard for part in parts})
            elif self._needs_validation():
                await self._check_reads()
        except CommitUnknown:
            self._phase = TxnPhase.UNKNOWN
            locks.end()
            raise
        except BaseException as error:
            if ending is not None and ending.may_have_applied:  # nothing may abort the commit now
                self._phase = TxnPhase.UNKNOWN
                locks.end()
            else:
                await self._abort(error)
            raise
        self._phase = TxnPhase.COMMITTED
        locks.end()

    async def abort(self) -> None:
        """Abort the transaction; nothing is written. Do nothing if it is already aborted."""
        self._check_process()
        if self._phase in (TxnPhase.COMMITTING, TxnPhase.COMMITTED, TxnPhase.UNKNOWN):
            raise BadRequest(f"the transaction can't be aborted: it is {self._phase.value}")
        await self._abort(None)
        self._end_span(self._error)

    async def __aenter__(self) -> Transaction:
        return await self.begin()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, where: TracebackType | None
    ) -> None:
        self._check_process()
        try:
            if self._phase is TxnPhase.COMMITTING and (kind is None or issubclass(kind, Exception)):
                await self._wait_for_commit()
            if kind is None and self._phase is TxnPhase.OPEN:
                await self.commit()
            elif kind is None and self._error is not None:
                await self.abort()
                raise self._error
            elif self._phase in (TxnPhase.OPEN, TxnPhase.ABORTED):
                self._phase = TxnPhase.ABORTED
                try:
                    if self._always_validates and self._needs_validation() and _may_reveal_reads(error):
                        await self._check_reads()
                finally:
                    self._end_span(sys.exception() or error)
                    await self.abort()
        finally:
            if self._advisory is not None:
                self._advisory.release()
            if self._pins is not None:
                await self._pins.release()

    # ---- inside

    async def _wait_for_commit(self) -> None:
        """Wait for another task's commit, so that the outcome is final when the `with` block ends."""
        self._commit_ended = self._commit_ended or asyncio.Event()
        await self._commit_ended.wait()
        if self._phase is TxnPhase.UNKNOWN:
            raise CommitUnknown(self._txid, "the task that was committing it was cancelled, or got no reply")
        if self._phase is TxnPhase.ABORTED and self._error is None:
            self._error = Aborted("the task that was committing it was cancelled")

    def _traced(self, name: str, key: bytes | None = None, keys: int = 0) -> contextlib.AbstractContextManager[object]:
        """Like `Cluster.span`, for a step that sends requests. Its span is a child of the transaction's."""
        if self._span is None:
            return NO_SPAN
        from raftkv.client import tracing

        return tracing.current(tracing.start(self._cluster, name, key, keys, self._span))

    def _end_span(self, error: BaseException | None) -> None:
        span, self._span = self._span, None
        if span is not None:
            from raftkv.client import tracing

            tracing.end(span, error)

    async def _latest(self, key: bytes, get: Callable[[bytes], Awaitable[Value | None]]) -> Value | None:
        await get(key)
        return await get(key)  # doesn't wait, so it sees what another task has written during the first

    def _call(self, name: str, key: bytes | None) -> Call:
        return self._cluster.call(name, key, timeout_s=self.timeout_s)

    def _check_process(self) -> None:
        """If this is the child of a fork, end its copy of the parent's transaction.

        No server hears of that: the parent may still commit the transaction.
        """
        if self._phase is TxnPhase.OPEN and self._process != os.getpid():
            self._phase = TxnPhase.ABORTED
            self._error = BadRequest(
                "the transaction belongs to the process that began it; begin a new transaction in this process"
            )
            self._locks = Locks(self._cluster, self._txid, self)
            self._advisory, self._always_validates, self._span = None, False, None

    def _check_open(self) -> None:
        if self._phase is TxnPhase.OPEN and self._process == os.getpid():
            return
        self._check_process()
        if self._error is not None:
            raise self._error
        raise BadRequest(f"the transaction is {self._phase.value}; it accepts no further operations")

    def _check_room(self, keys: int, size_bytes: int, advice: str = "") -> None:
        """Raise TooLarge unless the transaction has room for so many more keys and bytes.

        A key that is read and written counts once, but its bytes count for the read and for the write.
        """
        if self._keys + keys > TXN_KEYS_MAX:
            raise TooLarge("the number of the transaction's keys", TXN_KEYS_MAX, advice=advice)
        if self._bytes + size_bytes > TXN_BYTES_MAX:
            raise TooLarge("the transaction", TXN_BYTES_MAX, advice=advice)

    def _write(self, key: bytes, item: WireItem) -> None:
        self._check_open()
        size_bytes = len(value_of(item) or b"")
        if key in self._writes:
            size_bytes -= len(value_of(self._writes[key]) or b"")
            self._check_room(0, size_bytes)
        else:
            size_bytes += len(key)
            new = key not in self._versions
            self._check_room(new, size_bytes)
            self._keys += new
        self._writes[key] = item
        self._bytes += size_bytes

    def _write_all(self, items: dict[bytes, WireItem], advice: str = "", *, dry_run: bool = False) -> None:
        """Like `_write`, but write none of the items unless there is room for all."""
        self._check_open()
        new = items.keys() - self._writes.keys()
        keys = len(new.difference(self._versions))
        size_bytes = sum(map(len, new)) + _value_bytes(items.values())
        size_bytes -= _value_bytes([self._writes[key] for key in items.keys() & self._writes.keys()])
        self._check_room(keys, size_bytes, advice)
        if not dry_run:
            self._writes.update(items)
            self._keys += keys
            self._bytes += size_bytes

    def _copies(self) -> dict[bytes, Collection]:
        """Return the collections that the transaction writes whole."""
        written = ((key, self._values.get(key)) for key, item in self._writes.items() if has_operations(item))
        return {key: found for key, found in written if type(found) is Collection and found.chunks is not None}

    async def _read(self, key: bytes, found: Found | None = None) -> None:
        """Add a key to the read set. `found` is the reply, if the caller has made the request."""
        if key not in self._versions:
            self._check_room(key not in self._writes, len(key))
        value, version = found or self._granted(key) or await self._fetch(key)
        if self._phase is not TxnPhase.OPEN:  # the process is still the same, and asking for it is a system call
            self._check_open()
        if self._flags & UNCONFIRMED:
            self._is_confirmed = False
        if key not in self._values:  # else somebody else has read it meanwhile
            task_meter.get().note_kept(0 if value is None else len(value.value))
            await self._note_version(key, version)
            self._values[key] = value

    async def _fetch(self, key: bytes) -> Found:
        call, shard, flags = self._call("get", key), shard_of(key, self._shards), self._flags | TYPED
        with self._traced("get", key):
            return await self._read_at(call, Get(flags, shard, key), partial(self._decode, key))

    async def _scan(self, keys: KeyRange, options: ScanOptions) -> list[Pair]:
        """Return a range's pairs of all types, with the writes that this transaction has made before the call."""
        listing = await self._list(keys, options)
        return listing.visible if listing else []

    async def _list(self, keys: KeyRange, options: ScanOptions) -> Listing | None:
        """Add a range and its keys to the read set. Return None if the arguments select nothing."""
        self._check_open()
        check_limit(options.limit)
        if keys.is_empty or options.limit == 0:
            return None
        own = [key for key, item in self._writes.items() if keys.holds(key) and not has_operations(item)]
        written = {key: self._written(key) for key in own}
        written.update((key, found) for key, found in self._copies().items() if keys.holds(key))
        with self._traced("scan", keys.prefix):
            listing = await list_range(self._cluster, self._read_at, self.timeout_s, keys, options, written)
        self._check_open()
        is_first = not self._versions and not self._ranges
        before = self._ranges or ScannedRanges()
        try:
            ranges = before.plus(listing.scanned, sorted(listing.versions))
        except Conflict as conflict:
            await self._fail(conflict)
        range_bytes = ranges.size_bytes - before.size_bytes
        new = [key for key in listing.versions if key not in self._versions]
        self._check_room(sum(key not in self._writes for key in new), sum(map(len, new)) + range_bytes, ADVICE)
        self._ranges = ranges
        self._bytes += range_bytes
        for key, version in listing.versions.items():
            await self._note_version(key, version)
        for key, value in listing.values.items():
            self._values.setdefault(key, value)
        self._has_one_atomic_scan = is_first and listing.is_atomic
        if self._has_one_atomic_scan:
            self._read_together = len(self._versions)
        return listing

    async def _read_from_snapshot(self) -> None:
        """Send all reads to a new snapshot. They then need validation only if the transaction writes."""
        from raftkv.client.ranges.pins import pin

        pins = self._pins = await pin(self._cluster, self.timeout_s)

        async def read(call: Call, request: ReadRequest, decode: Callable[[Any], Any]) -> Any:
            try:
                return await pins.read(call, request, decode)
            except SnapshotLost as lost:
                reason = lost.reason
            await self._fail(Aborted(f"its snapshot was lost: {reason}"))

        self._read_at = read

    def _needs_validation(self) -> bool:
        """Whether the reads may be stale, or not of one instant."""
        if self._pins is not None:
            return False
        if self._ranges and (not self._has_one_atomic_scan or len(self._versions) > self._read_together):
            return True
        return not self._is_confirmed or len(self._versions) > max(1, self._read_together)

    def _granted(self, key: bytes) -> Found | None:
        """Return what the key held when its advisory lock was granted, if that is usable for a read."""
        if self._advisory is None or not self._flags & UNCONFIRMED or key in self._locked:
            return None
        return self._advisory.values.get(key)

    def _decode(self, key: bytes, body: Any) -> Found:
        if type(body) is list and len(body) == 2:
            is_contended, answer = body
            if is_contended is True:
                self._contended.append(key)
                self._is_confirmed = False
                return decode_value(answer)
        return decode_value(body)

    async def _note_version(self, key: bytes, version: int) -> None:
        """Keep the version at which a key was first read. Raise Conflict if it has changed: the commit would fail."""
        if key not in self._versions:
            new = key not in self._writes
            self._check_room(new, len(key))
            self._keys += new
            self._bytes += len(key)
            self._versions[key] = version
        elif not is_as_read(self._versions[key], version):
            await self._fail(Conflict([key]))

    async def _make_age(self) -> bytes:
        """Return the age for a transaction that asks for its first lock now: the map time, and 8 bytes of its id.

        The map time in it is at most a second old, so that a client that has idled doesn't make its transactions older.
        """
        router = self._cluster.router
        await router.freshen_cluster_time(self._call("age of a transaction", None), AGE_STEP_S)
        return make_txid(router.cluster_time_ms, self._txid[ID_BYTES // 2 :])

    async def _lock_at(self, shard: int, keys: list[bytes]) -> None:
        assert self._locks is not None
        assert self._age is not None
        try:
            versions = await self._locks.take(shard, keys, self._age, self.timeout_s)
        except (Aborted, Expired) as error:
            await self._fail(TooOld(error.reason) if isinstance(error, Expired) else error)
        self._check_open()
        self._locked.update(zip(keys, versions, strict=True))

    def _lost(self, error: RaftKVError) -> None:
        """Take note that the transaction has lost its locks, as the heartbeat found out: it is aborted."""
        if self._phase is TxnPhase.OPEN:
            self._error = error  # first, because the blocking client checks the phase in another thread
            self._phase = TxnPhase.ABORTED
            log(logging.INFO, "a transaction lost its locks: %s", str(error))

    async def _fail(self, error: RaftKVError) -> NoReturn:
        """Abort the transaction, and raise `error`. Leave the transaction alone if another task is ending it."""
        if error is not self._error:  # the heartbeat has aborted it, but not released the other locks
            self._check_open()
        await self._abort(error)
        self._end_span(error)
        raise error

    async def _abort(self, error: BaseException | None) -> None:
        """End the transaction as aborted; it has certainly not written anything."""
        if isinstance(error, RaftKVError):
            self._error = error
        self._phase = TxnPhase.ABORTED
        if self._locks is not None:
            await self._locks.release()

    async def _run(self, ending: Commit) -> None:
        try:
            await ending.run()
        except CommitUnknown as error:
            if self._writes:
                raise
            text = f"commit of transaction {self._txid.hex()}, which writes nothing: {error.problem}"
            raise Timeout(text, details=error.details._replace(command="", sought="")) from None

    def _parts(self) -> list[Part]:
        """Return what the transaction reads and writes in each shard.

        A shard where it only holds a lock, or may hold one, gets an empty part, which releases the lock.
        """
        assert self._locks is not None
        parts = {shard: Part(shard, [], []) for shard in self._locks.shards}
        for key in sorted(self._versions):
            part_of(parts, shard_of(key, self._shards)).reads.append((key, self._versions[key]))
        for key in sorted(self._writes):
            part_of(parts, shard_of(key, self._shards)).writes.append((key, self._writes[key]))
        for shard, ranges in self._ranges.by_shard(self._shards).items() if self._ranges else ():
            part_of(parts, shard).ranges = ranges
        return [parts[shard] for shard in sorted(parts)]

    async def _check_reads(self) -> None:
        """Validate the reads of a transaction that writes nothing. Raise Conflict if a version has changed.

        If no version has changed, all values were there together at one instant. Nothing is logged.
        """
        new_call = partial(self._call, "validation of a transaction's reads", None)
        current = await current_versions(self._cluster, self._read_at, new_call, sorted(self._versions), self._shards)
        conflicts = sorted(key for key, version in current.items() if version != self._versions[key])
        if conflicts:
            raise Conflict(conflicts[:CONFLICT_KEYS_MAX])
        if self._ranges:
            await self._ranges.check(self._cluster, self._read_at, self.timeout_s)


def _may_reveal_reads(error: BaseException | None) -> bool:
    """Whether the end of a block, with this error or with none, may depend on the values that it has read."""
    if isinstance(error, (Conflict, Aborted, Unavailable, OutcomeUnknown, Busy, Locked, NotAuthenticated)):
        return False
    return error is None or isinstance(error, Exception)


def _array(body: Any) -> list[object]:
    if type(body) is not list:
        raise bad_reply("a get")
    return body


def _value_bytes(items: Iterable[WireItem]) -> int:
    return sum([len(item if type(item) is bytes else value_of(item) or b"") for item in items])
