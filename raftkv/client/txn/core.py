"""`TransactionCore`: a transaction's phase, read set and write buffer.

`Transaction` (`transaction.py`) adds the public operations, explicit locks and the commit. Modules that read and write
within a transaction, such as `copying.py`, take a `TransactionCore`, so `Transaction` can call them. This module must
never import them.

Tasks may share a transaction. So each call must check that it is still open after every wait, and then make all its
changes without waiting again. Once the transaction isn't open, only its commit may change the phase.
"""

from __future__ import annotations

import contextlib
import logging
import os
from collections.abc import Iterable
from enum import Enum
from functools import partial
from typing import TYPE_CHECKING, Any, NoReturn

from raftkv.client.ranges.groups import Pair
from raftkv.client.ranges.scan import check_limit
from raftkv.client.rpc.calls import log
from raftkv.client.rpc.cluster import NO_SPAN, Cluster, ReadAt, bad_reply
from raftkv.client.rpc.retry import Call
from raftkv.client.rpc.routing import split_by_group
from raftkv.client.tasks import gather_ordered
from raftkv.client.txn.advisory_locks import AdvisoryLocks, Found
from raftkv.client.txn.locking import Locks
from raftkv.client.txn.scanned import ADVICE, Listing, ScannedRanges, ScanOptions, list_range
from raftkv.client.values import (
    Collection,
    ExpiringValue,
    Value,
    as_keys,
    decode_value,
)
from raftkv.machines.key_ranges import KeyRange
from raftkv.machines.records import has_operations, item_from_wire, value_of
from raftkv.machines.revisions import is_as_read
from raftkv.machines.shard_map import NO_GROUP
from raftkv.machines.slots import key_bytes, shard_of
from raftkv.protocol.errors import (
    BadRequest,
    Conflict,
    RaftKVError,
    TooLarge,
)
from raftkv.protocol.limits import TXN_BYTES_MAX, TXN_KEYS_MAX
from raftkv.protocol.parts import WireItem
from raftkv.protocol.requests.reads import TELL_CONTENDED, TYPED, UNCONFIRMED, Get, Gets
from raftkv.protocol.runtime.meters import task_meter

if TYPE_CHECKING:
    from opentelemetry.trace import Span

    from raftkv.client.ranges.pins import Pins

CHECKS_AT_ONCE = 16
KEYS_AT_ONCE = 1_024
"""How many keys one request may read ahead."""


class TxnPhase(Enum):
    """The state of a transaction as known to its client."""

    NEW = "not begun"
    OPEN = "open"
    COMMITTING = "being committed"
    COMMITTED = "committed"
    ABORTED = "aborted"
    UNKNOWN = "ended, and nobody knows how"


class TransactionCore:
    """What a transaction has read and written so far, within the size limits. The arguments are `Transaction`'s."""

    def __init__(self, cluster: Cluster, read: ReadAt, flags: int | None) -> None:
        self._flags = flags or 0
        self._always_validates = flags is not None
        self._is_confirmed = True
        """Whether all reads were linearizable. Otherwise nothing may depend on them before they are validated."""
        self._contended: list[bytes] = []
        """The keys read for which other transactions queue. Writing without queueing would make one of them fail."""
        self._advisory: AdvisoryLocks | None = None
        self._cluster = cluster
        self._read_at = read
        self._txid = b""
        self._shards = 0
        self._phase = TxnPhase.NEW
        self._error: RaftKVError | None = None
        """Why the transaction was aborted, unless the program itself aborted it."""
        self._versions: dict[bytes, int] = {}
        """The version of each key when it was first read or locked."""
        self._read_together = 0
        """How many keys the first `read_ahead` has read atomically; 0 if it took several requests. A transaction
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
        self._process = 0
        """The id of the process in which the transaction has begun. It can't go on in the child of a fork."""
        self._span: Span | None = None
        """Lasts from the start to the end. It is never the current span, because these may be in different tasks."""
        self.timeout_s = cluster.timeout_s

    @property
    def phase(self) -> TxnPhase:
        """The transaction's state as known to this client."""
        return self._phase

    @property
    def writes(self) -> bool:
        """Whether the transaction has put, appended or deleted anything so far."""
        return bool(self._writes)

    @property
    def keys(self) -> list[bytes]:
        """All keys read, written or locked, ascending."""
        return sorted({*self._versions, *self._writes, *self._locked})

    # ---- the read set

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

    async def _read(self, key: bytes, found: Found | None = None) -> None:
        """Add a key to the read set. `found` is the reply, if the caller has made the request."""
        if key not in self._versions:
            self._check_room(key not in self._writes, len(key))
        value, version = found or self._granted(key) or await self._fetch(key)
        if self._phase is not TxnPhase.OPEN:  # the process is still the same, and asking for it is a system call
            self._check_open()
        if self._flags & UNCONFIRMED:
            self._is_confirmed = False
        if key not in self._values:  # else another task has read it meanwhile
            task_meter.get().note_kept(0 if value is None else len(value.value))
            await self._note_version(key, version)
            self._values[key] = value

    async def _fetch(self, key: bytes) -> Found:
        call, shard, flags = self._call("get", key), shard_of(key, self._shards), self._flags | TYPED
        with self._traced("get", key):
            return await self._read_at(call, Get(flags, shard, key), partial(self._decode, key))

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

    # ---- the write buffer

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

    def _check_room(self, keys: int, size_bytes: int, advice: str = "") -> None:
        """Raise TooLarge unless the transaction has room for so many more keys and bytes.

        A key that is read and written counts once, but its bytes count for the read and for the write.
        """
        if self._keys + keys > TXN_KEYS_MAX:
            raise TooLarge("the number of the transaction's keys", TXN_KEYS_MAX, advice=advice)
        if self._bytes + size_bytes > TXN_BYTES_MAX:
            raise TooLarge("the transaction", TXN_BYTES_MAX, advice=advice)

    # ---- the phase

    def _check_open(self) -> None:
        if self._phase is TxnPhase.OPEN and self._process == os.getpid():
            return
        self._check_process()
        if self._error is not None:
            raise self._error
        raise BadRequest(f"the transaction is {self._phase.value}; it accepts no further operations")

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

    # ---- requests and spans

    def _call(self, name: str, key: bytes | None) -> Call:
        return self._cluster.call(name, key, timeout_s=self.timeout_s)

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


def _array(body: Any) -> list[object]:
    if type(body) is not list:
        raise bad_reply("a get")
    return body


def _value_bytes(items: Iterable[WireItem]) -> int:
    return sum([len(item if type(item) is bytes else value_of(item) or b"") for item in items])
