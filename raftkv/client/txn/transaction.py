"""`Transaction`: records reads, buffers writes, and commits them atomically.

    async with kv.transaction() as txn:
        a, b = await txn.get(b"a"), await txn.get(b"b")
        await txn.put(b"a", b.value)
        await txn.put(b"b", a.value)

The transaction commits at the end of the block, and aborts if the block raises an exception. It is strictly
serializable: a committed transaction takes effect atomically at one point between its start and its end. Before the
commit, its reads may not form a consistent snapshot. Conflict or Aborted means that it lost to a concurrent transaction
and wrote nothing; `RaftKV.run_transaction` then retries automatically.

`core.py` has the read set and the write buffer, and the rules for tasks that share a transaction.
"""

from __future__ import annotations

import asyncio
import contextlib
import sys
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable
from datetime import timedelta
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Any

from raftkv.client.ranges.scan import key_range, strings_in
from raftkv.client.ranges.selection import OMITTED, range_to_delete
from raftkv.client.rpc.cluster import Cluster, ReadAt, is_tracing
from raftkv.client.rpc.retry import Call
from raftkv.client.tasks import gather_ordered
from raftkv.client.txn.advisory_locks import AdvisoryLocks
from raftkv.client.txn.commit import Commit
from raftkv.client.txn.core import CHECKS_AT_ONCE, TransactionCore, TxnPhase
from raftkv.client.txn.locking import Locks
from raftkv.client.txn.scanned import ADVICE, ScanOptions
from raftkv.client.txn.versions import current_versions
from raftkv.client.values import (
    Collection,
    Value,
    Values,
    as_key,
    as_keys,
    as_ttl_ms,
    as_value,
    check_keep_ttl,
    check_step,
    expiring,
    keeping_expiry,
)
from raftkv.machines.counters import incremented
from raftkv.machines.revisions import is_as_read
from raftkv.machines.slots import shard_of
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
    SnapshotLost,
    Timeout,
    TooLarge,
    TooOld,
    Unavailable,
    VersionMismatch,
    WrongType,
)
from raftkv.protocol.limits import ID_BYTES, VALUE_BYTES_MAX
from raftkv.protocol.part_lists import part_of
from raftkv.protocol.parts import Part
from raftkv.protocol.requests.reads import ReadRequest

if TYPE_CHECKING:
    from raftkv.client.recipes.kept_key import KeptKey

CONFLICT_KEYS_MAX = 100
AGE_STEP_S = 1.0
"""How exact ages are: a transaction that asked for its first lock this much earlier than another one surely counts as
the older one."""
_ALL_KEYS = ScanOptions(None, False, True)


class Transaction(TransactionCore):
    """A transaction, created by `RaftKV.transaction`. `timeout_s` is the timeout of each of its requests.

    `age` is the age of an earlier attempt of the transaction, if one requested locks. When two transactions want the
    same lock, the older one gets it. `flags` are the read flags, which only `run_transaction` passes. With flags, the
    reads are also validated when the `with` block ends with an exception or an abort.
    """

    def __init__(self, cluster: Cluster, read: ReadAt, *, age: bytes | None = None, flags: int | None = None) -> None:
        super().__init__(cluster, read, flags)
        self._age = age
        self._guards: dict[KeptKey, None] = {}
        self._commit_ended: asyncio.Event | None = None
        """Exists while the end of the `with` block waits for another task's commit."""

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
    def heartbeat(self) -> asyncio.Task[None] | None:
        """The task that keeps the transaction's locks alive; None while it has no locks."""
        return None if self._locks is None else self._locks.heartbeat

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
        from raftkv.client.txn.copying import Copy

        return len(await Copy.of(source, target, recursive, overwrite, moves=False).within(self))

    async def move(
        self, source: bytes | str, target: bytes | str, *, recursive: bool = False, overwrite: bool = False
    ) -> int:
        """Like `copy`, and delete the source keys at commit."""
        from raftkv.client.txn.copying import Copy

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

    async def _latest(self, key: bytes, get: Callable[[bytes], Awaitable[Value | None]]) -> Value | None:
        await get(key)
        return await get(key)  # doesn't wait, so it sees what another task has written during the first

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

    async def _make_age(self) -> bytes:
        """Return the age for a transaction that asks for its first lock now: the cluster time, and 8 bytes of its ID.

        That time is at most a second old, so that a client that has idled doesn't make its transactions older.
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
