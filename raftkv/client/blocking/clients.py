"""`SyncRaftKV` and `SyncControllers`: the blocking SDK. Each object has its own event loop.

The objects are thread-safe, but a transaction or scan belongs to one thread. In a thread that runs an event loop, as in
a notebook, a call blocks that loop. A signal handler's exception cancels only the main thread's request, and reaches
the caller. Ctrl-C raises `Interrupted` instead if a write may have been applied. The object remains usable afterwards,
and after a fork, where the child's copy becomes an independent client.
"""

from __future__ import annotations

import copy
import os
import random
from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from datetime import datetime, timedelta
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Literal, Self, TypeVar, overload

from raftkv.client import writes
from raftkv.client.admin.controllers import Controllers, Status
from raftkv.client.admin.members import MemberChange
from raftkv.client.batches import BulkWrite, ByKey, Pairs, chunks, items_of
from raftkv.client.blocking.runner import Runner
from raftkv.client.blocking.scans import blocking_items, blocking_scan
from raftkv.client.blocking.shortcut import Shortcut, value_in
from raftkv.client.kv import RaftKV
from raftkv.client.ranges.scan import key_range
from raftkv.client.ranges.selection import OMITTED
from raftkv.client.rpc.cluster import TIMEOUT_S_DEFAULT, is_tracing
from raftkv.client.values import Value, Values, as_key, as_keys, expiring
from raftkv.protocol.errors import Interrupted, RaftKVError
from raftkv.protocol.member_messages import MemberOp

if TYPE_CHECKING:
    import ssl

    from raftkv.client.admin.losses import Forecast
    from raftkv.client.admin.users import UserChange, Users
    from raftkv.client.blocking.snapshots import SyncSnapshot
    from raftkv.client.blocking.transactions import SyncTransaction
    from raftkv.client.blocking.watch import SyncKeptKey, SyncLock, SyncWatch
    from raftkv.client.recipes.observers import Leader
    from raftkv.client.txn.status import TxnStatus
    from raftkv.client.undo.changes import PastChange
    from raftkv.client.undo.prefixes import Undone
    from raftkv.client.undo.rules import Retention
    from raftkv.machines.shard_map import ShardMap
    from raftkv.protocol.credentials import ClusterKey

T = TypeVar("T")


class SyncRaftKV:
    """The blocking client of the store, created by `raftkv.connect`. It is thread-safe and fork-safe.

    `controllers` lists "HOST:PORT" addresses. `timeout_s` is the timeout of each request; a scan makes one request per
    page. `reads='follower'` spreads reads over all replicas; follower reads are also linearizable, but somewhat slower.
    `rng` is for tests only: it generates the client ID, which must otherwise be unpredictable.

    `user` and `password` log in; a password alone is that of the user "default", and a user alone needs a client
    certificate in `ssl`. Alternatively, `cluster_key` is the daemons' key or its path, and grants all permissions.
    Without `ssl`, a secret is sent only to loopback addresses, unless `insecure` is true; its default is
    RAFTKV_INSECURE. Other addresses raise TlsRequired.

    `trace_keys` adds keys to OpenTelemetry spans.

    Keys and values are bytes, or str, which is encoded as UTF-8. Results are bytes. Durations are seconds, or a
    `timedelta`.
    """

    def __init__(
        self,
        controllers: Sequence[str],
        *,
        timeout_s: float | timedelta = TIMEOUT_S_DEFAULT,
        ssl: ssl.SSLContext | None = None,
        rng: random.Random | None = None,
        reads: Literal["leader", "follower"] = "leader",
        user: str | None = None,
        password: str | None = None,
        cluster_key: ClusterKey | str | os.PathLike[str] | None = None,
        insecure: bool | None = None,
        trace_keys: bool = False,
    ) -> None:
        self._kv = RaftKV(
            controllers,
            timeout_s=timeout_s,
            ssl=ssl,
            rng=rng,
            reads=reads,
            user=user,
            password=password,
            cluster_key=cluster_key,
            insecure=insecure,
            trace_keys=trace_keys,
        )
        self._kv._cluster.router.is_blocking = True
        self._runner = Runner(self._kv)
        self._shortcut = Shortcut(self._kv, self._runner)

    def with_timeout(self, seconds: float | timedelta) -> Self:
        """Return a view of this client with another timeout for each request, as in `kv.with_timeout(0.5).get(key)`.

        A view is cheap, and has all methods. It shares the client's connections, so closing it closes the client.
        """
        view = copy.copy(self)
        view._kv = self._kv.with_timeout(seconds)
        view._shortcut = self._shortcut.view_for(view._kv)
        return view

    def ping(self) -> bool:
        """Return True if the controllers respond and accept the login; else raise, for example Timeout.

        This doesn't contact the groups. To check the group of a key, `get` the key.
        """
        return self._runner.run(self._kv.ping())

    def get(self, key: bytes | str, *, at_version: int | None = None) -> Value | None:
        """Return the key's value and version, or None if it doesn't exist. The read is atomic and linearizable.

        Raise WrongType if a Redis client has stored a collection under the key. So do `append`, `incr` and `cas`.

        With `at_version`, return the value that the key had at that version, or raise NotRetained; see `retain`.
        """
        key = as_key(key)
        if at_version is not None:
            return self._runner.run(self._kv.get(key, at_version=at_version))
        if not is_tracing():  # cheaper than an empty span
            return self._shortcut.read(key, 0, value_in, self._kv.get)
        with self._kv._cluster.span("get", key):
            return self._shortcut.read(key, 0, value_in, self._kv.get)

    def put(
        self,
        key: bytes | str,
        value: bytes | str,
        *,
        if_version: int | None = None,
        ttl_s: float | timedelta | None = None,
        expires_ms: int | None = None,
        keep_ttl: bool = False,
    ) -> int:
        """Store a value atomically, and return its version.

        If `if_version` is given, the key must be at that version (0 means absent); otherwise raise VersionMismatch.

        The value expires `ttl_s` seconds after the write, or at the `expires_ms` of a value that was read. `keep_ttl`
        keeps the key's current expiry, if it still exists. With none of these the value never expires, even if the
        previous one had an expiry.
        """
        return self._write(writes.put(key, value, if_version, ttl_s, expires_ms, keep_ttl))

    def append(self, key: bytes | str, suffix: bytes | str, *, if_version: int | None = None) -> int:
        """Atomically append `suffix` to the value, keeping its expiry. Return the new version.

        A missing key is created with the value `suffix`. `if_version` is as in `put`.
        """
        return self._write(writes.append(key, suffix, if_version))

    def incr(
        self,
        key: bytes | str,
        by: int = 1,
        *,
        ttl_s: float | timedelta | None = None,
        max_ttl_s: float | timedelta | None = None,
    ) -> int:
        """Atomically add `by`, which may be negative, to the key's counter. Return the new value.

        A counter is a signed 64-bit decimal integer, such as b"42". A missing key counts as 0, and an existing key
        keeps its expiry: `ttl_s` applies only if this call creates the key. Raise BadCounter if the value is not a
        counter, or if the sum would overflow.

        If the key would have no TTL afterwards, or a longer one than `max_ttl_s`, it gets that. Use this for a rate
        limit, whose counter must always expire.
        """
        return self._write(writes.incr(key, by, ttl_s, max_ttl_s))

    def expire(self, key: bytes | str, ttl_s: float | timedelta | None, *, if_version: int | None = None) -> int:
        """Atomically set the key to expire in `ttl_s` seconds, or never if `ttl_s` is None. Return its new version.

        The value is not transferred, however large it is. Raise VersionMismatch if the key doesn't exist or isn't at
        `if_version`.
        """
        return self._write(writes.expire(key, ttl_s, if_version))

    def delete(self, key: bytes | str, *, if_version: int | None = None) -> bool:
        """Delete the key atomically. Return whether it existed. `if_version` is as in `append`."""
        return self._write(writes.delete(key, if_version))

    def cas(self, key: bytes | str, expected: bytes | str, new: bytes | str, *, keep_ttl: bool = False) -> int:
        """Atomically set the value to `new` if it is `expected`, else raise CasMismatch. Return the new version.

        This removes the key's expiry, unless `keep_ttl` is true, as in `put`.
        """
        return self._write(writes.cas(key, expected, new, keep_ttl))

    def get_many(self, keys: Iterable[bytes | str], *, atomic: bool = True) -> Values:
        """Return a dict of the keys that exist and their values, in the order of `keys`.

        The dict's keys are bytes, but lookups also accept str. Raise WrongType if one of them holds a collection.

        The read is atomic: it never shows part of a transaction. Keys of several groups take a second round trip. After
        repeated conflicts, or for more than 10,000 keys, this takes a `snapshot`, or raises Unavailable if it can't.
        With `atomic=False` each key is read linearizably, but a transaction may commit between two reads.
        """
        wanted = as_keys(keys)  # an iterator runs here: it may use the client
        return self._runner.run(self._kv.get_many(wanted, atomic=atomic))

    def existing(self, keys: Iterable[bytes | str], *, atomic: bool = True) -> set[bytes]:
        """Return the subset of `keys` that exist, whatever their types. This is atomic, as `get_many` is."""
        return self._runner.run(self._kv.existing(as_keys(keys), atomic=atomic))

    @overload  # given the union, mypy rejects a dict literal that mixes bytes and str
    def put_many(self, mapping: ByKey[bytes | str], *, ttl_s: float | timedelta | None = None) -> None: ...
    @overload
    def put_many(self, mapping: Pairs, *, ttl_s: float | timedelta | None = None) -> None: ...
    def put_many(self, mapping: ByKey[bytes | str] | Pairs, *, ttl_s: float | timedelta | None = None) -> None:
        """Store any number of keys, from a mapping or an iterable of (key, value). `ttl_s` applies to every value.

        An iterable is consumed a few megabytes ahead of the writes. If a key occurs twice, the later value wins.

        This is not atomic: keys are written in batches. After OutcomeUnknown or an error in the input, any subset of
        the keys may have been stored, and it is safe to repeat the call. For an atomic write, use `commit_if`.
        """
        expiring(b"", ttl_s, None)
        with BulkWrite("put_many") as bulk:
            try:
                for chunk in chunks(mapping):  # an iterator runs here: it may use the client
                    self._runner.run(self._kv._put_chunk(bulk, chunk, ttl_s))
            except KeyboardInterrupt:
                if bulk.has_begun:
                    raise Interrupted(bulk.name) from None
                raise

    def commit_if(self, versions: ByKey[int], writes: ByKey[bytes | str | None]) -> None:
        """Atomically apply `writes` if every key in `versions` is at the given version (0 means absent).

        A value of None deletes the key. If a version differs, write nothing and raise VersionMismatch with that `key`.
        This is a transaction, with the same limits and errors as `run_transaction`.
        """
        self._runner.run(self._kv.commit_if(dict(items_of(versions, "versions")), dict(items_of(writes, "writes"))))

    def scan(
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
    ) -> Generator[tuple[bytes, Value], None, None]:
        """Yield (key, value) for up to `limit` keys that begin with `prefix`, in byte order or in `reverse`.

        `start` is an inclusive lower bound, and `end` an exclusive upper bound. `after` continues an earlier scan after
        that key, in either direction. Pages are fetched lazily, and the client may make other requests during the scan.
        This is not atomic: for a consistent result, scan in a `snapshot` or a transaction.

        Keys that hold collections are left out, and don't count towards `limit`. `skipped` is called with each of them.
        With `keys_only` they are included, and values are empty.
        """
        keys = key_range(prefix, start, end, after, reverse)
        yield from blocking_scan(self._runner, self._kv, keys, limit, reverse, keys_only, skipped)

    def ls(
        self,
        prefix: bytes | str = b"",
        *,
        delimiter: bytes | str | None = None,
        after: bytes | str | None = None,
        limit: int | None = None,
    ) -> Generator[bytes, None, None]:
        """Yield the names one level below `prefix`, in byte order, like the entries of a directory.

        A name is a key of any type, cut after the first delimiter that follows the prefix. `/` and `:` are both
        delimiters unless `delimiter` is given. A name costs at most one seek in each shard, however many keys are
        below it. This is not atomic. `after` and `limit` are as in `scan`, but apply to names.
        """
        batches = self._kv._names(prefix, delimiter, after, limit)
        for each in blocking_items(self._runner, self._kv, "ls", prefix, batches):
            yield each.name

    def count(
        self,
        prefix: bytes | str = b"",
        *,
        start: bytes | str | None = None,
        end: bytes | str | None = None,
        progress: Callable[[int], object] | None = None,
    ) -> int:
        """Return the number of keys that begin with `prefix`. The servers count them in slices, which is not atomic.

        A collection counts as one key. `start` and `end` are as in `scan`. `progress` is called periodically with the
        count so far. It must not use the client.
        """
        return self._runner.run(self._kv.count(prefix, start=start, end=end, progress=self._runner.in_caller(progress)))

    def delete_prefix(
        self,
        prefix: bytes | str = OMITTED,
        *,
        start: bytes | str | None = None,
        end: bytes | str | None = None,
        all: bool = False,
        progress: Callable[[int], object] | None = None,
    ) -> int:
        """Delete the keys that begin with `prefix`, and return their number.

        An empty prefix or bound raises BadRequest. `all=True` deletes all keys, and bounds alone delete a range.

        This is not atomic: keys are deleted in batches, and a key created concurrently may remain. After OutcomeUnknown
        some keys may have been deleted, and it is safe to repeat the call. The other arguments are as in `count`.
        """
        progress = self._runner.in_caller(progress)
        return self._runner.run(self._kv.delete_prefix(prefix, start=start, end=end, all=all, progress=progress))

    def copy(
        self,
        source: bytes | str,
        target: bytes | str,
        *,
        recursive: bool = False,
        overwrite: bool = False,
        batches: bool = False,
        progress: Callable[[int], object] | None = None,
    ) -> int:
        """Atomically copy a key of any type with its TTL, or with `recursive` all keys that begin with `source`.

        Return the number of copied keys, which is 0 if there is no source. Unless `overwrite` is true, raise
        TargetExists if one of the new keys exists. Raise BadRequest if one prefix begins with the other.

        This is a transaction, so it raises TooLarge beyond 5,000 keys or 8 MiB. With `batches` there is no such limit,
        but only each batch is atomic. Repeat the call to resume it: targets that equal their sources are skipped.
        `progress` is then as in `count`.
        """
        call = partial(self._kv.copy, source, target, recursive=recursive, overwrite=overwrite, batches=batches)
        return self._runner.run(call(progress=self._runner.in_caller(progress)))

    def move(
        self,
        source: bytes | str,
        target: bytes | str,
        *,
        recursive: bool = False,
        overwrite: bool = False,
        batches: bool = False,
        progress: Callable[[int], object] | None = None,
    ) -> int:
        """Like `copy`, and delete the source keys. Each is deleted atomically with the write of its target.

        A concurrent write under `source` is never lost: it is either moved, or stays where it was written.
        """
        call = partial(self._kv.move, source, target, recursive=recursive, overwrite=overwrite, batches=batches)
        return self._runner.run(call(progress=self._runner.in_caller(progress)))

    def snapshot(self) -> SyncSnapshot:
        """Return an atomic, read-only view of all keys, of any size. Use it as a context manager.

        The snapshot is taken when the block is entered, and includes every write that was acknowledged before. With
        several groups that briefly pauses writes, and needs coordinators. A read raises SnapshotLost if a replica that
        holds the snapshot has restarted.
        """
        from raftkv.client.blocking.snapshots import SyncSnapshot

        return SyncSnapshot(self._kv.snapshot(), self._runner)

    def retain(self, prefix: bytes | str, keep_s: float | timedelta | None, *, all: bool = False) -> bool:
        """Record what each change of the keys with `prefix` replaces, and keep that for `keep_s`. This needs `admin`.

        None deletes the rule and its records. Return whether the rule existed. Only changes after the call can be
        undone. An empty prefix needs `all=True`. This is not atomic: after OutcomeUnknown, repeat it.
        """
        return self._runner.run(self._kv.retain(prefix, keep_s, all=all))

    def retention(self, prefix: bytes | str = b"") -> list[Retention]:
        """Return the retention rules that apply to some or all keys with `prefix`, in order. This is not atomic."""
        return self._runner.run(self._kv.retention(prefix))

    def changes(
        self,
        prefix: bytes | str = b"",
        *,
        key: bytes | str | None = None,
        since: datetime | timedelta | float | None = None,
        limit: int | None = None,
    ) -> Generator[PastChange, None, None]:
        """Yield up to `limit` retained changes of `key`, or of the keys with `prefix`, newest first.

        An empty prefix stands for all retained prefixes. `since` is inclusive: a `datetime` with a time zone, a
        `timedelta` that means so long ago, or Unix seconds. Raise NotRetained if no rule covers the keys that far back.
        This is not atomic.
        """
        batches = self._kv._changes(prefix, key, since, limit)
        yield from blocking_items(self._runner, self._kv, "changes", prefix, batches)

    def undo(self, key: bytes | str, *, to_version: int | None = None, with_ttl: bool = False) -> Value | None:
        """Atomically undo the key's last change, or restore its value at `to_version`. Return the key's new value.

        The undo is a new write, which can be undone too. Raise NotRetained if the old value isn't retained, and
        UndoConflict if the key changes meanwhile. Raise UndoRefused for a collection, and, unless `with_ttl` is true,
        if a key with a TTL would be recreated or deleted, or lose a renewal: it may be a lock. The original deadline
        applies.
        """
        return self._runner.run(self._kv.undo(key, to_version=to_version, with_ttl=with_ttl))

    def undo_prefix(
        self,
        prefix: bytes | str = OMITTED,
        *,
        since: datetime | timedelta | float,
        until: datetime | timedelta | float | None = None,
        all: bool = False,
        skip: bool = False,
        with_ttl: bool = False,
        dry_run: bool = False,
        progress: Callable[[int], object] | None = None,
    ) -> Undone:
        """Undo the changes of the keys with `prefix` from `since` on, and up to `until`. No transaction is split.

        The times are as in `changes`. Raise UndoRefused if one of the keys changed again after `until`, or can't be
        undone as in `undo`, or if a collection may have changed. `skip` leaves such keys alone instead, which can split
        transactions. `dry_run` only counts. An empty prefix raises BadRequest; `all=True` undoes all keys.

        This is atomic up to 10,000 keys and 8 MiB, if it replaces at most 16 MiB, and otherwise writes batches. To
        resume those, repeat the call with the same absolute times: keys that already have their old values are left
        alone. `progress` is as in `count`.
        """
        call = partial(self._kv.undo_prefix, prefix, since=since, until=until, skip=skip, with_ttl=with_ttl)
        return self._runner.run(call(all=all, dry_run=dry_run, progress=self._runner.in_caller(progress)))

    def watch(
        self,
        prefix: bytes | str = b"",
        *,
        key: bytes | str | None = None,
        initial: bool = False,
        after: str | None = None,
        keys_only: bool = False,
        keep_waiting: bool = False,
    ) -> SyncWatch:
        """Return a stream of the changes of `key`, or of all keys with `prefix`. Use it as a context manager.

        It yields `Changes`, `Reset`, `Synced` and `Progress`. Every committed change is delivered, in order per shard,
        or else a `Reset` and the current pairs are. The watch begins when it is entered, or after the event whose token
        is `after`. With `initial` and no token, it first lists the current pairs. `keys_only` omits values.
        With `keep_waiting`, a watch that has started waits through outages of any length, instead of raising.
        """
        from raftkv.client.blocking.watch import SyncWatch

        watch = self._kv.watch(
            prefix, key=key, initial=initial, after=after, keys_only=keys_only, keep_waiting=keep_waiting
        )
        return SyncWatch(watch, self._runner)

    def lock(
        self, name: bytes | str, *, ttl_s: float | timedelta = 10.0, wait_s: float | timedelta | None = None
    ) -> SyncLock:
        """Return the lock with this name, which is a key. Use it as a context manager.

        Entering waits until the lock is free, or raises LockTimeout after `wait_s`. The lock is renewed in the
        background, and expires `ttl_s` after its holder has died. A paused holder may not notice in time that it has
        lost the lock, so protect resources with `fence`, or with a transaction's `guard`.
        """
        from raftkv.client.blocking.watch import SyncLock

        return SyncLock(self._kv.lock(name, ttl_s=ttl_s, wait_s=wait_s), self._runner)

    def campaign(
        self,
        name: bytes | str,
        value: bytes | str,
        *,
        ttl_s: float | timedelta = 10.0,
        wait_s: float | timedelta | None = None,
    ) -> SyncLock:
        """Like `lock`, but publish `value` to `observe` while holding the lock: the holder is the election's leader."""
        from raftkv.client.blocking.watch import SyncLock

        return SyncLock(self._kv.campaign(name, value, ttl_s=ttl_s, wait_s=wait_s), self._runner)

    def observe(self, name: bytes | str) -> Generator[Leader | None, None, None]:
        """Yield the election's current leader, or None if it has none, and then each change. Raise as `watch` does."""
        from raftkv.client.recipes.observers import Leaders

        leaders = Leaders(as_key(name, "name"))
        watch = self.watch(key=name, initial=True).__enter__()
        try:
            for event in watch:
                yield from leaders.take(event)
        except GeneratorExit:  # no cleanup, as in `scan`; a dropped watch stops within a second
            raise
        except BaseException:
            watch.close()
            raise

    def keep(self, key: bytes | str, value: bytes | str, *, ttl_s: float | timedelta = 10.0) -> SyncKeptKey:
        """Return a context manager that stores the pair, keeps it from expiring, and deletes it at the end.

        An existing value is overwritten. If the process dies, the key expires within `ttl_s`.
        """
        from raftkv.client.blocking.watch import SyncKeptKey

        return SyncKeptKey(self._kv.keep(key, value, ttl_s=ttl_s), self._runner)

    def transaction(self) -> SyncTransaction:
        """Return a new transaction, which is atomic and strictly serializable. Use it as a context manager.

        The transaction commits at the end of the block, and aborts if the block raises an exception. It is not retried:
        Conflict or Aborted means that nothing was written. Use `run_transaction` for automatic retries.
        """
        from raftkv.client.blocking.transactions import SyncTransaction

        return SyncTransaction(self._kv.transaction(), self._runner, self._shortcut)

    def run_transaction(self, body: Callable[[SyncTransaction], T]) -> T:
        """Run `body(txn)` in a transaction, commit it atomically, and return the result of `body`.

        After a conflict, the transaction waits for its keys in a queue and is retried automatically. `body` may
        therefore run several times, possibly on stale values, and should have no side effects outside `txn`. Its result
        or exception reaches the caller only if the values it read were current.

        If `body` raises, the transaction is aborted. CommitUnknown means that the transaction may have committed, so it
        is not retried. `body` is an `async def` for the asyncio client, and a plain function for the blocking client.
        """
        from raftkv.client.blocking.transactions import run_transaction

        with self._kv._cluster.span("run_transaction", nests=True):
            return run_transaction(self._kv.attempts(), self._runner, self._shortcut, body)

    def txn_status(self, txid: bytes) -> TxnStatus:
        """Return a transaction's state as known to the servers. An open transaction may still commit later."""
        return self._runner.run(self._kv.txn_status(txid))

    def resolve_txn(self, txid: bytes) -> TxnStatus:
        """Finalize a transaction's outcome, and return it: committed or aborted. Use this after CommitUnknown.

        A transaction that has not committed yet is aborted, even if its client is still running. Every shard must
        respond. Raise Expired if the transaction is so old that its outcome is no longer recorded, Unavailable if no
        coordinator is registered, or Timeout.
        """
        return self._runner.run(self._kv.resolve_txn(txid))

    def close(self) -> None:
        """Close the connections; the object can no longer be used. Requests in progress in other threads fail.

        If an aborted transaction's locks couldn't be released yet, first keep trying for up to 5 s.
        """
        try:
            self._runner.close()
        finally:
            self._shortcut.close()

    def __enter__(self) -> SyncRaftKV:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, where: TracebackType | None
    ) -> None:
        self.close()

    def _write(self, write: writes.Write[T]) -> T:
        if not is_tracing():
            return self._shortcut.write(write)
        name, command, _ = write
        with self._kv._cluster.span(name, command.key):
            return self._shortcut.write(write)


class SyncControllers:
    """The blocking client of the controllers: the shard map, group membership, users and daemon status."""

    def __init__(
        self,
        controllers: Sequence[str],
        *,
        timeout_s: float | timedelta = TIMEOUT_S_DEFAULT,
        ssl: ssl.SSLContext | None = None,
        rng: random.Random | None = None,
        user: str | None = None,
        password: str | None = None,
        cluster_key: ClusterKey | str | os.PathLike[str] | None = None,
        insecure: bool | None = None,
    ) -> None:
        self._controllers = Controllers(
            controllers,
            timeout_s=timeout_s,
            ssl=ssl,
            rng=rng,
            user=user,
            password=password,
            cluster_key=cluster_key,
            insecure=insecure,
        )
        self._runner = Runner(self._controllers)

    def join(self, groups: Mapping[int, Sequence[str]]) -> int:
        """Add groups, given as a mapping from gid to replica addresses. Return the new configuration number.

        Shards are rebalanced onto the new groups, and are served during migration. Raise GroupExists or BadRequest.
        For a group that has already joined, other addresses replace ones at which it doesn't respond.
        """
        return self._runner.run(self._controllers.join(groups))

    def leave(self, gids: Sequence[int], *, force: bool = False) -> int:
        """Remove groups. Return the new configuration number. Raise NoSuchGroup or LastGroup.

        The last group can leave only if it confirms that its shards are empty. `force` skips this check and discards
        all data; it is refused with BadRequest while any replica of the group responds.
        """
        return self._runner.run(self._controllers.leave(gids, force=force))

    def foresee_loss(self, gids: Sequence[int], *, role: str = "shardkv") -> Forecast:
        """Return a forecast of the data loss from declaring these groups lost. This changes nothing.

        Use it for groups whose disks are all gone. With role "coordinator", the groups are coordinator groups. Raise
        BadRequest if any of their replicas responds, LastGroup if no group would remain to serve shards, and
        Unavailable if the loss can't be determined now.
        """
        return self._runner.run(self._controllers.foresee_loss(gids, role=role))

    def give_up_lost(self, forecast: Forecast) -> int:
        """Declare the groups of a fresh `foresee_loss` forecast lost. Return the latest configuration number.

        Their shards are reassigned to other groups, and the shards that the forecast lists as lost restart empty. Raise
        BadRequest if the shard map has changed since the forecast.
        """
        return self._runner.run(self._controllers.give_up_lost(forecast))

    def change_members(
        self, role: str, gid: int, op: MemberOp, place: int, address: str | None = None, *, seen: int = -1
    ) -> MemberChange:
        """Start to replace, add or remove the replica with ID `place`, and return once the request is committed.

        The group's leader completes the change; `raftkv.client.admin.members` reports its progress. `role` is the role
        of the group's daemons, and `gid` is ignored for controllers. `address` is the new daemon's address, by default
        that of the replica it replaces. `seen` is the log index of the membership that the caller last saw, or -1.

        Repeating a change in progress is harmless. Raise BadRequest with the reason if the group refuses the change, or
        NoSuchGroup.
        """
        return self._runner.run(self._controllers.change_members(role, gid, op, place, address, seen=seen))

    def move(self, shard: int, gid: int) -> int:
        """Move one shard to a group. Return the new configuration number. Raise BadShard or NoSuchGroup."""
        return self._runner.run(self._controllers.move(shard, gid))

    def query(self, num: int | None = None) -> ShardMap:
        """Return configuration `num` of the shard map, or the latest one. Raise NoSuchConfig."""
        return self._runner.run(self._controllers.query(num))

    def coordinators(self) -> dict[int, tuple[str, ...]]:
        """Return the addresses of each registered coordinator group, by gid."""
        return self._runner.run(self._controllers.coordinators())

    def status(self) -> dict[str, Status | RaftKVError]:
        """Return each controller's status by address, or the error for a controller that doesn't respond."""
        return self._runner.run(self._controllers.status())

    def status_of(self, address: str) -> Status:
        """Return the status of the daemon at `address`, whatever its role.

        The request is not retried, because no other daemon can answer it. Raise Unavailable if there is no response.
        """
        return self._runner.run(self._controllers.status_of(address))

    def health_of(self, address: str) -> Status:
        """Like `status_of`, but needs no login. Without `monitor`, it has only the identity and readiness."""
        return self._runner.run(self._controllers.health_of(address))

    def users(self) -> Users:
        """Return the authentication mode, and all users with their permissions."""
        return self._runner.run(self._controllers.users())

    def new_secret(self, name: str, *, keep_old: bool = False) -> UserChange:
        """Generate a secret for a user, and create the user if needed. The result's `secret` is the only copy.

        The secret replaces the user's credentials, unless `keep_old` is true. Replacing is a revocation, as in `deny`.
        """
        return self._runner.run(self._controllers.new_secret(name, keep_old=keep_old))

    def use_certificate(self, name: str, *, keep_old: bool = False) -> UserChange:
        """Like `new_secret`, but the new credential is any client certificate whose common name is `name`."""
        return self._runner.run(self._controllers.use_certificate(name, keep_old=keep_old))

    def drop_old_secret(self, name: str) -> UserChange:
        """Revoke the older of a user's two credentials. Raise Unconfirmed as `deny` does."""
        return self._runner.run(self._controllers.drop_old_secret(name))

    def allow(
        self, name: str, permissions: str | Iterable[str], prefix: bytes | str = OMITTED, *, all: bool = False
    ) -> UserChange:
        """Grant permissions, such as "read,write", on the keys or channels under `prefix`.

        Without a prefix, or with `all=True`, the grant is cluster-wide. An empty prefix alone raises BadRequest, and
        so does a prefix with "admin", "backup" or "monitor", which it can't limit.
        """
        return self._runner.run(self._controllers.allow(name, permissions, prefix, all=all))

    def deny(
        self, name: str, permissions: str | Iterable[str], prefix: bytes | str = OMITTED, *, all: bool = False
    ) -> UserChange:
        """Revoke permissions under `prefix`, which is as in `allow`. Once this returns, no new request can use them.

        Raise BadRequest if another grant would still give them, and Unconfirmed if a replica doesn't confirm in time.
        """
        return self._runner.run(self._controllers.deny(name, permissions, prefix, all=all))

    def remove_user(self, name: str) -> UserChange:
        """Remove a user, and close its connections. Raise Unconfirmed as `deny` does."""
        return self._runner.run(self._controllers.remove_user(name))

    def set_auth(self, mode: Literal["off", "trial", "on"]) -> UserChange:
        """Set the authentication mode. In "trial", requests that lack a permission are audited, but executed.

        For "on", all daemons must respond and have the cluster key, and the caller must be an admin or have the key.
        """
        return self._runner.run(self._controllers.set_auth(mode))

    def confirm_users(self) -> UserChange:
        """Wait until all replicas have the current user table, and so all revocations. Raise Unconfirmed."""
        return self._runner.run(self._controllers.confirm_users())

    def close(self) -> None:
        """Close the connections; the object can no longer be used. Requests in progress in other threads fail."""
        self._runner.close()

    def __enter__(self) -> SyncControllers:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, where: TracebackType | None
    ) -> None:
        self.close()
