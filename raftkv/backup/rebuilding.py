"""Restores collections into a cluster that is in use, by transactions that add their elements.

A small collection takes one transaction. A large one takes several, and has a *marker* until the last: another key in
the same shard, which each of them writes too. The two keys have the same version unless a client has changed one. So a
repeated restore recognizes an incomplete collection, and knows whether starting over would discard a client's writes.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from typing import Any
from zlib import crc32

import msgpack

from raftkv.backup.at_rest import SavedCollection
from raftkv.backup.throttle import Throttle
from raftkv.client.kv import RaftKV
from raftkv.client.transactions import Transaction
from raftkv.machines.collections import operations as op
from raftkv.machines.collections.copying import operations_adding
from raftkv.machines.collections.editor import ABSENT, Editor, digest_of
from raftkv.machines.collections.operations import Operation, encode_operations
from raftkv.machines.collections.pages import Budget
from raftkv.machines.records import Item, item_to_wire
from raftkv.machines.slots import shard_of
from raftkv.protocol.errors import Aborted, Conflict
from raftkv.protocol.limits import KEY_BYTES_MAX
from raftkv.protocol.messages import TYPED

STEP_BYTES = 512 * 1024
STEP_ARGUMENTS = 2_048
"""A transaction ends with the element that reaches one of these sizes. They must not depend on options: a repeated
restore looks for a marker only if it needs one itself."""
REBUILT_AT_ONCE = 8
MARKER = b":restore-incomplete:"
_SUFFIX_BYTES_MAX = 64


class _Changed(Exception):
    """A client has changed an incomplete collection."""


class Rebuilder:
    """Restores collections through `kv`. An existing key stays, unless `overwrite` is set.

    `incomplete` has the keys that may lack some of their elements so far.
    """

    def __init__(self, kv: RaftKV, throttle: Throttle, incomplete: set[bytes], *, overwrite: bool) -> None:
        self._incomplete = incomplete
        self._kv = kv
        self._throttle = throttle
        self._overwrite = overwrite
        self._slots = asyncio.Semaphore(REBUILT_AT_ONCE)

    async def rebuild(self, saved: SavedCollection) -> bool | None:
        """Return whether the collection was restored; None if it stays incomplete because a client has changed it."""
        key, marker = saved.key, b""
        token = self._kv._cluster.rng.randbytes(8).hex().encode()
        async with self._slots:
            try:
                for number, (operations, is_last) in enumerate(_steps(saved)):
                    if not marker and not is_last:
                        marker = marker_of(key, await self._kv.shard_count())
                    item = _as_write(operations)
                    await self._throttle.wait(len(key) + len(item.value))
                    if not await self._transact(partial(self._step, key, marker, token, item, not number, is_last)):
                        self._incomplete.discard(key)
                        return False
            except _Changed:
                self._incomplete.add(key)
                return None
        self._incomplete.discard(key)
        return True

    async def _step(
        self, key: bytes, marker: bytes, token: bytes, item: Item, is_first: bool, is_last: bool, txn: Transaction
    ) -> bool:
        """Write `item`, or return False if the key is to stay. `token` tells this restore from a concurrent one."""
        if not (is_first and self._overwrite):
            found = await txn._get(key)
            mark = await txn._get(marker) if marker else None
            if is_first and found is not None and mark is None:
                return False
            is_untouched = found is not None and mark is not None and found.version == mark.version
            if not ((is_untouched or found is None) if is_first else (is_untouched and mark and mark.value == token)):
                raise _Changed
        txn._write(key, item_to_wire(item))
        if marker:
            self._incomplete.add(key)
            await (txn.delete(marker) if is_last else txn.put(marker, token))
        return True

    async def _transact(self, body: Callable[[Transaction], Awaitable[bool]]) -> bool:
        """Like `RaftKV.run_transaction`, but `get` accepts collections."""
        attempts = self._kv.attempts()
        while True:
            txn = Transaction(self._kv._cluster, self._kv._read, flags=TYPED)
            try:
                async with txn:
                    return await body(txn)
            except (Conflict, Aborted) as error:
                await attempts.failed(txn, error)


def marker_of(key: bytes, shards: int) -> bytes:
    """Return the name of a collection's marker. It begins like the key, so that the same permissions apply."""
    stem = b"%s%s%08x-" % (key[: KEY_BYTES_MAX - _SUFFIX_BYTES_MAX], MARKER, crc32(key))
    shard = shard_of(key, shards)
    return next(name for number in itertools.count() if shard_of(name := b"%s%d" % (stem, number), shards) == shard)


def _steps(saved: SavedCollection) -> Iterator[tuple[list[Operation], bool]]:
    """Yield the operations of each transaction, and whether it is the last. Only that one lets the key expire."""
    kind = saved.root.kind
    width = 2 if kind in (op.HASH, op.SORTED_SET) else 1
    head: list[Operation] = [[op.DELETE]]
    elements: list[Any] = []
    size_bytes = arguments = 0
    pack = msgpack.Packer().pack
    for chunk in saved.chunks():
        for at in range(0, len(chunk), width):
            if size_bytes >= STEP_BYTES or arguments >= STEP_ARGUMENTS:
                yield head + operations_adding(kind, elements), False
                head, elements, size_bytes, arguments = [], [], 0, 0
            element = chunk[at : at + width]
            elements += element
            size_bytes += len(pack(element))
            arguments += 4 + len(element[0][1] or ()) if kind == op.STREAM else width
    yield head + operations_adding(kind, elements) + [[op.EXPIRE, saved.left_ms]] * bool(saved.left_ms), True


def _as_write(operations: list[Operation]) -> Item:
    """All elements are new, so the replies are those that an empty collection gives, except for a list's length."""
    for operation in operations:
        if operation[0] == op.LIST_PUSH:
            operation[1] |= op.QUIET
    editor, budget = Editor(ABSENT, b"", lambda *_: b""), Budget()
    replies = [editor.apply(operation, budget) for operation in operations]
    return Item(encode_operations(operations), 0, 0, digest_of(replies))
