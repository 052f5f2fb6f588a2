"""Restores collections into a cluster that is in use, by transactions that add their elements.

A small collection takes one transaction. A large one takes several, and has a *marker* until the last: another key in
the same shard, which each of them writes too. The two keys have the same version unless a client has changed one. So a
repeated restore recognizes an incomplete collection, and knows whether starting over would discard a client's writes.

A full restore gives all keys the same version. So the marker's value begins with a version that only such a restore
exceeds, after which the collection counts as changed.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Iterator
from typing import Any, NamedTuple
from zlib import crc32

import msgpack

from raftkv.backup.at_rest import SavedCollection
from raftkv.backup.clocks import Ttls
from raftkv.backup.throttle import Throttle
from raftkv.client.collections import Collections
from raftkv.client.kv import RaftKV
from raftkv.client.txn.transaction import Transaction
from raftkv.client.values import Value
from raftkv.machines.collections import operations as op
from raftkv.machines.collections.copying import operations_adding
from raftkv.machines.collections.editor import ABSENT, Editor, digest_of
from raftkv.machines.collections.operations import Operation, encode_operations
from raftkv.machines.collections.pages import Budget
from raftkv.machines.records import Item, item_to_wire
from raftkv.machines.revisions import revision_after
from raftkv.machines.slots import shard_of
from raftkv.protocol.errors import Aborted, Conflict
from raftkv.protocol.limits import KEY_BYTES_MAX
from raftkv.protocol.requests.reads import TYPED

STEP_BYTES = 512 * 1024
STEP_ARGUMENTS = 2_048
"""A transaction ends with the element that reaches one of these sizes. They must not depend on options: a repeated
restore looks for a marker only if it needs one itself."""
REBUILT_AT_ONCE = 8
MARKER = b":restore-incomplete:"
_SUFFIX_BYTES_MAX = 64
_AHEAD_MS = 24 * 3_600_000
"""Far less than a full restore adds to the cluster time (`clocks.GAP_MS`)."""
_Get = Callable[[bytes], Awaitable[Value | None]]


class _Changed(Exception):
    """A client has changed an incomplete collection."""


class _Step(NamedTuple):
    """The `elements` that one transaction adds. Each is a chunk, as `Chunks` describes."""

    saved: SavedCollection
    elements: list[list[Any]]
    is_first: bool
    is_last: bool

    def as_write(self, left_ms: int) -> Item:
        """All elements are new, so the replies are those that an empty collection gives, except for a list's length."""
        operations: list[Operation] = [[op.DELETE]] if self.is_first else []
        operations += operations_adding(self.saved.root.kind, list(itertools.chain.from_iterable(self.elements)))
        if self.is_last and left_ms:
            operations.append([op.EXPIRE, left_ms])
        for operation in operations:
            if operation[0] == op.LIST_PUSH:
                operation[1] |= op.QUIET
        editor, budget = Editor(ABSENT, b"", lambda *_: b""), Budget()
        replies = [editor.apply(operation, budget) for operation in operations]
        return Item(encode_operations(operations), 0, 0, digest_of(replies))


class Rebuilder:
    """Restores collections through `kv`. An existing key stays, unless `overwrite` is set.

    `incomplete` has the keys that may lack some of their elements so far.
    """

    def __init__(self, kv: RaftKV, throttle: Throttle, ttls: Ttls, incomplete: set[bytes], *, overwrite: bool) -> None:
        self._ttls = ttls
        self._incomplete = incomplete
        self._kv = kv
        self._throttle = throttle
        self._overwrite = overwrite
        self._slots = asyncio.Semaphore(REBUILT_AT_ONCE)

    async def rebuild(self, saved: SavedCollection) -> bool | None:
        """Return whether the collection was restored; None if it stays incomplete because a client has changed it."""
        key, marker, token = saved.key, b"", b""
        async with self._slots:
            try:
                for step in _steps(saved):
                    if step.is_first and not step.is_last:
                        marker, token = marker_of(key, await self._kv.shard_count()), await self._new_token()
                    if not await self._commit(step, marker, token):
                        self._incomplete.discard(key)
                        return False
            except _Changed:
                self._incomplete.add(key)
                return None
        self._incomplete.discard(key)
        return True

    async def discard(self, saved: SavedCollection) -> None:
        """Delete what an interrupted restore has left of a collection that has expired since. It has no TTL yet."""
        if (step := next(_steps(saved))).is_last:
            return
        marker, attempts = marker_of(saved.key, await self._kv.shard_count()), self._kv.attempts()
        while True:
            txn = Transaction(self._kv._cluster, self._kv._read, flags=TYPED)
            try:
                async with self._slots, txn:
                    if await txn._get(marker) is not None and await self._may_write(txn._get, step, marker, b""):
                        await txn.delete(saved.key)
                        await txn.delete(marker)
                return
            except _Changed:  # the key is a client's now
                return
            except (Conflict, Aborted) as error:
                await attempts.failed(txn, error)

    async def would_rebuild(self, saved: SavedCollection) -> bool | None:
        """Return what `rebuild` would, without writing."""
        if self._overwrite:
            return True
        async with self._slots:
            step = next(_steps(saved))
            marker = b"" if step.is_last else marker_of(saved.key, await self._kv.shard_count())
            try:
                return await self._may_write(Collections(self._kv).get, step, marker, b"")
            except _Changed:
                return None

    async def _new_token(self) -> bytes:
        """Return a marker's value. Its random part tells this restore from a concurrent one."""
        cluster = self._kv._cluster
        await cluster.router.renew_cluster_time(cluster.call("cluster time"))
        return b"%020d-%016x" % (
            revision_after(cluster.router.cluster_time_ms + _AHEAD_MS),
            cluster.rng.getrandbits(64),
        )

    async def _commit(self, step: _Step, marker: bytes, token: bytes) -> bool:
        """Run the step's transaction, or return False if the key is to stay.

        A group also reports a conflict if the stored pages that a step touches exceed its work limit, which happens in
        a sorted set with large members. So a step is halved after a conflict. The first touches no stored page.
        """
        key, item, attempts = step.saved.key, step.as_write(0), self._kv.attempts()
        await self._throttle.wait(len(key) + len(item.value))
        if step.is_last and step.saved.left_ms:
            item = step.as_write(self._ttls.left_ms(step.saved))
        while True:
            txn = Transaction(self._kv._cluster, self._kv._read, flags=TYPED)
            try:
                async with txn:
                    if not await self._may_write(txn._get, step, marker, token):
                        return False
                    txn._write(key, item_to_wire(item))
                    if marker:
                        self._incomplete.add(key)
                        await (txn.delete(marker) if step.is_last else txn.put(marker, token))
                    return True
            except (Conflict, Aborted) as error:
                await attempts.failed(txn, error)
            if not step.is_first and (half := len(step.elements) // 2):
                await self._commit(step._replace(elements=step.elements[:half], is_last=False), marker, token)
                return await self._commit(step._replace(elements=step.elements[half:]), marker, token)

    async def _may_write(self, get: _Get, step: _Step, marker: bytes, token: bytes) -> bool:
        """Return False if the key is to stay. Raise _Changed."""
        if step.is_first and self._overwrite:
            return True
        found = await get(step.saved.key)
        mark = await get(marker) if marker else None
        if step.is_first and (found is None or mark is None):
            return found is None
        if found is None or mark is None or found.version != mark.version:
            raise _Changed
        if b"%020d" % mark.version > mark.value if step.is_first else mark.value != token:
            raise _Changed
        return True


def marker_of(key: bytes, shards: int) -> bytes:
    """Return the name of a collection's marker. It begins like the key, so that the same permissions apply."""
    stem = b"%s%s%08x-" % (key[: KEY_BYTES_MAX - _SUFFIX_BYTES_MAX], MARKER, crc32(key))
    shard = shard_of(key, shards)
    return next(name for number in itertools.count() if shard_of(name := b"%s%d" % (stem, number), shards) == shard)


def _steps(saved: SavedCollection) -> Iterator[_Step]:
    kind = saved.root.kind
    width = 2 if kind in (op.HASH, op.SORTED_SET) else 1
    is_first = True
    elements: list[list[Any]] = []
    size_bytes = arguments = 0
    pack = msgpack.Packer().pack
    for chunk in saved.chunks():
        for at in range(0, len(chunk), width):
            if size_bytes >= STEP_BYTES or arguments >= STEP_ARGUMENTS:
                yield _Step(saved, elements, is_first, False)
                is_first, elements, size_bytes, arguments = False, [], 0, 0
            element = chunk[at : at + width]
            elements.append(element)
            size_bytes += len(pack(element))
            arguments += 4 + len(element[0][1] or ()) if kind == op.STREAM else width
    yield _Step(saved, elements, is_first, True)
