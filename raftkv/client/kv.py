"""`RaftKV`: the asyncio client of the key-value store.

    async with raftkv.connect_async() as kv:
        version = await kv.put("greeting", "hello")
        found = await kv.get("greeting")            # Value(value=b'hello', version=1), or None
        await kv.put("session", "…", ttl_s=1800)    # expires after half an hour

Any number of tasks may share one client; their requests share one connection per server. Reads are linearizable, and a
write is applied exactly once, however often it is retried. `raftkv.protocol.errors` has all errors; common ones are:

    Timeout          the deadline passed, and the request was not executed
    OutcomeUnknown   a write may have been applied, or may be applied later; read before retrying
    CasMismatch, VersionMismatch, TooLarge, WrongType

After a fork (gunicorn --preload, Celery, multiprocessing), the child's copy is a new client with its own connections.
"""

from __future__ import annotations

import asyncio
import contextlib
import copy
import os
import random
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator, Iterable, Sequence
from datetime import datetime, timedelta
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Any, Literal, Self, TypeVar, overload

from raftkv.client import writes
from raftkv.client.batches import BatchWriter, BulkWrite, ByKey, Pairs, chunks, in_halves, items_of
from raftkv.client.core import ClientCore
from raftkv.client.multi_get import KEYS_AT_ONCE, MultiGet, decode_entry
from raftkv.client.ranges.deleting import PrefixDeletion
from raftkv.client.ranges.groups import PAGE_BYTES_MAX
from raftkv.client.ranges.names import Name, delimiters_of, name_batches
from raftkv.client.ranges.scan import Tally, key_range, strings_in
from raftkv.client.ranges.selection import OMITTED, prefix_to_change, range_to_delete
from raftkv.client.rpc.cluster import TIMEOUT_S_DEFAULT, Cluster, ClusterView
from raftkv.client.tasks import gather_ordered
from raftkv.client.values import (
    Value,
    Values,
    as_key,
    as_keys,
    as_value,
    check_version,
    decode_value,
    expiring,
)
from raftkv.machines.commands.base import NO_SESSION
from raftkv.machines.commands.keys import Clear
from raftkv.machines.slots import key_bytes
from raftkv.protocol.credentials import ClusterKey, credentials_of
from raftkv.protocol.error_texts import CLEARS_RETAINED
from raftkv.protocol.errors import BadRequest, VersionMismatch, WrongType
from raftkv.protocol.requests.reads import FOLLOWER_OK, NO_FLAGS, TYPED, Get

if TYPE_CHECKING:
    import ssl

    # Imported where they are used: a program that doesn't use these features starts faster without them.
    from raftkv.client.recipes.kept_key import KeptKey
    from raftkv.client.recipes.lock import Lock
    from raftkv.client.recipes.observers import Leader
    from raftkv.client.snapshots import Snapshot
    from raftkv.client.txn.attempts import Attempts
    from raftkv.client.txn.status import TxnStatus
    from raftkv.client.txn.transaction import Transaction
    from raftkv.client.undo.changes import PastChange
    from raftkv.client.undo.prefixes import Undone
    from raftkv.client.undo.rules import Retention
    from raftkv.client.watch.stream import Watch

T = TypeVar("T")


class RaftKV(ClientCore):
    """The asyncio client of the store, created by `raftkv.connect_async`. It is bound to one event loop.

    `controllers` lists "HOST:PORT" addresses. `timeout_s` is the timeout of each request; a scan makes one request per
    page. `reads='follower'` spreads reads over all replicas; follower reads are also linearizable, but somewhat slower.
    `rng` is for tests only: it generates the client ID, which must otherwise be unpredictable.

    `user` and `password` log in; a password alone is that of the user "default", and a user alone needs a client
    certificate in `ssl`. Alternatively, `cluster_key` is the daemons' key or its path, and grants all permissions.

    `trace_keys` adds keys to OpenTelemetry spans.

    Keys and values are bytes, or str, which is encoded as UTF-8. Results are bytes. Durations are seconds, or a
    `timedelta`.
    """

    _is_pinned = False
    """Whether all reads go to a snapshot."""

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
        if reads not in ("leader", "follower"):
            raise BadRequest(f"reads must be 'leader' or 'follower', not {reads!r}")
        credentials = credentials_of(user, password, cluster_key)
        cluster = Cluster(
            controllers, timeout_s=timeout_s, ssl=ssl, rng=rng, credentials=credentials, insecure=insecure
        )
        cluster.traces_keys = trace_keys
        super().__init__(cluster, any_replica=reads == "follower")

    def with_timeout(self, seconds: float | timedelta) -> Self:
        """Return a view of this client with another timeout for each request, as in `kv.with_timeout(0.5).get(key)`.

        A view is cheap, and has all methods. It shares the client's connections, so closing it closes the client.
        """
        view = copy.copy(self)
        view._cluster = ClusterView(self._cluster, seconds)
        return view

    async def ping(self) -> bool:
        """Return True if the controllers respond and accept the login; else raise, for example Timeout.

        This doesn't contact the groups. To check the group of a key, `get` the key.
        """
        with self._cluster.span("ping"):
            await self._cluster.router.renew_cluster_time(self._cluster.call("ping"))
        return True

    # ---- one key

    async def get(self, key: bytes | str, *, at_version: int | None = None) -> Value | None:
        """Return the key's value and version, or None if it doesn't exist. The read is atomic and linearizable.

        Raise WrongType if a Redis client has stored a collection under the key. So do `append`, `incr` and `cas`.

        With `at_version`, return the value that the key had at that version, or raise NotRetained; see `retain`.
        """
        key = as_key(key)
        if at_version is not None:
            from raftkv.client.undo.changes import get_at_version

            with self._cluster.span("get", key):
                return await get_at_version(self, key, at_version)
        call = self._cluster.call("get", key)
        try:
            with self._cluster.span("get", key):
                found, _ = await self._read(call, Get(NO_FLAGS, await self._shard_of(call, key), key), decode_value)
        except WrongType as error:
            error.key = key
            raise
        return found

    async def trace(self, key: bytes | str) -> tuple[bool, int]:
        """Return whether the key exists, and a change token (a number) for detecting writes between two calls.

        If two calls return the same result, the key was not written in between, not even created and deleted again. The
        token occasionally changes even though the key was not written.
        """
        key = as_key(key)
        call = self._cluster.call("get", key)
        with self._cluster.span("trace", key):
            entry = await self._read(call, Get(TYPED, await self._shard_of(call, key), key), decode_entry)
        return (True, entry.version) if isinstance(entry, Value) else (False, entry.trace)

    async def put(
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
        return await self._write(*writes.put(key, value, if_version, ttl_s, expires_ms, keep_ttl))

    async def append(self, key: bytes | str, suffix: bytes | str, *, if_version: int | None = None) -> int:
        """Atomically append `suffix` to the value, keeping its expiry. Return the new version.

        A missing key is created with the value `suffix`. `if_version` is as in `put`.
        """
        return await self._write(*writes.append(key, suffix, if_version))

    async def incr(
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
        return await self._write(*writes.incr(key, by, ttl_s, max_ttl_s))

    async def expire(self, key: bytes | str, ttl_s: float | timedelta | None, *, if_version: int | None = None) -> int:
        """Atomically set the key to expire in `ttl_s` seconds, or never if `ttl_s` is None. Return its new version.

        The value is not transferred, however large it is. Raise VersionMismatch if the key doesn't exist or isn't at
        `if_version`.
        """
        return await self._write(*writes.expire(key, ttl_s, if_version))

    async def delete(self, key: bytes | str, *, if_version: int | None = None) -> bool:
        """Delete the key atomically. Return whether it existed. `if_version` is as in `append`."""
        return await self._write(*writes.delete(key, if_version))

    async def cas(self, key: bytes | str, expected: bytes | str, new: bytes | str, *, keep_ttl: bool = False) -> int:
        """Atomically set the value to `new` if it is `expected`, else raise CasMismatch. Return the new version.

        This removes the key's expiry, unless `keep_ttl` is true, as in `put`.
        """
        return await self._write(*writes.cas(key, expected, new, keep_ttl))

    # ---- many keys

    async def get_many(self, keys: Iterable[bytes | str], *, atomic: bool = True) -> Values:
        """Return a dict of the keys that exist and their values, in the order of `keys`.

        The dict's keys are bytes, but lookups also accept str. Raise WrongType if one of them holds a collection.

        The read is atomic: it never shows part of a transaction. Keys of several groups take a second round trip. After
        repeated conflicts, or for more than 10,000 keys, this takes a `snapshot`, or raises Unavailable if it can't.
        With `atomic=False` each key is read linearizably, but a transaction may commit between two reads.
        """
        wanted = as_keys(keys)
        with self._cluster.span("get_many", keys=len(wanted)):
            return await self._multi_get(wanted).values(atomic)

    async def existing(self, keys: Iterable[bytes | str], *, atomic: bool = True) -> set[bytes]:
        """Return the subset of `keys` that exist, whatever their types. This is atomic, as `get_many` is."""
        wanted = as_keys(keys)
        with self._cluster.span("existing", keys=len(wanted)):
            return await self._multi_get(wanted).existing(atomic)

    @overload  # given the union, mypy rejects a dict literal that mixes bytes and str
    async def put_many(self, mapping: ByKey[bytes | str], *, ttl_s: float | timedelta | None = None) -> None: ...
    @overload
    async def put_many(self, mapping: Pairs, *, ttl_s: float | timedelta | None = None) -> None: ...
    async def put_many(self, mapping: ByKey[bytes | str] | Pairs, *, ttl_s: float | timedelta | None = None) -> None:
        """Store any number of keys, from a mapping or an iterable of (key, value). `ttl_s` applies to every value.

        An iterable is consumed a few megabytes ahead of the writes. If a key occurs twice, the later value wins.

        This is not atomic: keys are written in batches. After OutcomeUnknown or an error in the input, any subset of
        the keys may have been stored, and it is safe to repeat the call. For an atomic write, use `commit_if`.
        """
        expiring(b"", ttl_s, None)
        with BulkWrite("put_many") as bulk:
            for chunk in chunks(mapping):
                await self._put_chunk(bulk, chunk, ttl_s)

    async def commit_if(self, versions: ByKey[int], writes: ByKey[bytes | str | None]) -> None:
        """Atomically apply `writes` if every key in `versions` is at the given version (0 means absent).

        A value of None deletes the key. If a version differs, write nothing and raise VersionMismatch with that `key`.
        This is a transaction, with the same limits and errors as `run_transaction`.
        """
        expected = [(as_key(key), version) for key, version in items_of(versions, "versions")]
        changes = [(as_key(key), None if new is None else as_value(new)) for key, new in items_of(writes, "writes")]
        for key, version in expected:
            check_version(version, f"the entry for {key!r}")

        async def body(txn: Transaction) -> None:
            await txn.read_ahead(key for key, _ in expected)
            for key, version in expected:
                found = await txn._get(key)
                if (actual := 0 if found is None else found.version) != version:
                    raise VersionMismatch(actual, key)
            for key, value in changes:
                await (txn.delete(key) if value is None else txn.put(key, value))

        with self._cluster.span("commit_if"):
            await self.run_transaction(body)

    # ---- ranges of keys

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
        """Yield (key, value) for up to `limit` keys that begin with `prefix`, in byte order or in `reverse`.

        `start` is an inclusive lower bound, and `end` an exclusive upper bound. `after` continues an earlier scan after
        that key, in either direction. Pages are fetched lazily, and the client may make other requests during the scan.
        This is not atomic: for a consistent result, scan in a `snapshot` or a transaction.

        Keys that hold collections are left out, and don't count towards `limit`. `skipped` is called with each of them.
        With `keys_only` they are included, and values are empty.
        """
        keys = key_range(prefix, start, end, after, reverse)
        scanner = self._scanner(keys, keys_only, skipped is not None)
        with self._cluster.scan_span("scan", keys.prefix):
            async for batch in await scanner.begin(limit, reverse):
                for pair in batch if skipped is None or keys_only else strings_in(batch, skipped):
                    yield pair

    async def ls(
        self,
        prefix: bytes | str = b"",
        *,
        delimiter: bytes | str | None = None,
        after: bytes | str | None = None,
        limit: int | None = None,
    ) -> AsyncGenerator[bytes, None]:
        """Yield the names one level below `prefix`, in byte order, like the entries of a directory.

        A name is a key of any type, cut after the first delimiter that follows the prefix. `/` and `:` are both
        delimiters unless `delimiter` is given. A name costs at most one seek in each shard, however many keys are
        below it. This is not atomic. `after` and `limit` are as in `scan`, but apply to names.
        """
        with self._cluster.scan_span("ls", as_key(prefix, "prefix")):
            async with contextlib.aclosing(self._names(prefix, delimiter, after, limit)) as batches:
                async for batch in batches:
                    for each in batch:
                        yield each.name

    def _names(
        self,
        prefix: bytes | str,
        delimiter: bytes | str | None,
        after: bytes | str | None = None,
        limit: int | None = None,
    ) -> AsyncGenerator[list[Name], None]:
        after = None if after is None else as_key(after, "after")
        return name_batches(self._scanner(key_range(prefix), keys_only=True), delimiters_of(delimiter), after, limit)

    async def count(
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
        keys, tally = key_range(prefix, start, end), Tally(progress)
        with self._cluster.span("count", keys.prefix):
            await self._scanner(keys, keys_only=True).count(tally)
        return tally.total

    async def delete_prefix(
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
        keys = range_to_delete(prefix, start, end, all)
        scanner = self._scanner(keys, keys_only=True)
        with self._cluster.span("delete_prefix", keys.prefix):
            return await PrefixDeletion(self._cluster, scanner, self.delete, progress).run()

    async def copy(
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
        from raftkv.client.ranges.copying import run_copy
        from raftkv.client.txn.copying import Copy

        return await run_copy(self, Copy.of(source, target, recursive, overwrite, moves=False), batches, progress)

    async def move(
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
        from raftkv.client.ranges.copying import run_copy
        from raftkv.client.txn.copying import Copy

        return await run_copy(self, Copy.of(source, target, recursive, overwrite, moves=True), batches, progress)

    def snapshot(self) -> Snapshot:
        """Return an atomic, read-only view of all keys, of any size. Use it as a context manager.

        The snapshot is taken when the block is entered, and includes every write that was acknowledged before. With
        several groups that briefly pauses writes, and needs coordinators. A read raises SnapshotLost if a replica that
        holds the snapshot has restarted.
        """
        from raftkv.client.snapshots import Snapshot

        return Snapshot(self)

    # ---- old values, and undo

    async def retain(self, prefix: bytes | str, keep_s: float | timedelta | None, *, all: bool = False) -> bool:
        """Record what each change of the keys with `prefix` replaces, and keep that for `keep_s`. This needs `admin`.

        None deletes the rule and its records. Return whether the rule existed. Only changes after the call can be
        undone. An empty prefix needs `all=True`. This is not atomic: after OutcomeUnknown, repeat it.
        """
        from raftkv.client.undo.rules import retain

        prefix = prefix_to_change("retain", prefix, all)
        with self._cluster.span("retain", prefix):
            return await retain(self, prefix, keep_s)

    async def retention(self, prefix: bytes | str = b"") -> list[Retention]:
        """Return the retention rules that apply to some or all keys with `prefix`, in order. This is not atomic."""
        from raftkv.client.undo.rules import retentions

        prefix = as_key(prefix, "prefix")
        with self._cluster.span("retention", prefix):
            return await retentions(self, prefix)

    async def changes(
        self,
        prefix: bytes | str = b"",
        *,
        key: bytes | str | None = None,
        since: datetime | timedelta | float | None = None,
        limit: int | None = None,
    ) -> AsyncGenerator[PastChange, None]:
        """Yield up to `limit` retained changes of `key`, or of the keys with `prefix`, newest first.

        An empty prefix stands for all retained prefixes. `since` is inclusive: a `datetime` with a time zone, a
        `timedelta` that means so long ago, or Unix seconds. Raise NotRetained if no rule covers the keys that far back.
        This is not atomic.
        """
        with self._cluster.scan_span("changes", as_key(prefix, "prefix")):
            async with contextlib.aclosing(self._changes(prefix, key, since, limit)) as batches:
                async for batch in batches:
                    for change in batch:
                        yield change

    def _changes(
        self,
        prefix: bytes | str,
        key: bytes | str | None,
        since: datetime | timedelta | float | None,
        limit: int | None,
    ) -> AsyncGenerator[list[PastChange], None]:
        from raftkv.client.undo.changes import changes

        return changes(self, prefix, key, since, limit)

    async def undo(self, key: bytes | str, *, to_version: int | None = None, with_ttl: bool = False) -> Value | None:
        """Atomically undo the key's last change, or restore its value at `to_version`. Return the key's new value.

        The undo is a new write, which can be undone too. Raise NotRetained if the old value isn't retained, and
        UndoConflict if the key changes meanwhile. Raise UndoRefused for a collection, and, unless `with_ttl` is true,
        if a key with a TTL would be recreated or deleted, or lose a renewal: it may be a lock. The original deadline
        applies.
        """
        from raftkv.client.undo.steps import plan_key, write_key

        key = as_key(key)
        with self._cluster.span("undo", key):
            return await write_key(self, await plan_key(self, key, to_version, with_ttl))

    async def undo_prefix(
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
        from raftkv.client.undo.prefixes import Planning

        prefix = prefix_to_change("undo_prefix", prefix, all)
        with self._cluster.span("undo_prefix", prefix):
            async with Planning(self, prefix, since, until, with_ttl) as plan:
                if not skip:
                    plan.refuse_obstacles()
                if not dry_run:
                    await plan.write(progress)
                return plan.totals

    # ---- watches, locks and elections

    def watch(
        self,
        prefix: bytes | str = b"",
        *,
        key: bytes | str | None = None,
        initial: bool = False,
        after: str | None = None,
        keys_only: bool = False,
        keep_waiting: bool = False,
    ) -> Watch:
        """Return a stream of the changes of `key`, or of all keys with `prefix`. Use it as a context manager.

        It yields `Changes`, `Reset`, `Synced` and `Progress`. Every committed change is delivered, in order per shard,
        or else a `Reset` and the current pairs are. The watch begins when it is entered, or after the event whose token
        is `after`. With `initial` and no token, it first lists the current pairs. `keys_only` omits values.
        With `keep_waiting`, a watch that has started waits through outages of any length, instead of raising.
        """
        from raftkv.client.watch.stream import Watch

        return Watch(
            self._cluster,
            prefix,
            key,
            initial=initial,
            after=after,
            keys_only=keys_only,
            keep_waiting=keep_waiting,
            any_replica=self._any_replica,
        )

    def lock(
        self, name: bytes | str, *, ttl_s: float | timedelta = 10.0, wait_s: float | timedelta | None = None
    ) -> Lock:
        """Return the lock with this name, which is a key. Use it as a context manager.

        Entering waits until the lock is free, or raises LockTimeout after `wait_s`. The lock is renewed in the
        background, and expires `ttl_s` after its holder has died. A paused holder may not notice in time that it has
        lost the lock, so protect resources with `fence`, or with a transaction's `guard`.
        """
        from raftkv.client.recipes.lock import Lock

        return Lock(self, name, None, ttl_s, wait_s)

    def campaign(
        self,
        name: bytes | str,
        value: bytes | str,
        *,
        ttl_s: float | timedelta = 10.0,
        wait_s: float | timedelta | None = None,
    ) -> Lock:
        """Like `lock`, but publish `value` to `observe` while holding the lock: the holder is the election's leader."""
        from raftkv.client.recipes.lock import Lock

        return Lock(self, name, as_value(value), ttl_s, wait_s)

    async def observe(self, name: bytes | str) -> AsyncGenerator[Leader | None, None]:
        """Yield the election's current leader, or None if it has none, and then each change. Raise as `watch` does."""
        from raftkv.client.recipes.observers import Leaders

        leaders = Leaders(as_key(name, "name"))
        async with self.watch(key=name, initial=True) as watch:
            async for event in watch:
                for leader in leaders.take(event):
                    yield leader

    def keep(self, key: bytes | str, value: bytes | str, *, ttl_s: float | timedelta = 10.0) -> KeptKey:
        """Return a context manager that stores the pair, keeps it from expiring, and deletes it at the end.

        An existing value is overwritten. If the process dies, the key expires within `ttl_s`.
        """
        from raftkv.client.recipes.kept_key import KeptKey

        return KeptKey(self, key, value, ttl_s)

    # ---- single shards

    async def clear_shard(
        self, shard: int, prefix: bytes | str, *, spared: bytes | str = b"", all: bool = False
    ) -> None:
        """Delete all keys of a shard that begin with `prefix`, except those that begin with `spared`.

        This is atomic for any number of keys, except that keys locked by transactions are deleted afterwards, and
        that retained keys are deleted in batches. An empty prefix needs `all=True`.
        """
        prefix, spared = prefix_to_change("clear_shard", prefix, all), key_bytes(spared, "spared")
        call = self._cluster.call("clear", prefix or None, is_write=True)
        with self._cluster.span("clear_shard", prefix):
            try:
                held = await self._cluster.write(call, shard, Clear(*NO_SESSION, prefix, spared), list)
            except BadRequest as refusal:
                if refusal.args != (CLEARS_RETAINED,):
                    raise
                await self._clear_in_slices(shard, prefix, spared)
            else:
                await gather_ordered((self.delete(key) for key in held), KEYS_AT_ONCE)

    async def _clear_in_slices(self, shard: int, prefix: bytes, spared: bytes) -> None:
        ranges = [key_range(prefix, end=spared or None)]
        if spared.rstrip(b"\xff"):
            from raftkv.machines.rows import prefix_end

            ranges.append(key_range(prefix, start=prefix_end(spared)))
        for keys in ranges:
            scanner = self._scanner(keys, keys_only=True)
            await PrefixDeletion(self._cluster, scanner, self.delete, None).run(shard)

    async def scan_shard(
        self,
        shard: int,
        prefix: bytes | str = b"",
        *,
        after: bytes | str | None = None,
        limit: int,
        keys_only: bool = False,
    ) -> tuple[list[tuple[bytes, Value]], bytes | None]:
        """Return one page of a shard's key-value pairs, and the key after which to resume (None at the end).

        Any page may be empty. This method is for callers that keep their own cursor. With `keys_only`, values are
        empty, and the keys of collections are included.
        """
        keys, after = key_range(prefix), None if after is None else key_bytes(after, "after")
        with self._cluster.span("scan_shard", keys.prefix):
            page = await self._scanner(keys, keys_only).page(shard, after, limit, PAGE_BYTES_MAX)
        return page.pairs, page.last_key

    async def scan_shards(
        self, shards: Sequence[int], prefix: bytes | str = b"", *, limit: int, keys_only: bool = False
    ) -> dict[int, tuple[list[tuple[bytes, Value]], bytes | None]]:
        """Return the first page of each of these shards, by shard, in the format of `scan_shard`.

        One request fetches pages of many shards in a group. Any or all pages may be missing from the result; fetch
        those with `scan_shard`.
        """
        keys = key_range(prefix)
        with self._cluster.span("scan_shards", keys.prefix):
            pages = await self._scanner(keys, keys_only).first_pages(shards, None, limit)
        return {shard: (page.pairs, page.last_key) for shard, page in pages.items()}

    # ---- transactions

    def transaction(self) -> Transaction:
        """Return a new transaction, which is atomic and strictly serializable. Use it as a context manager.

        The transaction commits at the end of the block, and aborts if the block raises an exception. It is not retried:
        Conflict or Aborted means that nothing was written. Use `run_transaction` for automatic retries.
        """
        from raftkv.client.txn.transaction import Transaction

        return Transaction(self._cluster, self._read)

    async def run_transaction(self, body: Callable[[Transaction], Awaitable[T]]) -> T:
        """Run `body(txn)` in a transaction, commit it atomically, and return the result of `body`.

        After a conflict, the transaction waits for its keys in a queue and is retried automatically. `body` may
        therefore run several times, possibly on stale values, and should have no side effects outside `txn`. Its result
        or exception reaches the caller only if the values it read were current.

        If `body` raises, the transaction is aborted. CommitUnknown means that the transaction may have committed, so it
        is not retried. `body` is an `async def` for the asyncio client, and a plain function for the blocking client.
        """
        from raftkv.client.txn.attempts import run_transaction

        with self._cluster.span("run_transaction", nests=True):
            return await run_transaction(self.attempts(), body)

    def attempts(self) -> Attempts:
        """Return an object that exposes the individual steps of `run_transaction`.

        Use it when the transaction's body is not a coroutine function.
        """
        from raftkv.client.txn.attempts import Attempts

        return Attempts(self._cluster, self._read)

    async def txn_status(self, txid: bytes) -> TxnStatus:
        """Return a transaction's state as known to the servers. An open transaction may still commit later."""
        from raftkv.client.txn.status import txn_status

        with self._cluster.span("txn_status"):
            return await txn_status(self._cluster, self._read, txid)

    async def resolve_txn(self, txid: bytes) -> TxnStatus:
        """Finalize a transaction's outcome, and return it: committed or aborted. Use this after CommitUnknown.

        A transaction that has not committed yet is aborted, even if its client is still running. Every shard must
        respond. Raise Expired if the transaction is so old that its outcome is no longer recorded, Unavailable if no
        coordinator is registered, or Timeout.
        """
        from raftkv.client.txn.status import resolve_txn

        with self._cluster.span("resolve_txn"):
            return await resolve_txn(self._cluster, txid)

    @property
    def retries(self) -> int:
        """The number of times this client has resent a request, to the same server or another one."""
        return self._cluster.caller.retries

    def unsettled_writes(self, of: asyncio.Task[Any] | None = None) -> list[str]:
        """Describe the in-flight writes that may already have been applied, for a user who cancels them.

        If `of` is given, return only the writes of that task.
        """
        return self._cluster.unsettled_writes(of)

    async def close(self) -> None:
        """Close the connections. Requests in progress fail.

        If an aborted transaction's locks couldn't be released yet, first keep trying for up to 5 s.
        """
        await self._cluster.close()

    def __await__(self) -> Generator[Any, None, RaftKV]:
        """Allow `kv = await raftkv.connect_async()`. The client connects on its first request."""
        return self.__aenter__().__await__()

    async def __aenter__(self) -> RaftKV:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, where: TracebackType | None
    ) -> None:
        await self.close()

    # ---- inside

    def _multi_get(self, keys: list[bytes]) -> MultiGet:
        at_leader = self
        if self._any_replica:
            at_leader = copy.copy(self)
            at_leader._any_replica, at_leader._flags = False, self._flags & ~FOLLOWER_OK
        return MultiGet(self._cluster, self._read, at_leader._read, keys, is_pinned=self._is_pinned)

    async def _put_chunk(
        self, bulk: BulkWrite, chunk: list[tuple[bytes, bytes]], ttl_s: float | timedelta | None
    ) -> None:
        async def store(batch: list[tuple[bytes, bytes]]) -> None:
            async def put_all(txn: Transaction) -> int:
                txn._write_all({key: value if ttl_s is None else expiring(value, ttl_s, None) for key, value in batch})
                return len(txn._writes)

            await bulk.step(lambda: self.run_transaction(put_all))

        call = self._cluster.call(bulk.name, is_write=True)
        with self._cluster.span(bulk.name, keys=len(chunk)), self._cluster.unsettled(call):
            writer = BatchWriter(partial(in_halves, store), (await self._cluster.router.shard_map(call)).shards)
            call.unknown = bulk.has_begun = True
            try:
                for pair in chunk:
                    key, value = pair
                    await writer.add(pair, key, len(key) + len(value))
                await writer.finish()
            finally:
                await writer.cancel()
