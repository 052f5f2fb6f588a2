"""Bulk writes for `put_many` and Import: key-value pairs are batched by shard, and each batch is one transaction.

A single-shard transaction needs no coordinator. The batches of a shard run sequentially, so the values of a key are
written in input order.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Set
from contextlib import suppress
from types import TracebackType
from typing import Generic, Protocol, TypeVar, runtime_checkable

from raftkv.client.values import as_key, as_value
from raftkv.machines.slots import shard_of
from raftkv.protocol.errors import (
    Aborted,
    Busy,
    Conflict,
    Denied,
    Interrupted,
    Locked,
    NotAuthenticated,
    OutcomeUnknown,
    TooLarge,
    Unavailable,
)

R = TypeVar("R")
V_co = TypeVar("V_co", covariant=True)


@runtime_checkable
class ByKey(Protocol[V_co]):
    """A mapping whose keys are bytes, str or both. `Mapping` can't express that: it is invariant in its keys."""

    def items(self) -> Iterable[tuple[bytes | str, V_co]]: ...


Pairs = Iterable[tuple[bytes | str, bytes | str]]

BATCH_PAIRS = 256
BATCH_BYTES = 1 << 20
"""A batch is sent when it has so many pairs or bytes."""
IN_FLIGHT = 16 * BATCH_PAIRS
IN_FLIGHT_BYTES = 16 * BATCH_BYTES
"""The limits for all batches together."""
CHUNK_PAIRS = 16 * IN_FLIGHT
CHUNK_BYTES = 2 * IN_FLIGHT_BYTES
"""How much `put_many` takes from an iterator before it writes."""


class BulkWrite:
    """The context of a write of several requests. Once it `has_begun`, no error may imply that nothing was written.

    So a transient failure becomes OutcomeUnknown, with the original error as its cause. Denied and NotAuthenticated
    say how many keys were changed, unless there are none. Any other error gets a note.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self.has_begun = False
        self._changed = 0
        self._is_exact = True
        self._running = 0
        self._refusal: Denied | NotAuthenticated | None = None
        self._settled = asyncio.Event()

    async def step(self, write: Callable[[], Awaitable[int]]) -> int:
        """Run one atomic write, which returns how many keys it has changed.

        After a refusal no step starts. It is raised only when the running steps have ended, because cancelling them
        would leave their outcomes unknown.
        """
        count = 0
        if self._refusal is None:
            self._running += 1
            try:
                count = await write()
                self._changed += count
            except (Denied, NotAuthenticated) as error:
                self._refusal = self._refusal or error
            except BaseException as error:
                self._is_exact &= isinstance(error, TooLarge)
                raise
            finally:
                self._running -= 1
                if self._refusal is not None and not self._running:
                    self._settled.set()
        if self._refusal is not None:
            await self._settled.wait()
            raise self._refusal
        return count

    def __enter__(self) -> BulkWrite:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, where: TracebackType | None
    ) -> None:
        if not self.has_begun or not isinstance(error, Exception) or isinstance(error, Interrupted):
            return
        if isinstance(error, (Denied, NotAuthenticated)):
            if self._changed or not self._is_exact:
                count = f"{'' if self._is_exact else 'at least '}{self._changed:,} of the keys"
                raise type(error)(f"{error.reason}; {self.name} is not atomic, and has changed {count}") from None
            return
        if isinstance(error, (Unavailable, OutcomeUnknown, Locked, Busy, Conflict, Aborted)):
            summary, _, _ = str(error).partition("; ")  # the rest is about one batch only
            problem = error.details.problem or summary
            details = error.details._replace(command="", key=None, problem=problem)
            raise OutcomeUnknown(f"part of {self.name} ({problem})", details=details) from error
        error.add_note(f"{self.name} is not atomic: part of it may have been applied")


async def in_halves(store: Callable[[list[R]], Awaitable[object]], records: list[R]) -> None:
    """Have `store` write the records, or if that raises TooLarge, their halves in order.

    A client can't size its batches by the retained values that they replace, which are limited too.
    """
    try:
        await store(records)
    except TooLarge:
        if not (half := len(records) // 2):
            raise
    else:
        return
    await in_halves(store, records[:half])
    await in_halves(store, records[half:])


def items_of(mapping: ByKey[R], name: str) -> Iterable[tuple[bytes | str, R]]:
    if not hasattr(mapping, "items"):
        raise TypeError(f"{name} must be a mapping, not {type(mapping).__name__}")
    return mapping.items()


def chunks(pairs: ByKey[bytes | str] | Pairs) -> Iterator[list[tuple[bytes, bytes]]]:
    """Yield the pairs as bytes, in lists of a bounded size. Raise TypeError or TooLarge."""
    chunk: list[tuple[bytes, bytes]] = []
    size_bytes = 0
    if not any(hasattr(pairs, method) for method in ("items", "__iter__", "__getitem__")):
        raise TypeError(f"put_many takes a mapping or (key, value) pairs, not {type(pairs).__name__}")
    for pair in pairs.items() if isinstance(pairs, ByKey) else pairs:
        if type(pair) is not tuple and isinstance(pair, (str, bytes, Mapping, Set, int, float)):  # most would unpack
            raise TypeError(f"put_many takes a mapping or (key, value) pairs, but an item is a {type(pair).__name__}")
        key, value = pair
        key, value = as_key(key), as_value(value)
        chunk.append((key, value))
        size_bytes += len(key) + len(value)
        if len(chunk) == CHUNK_PAIRS or size_bytes >= CHUNK_BYTES:
            yield chunk
            chunk, size_bytes = [], 0
    if chunk:
        yield chunk


class _Batch(Generic[R]):
    """Some records of one shard. `task` stores them once they are sent.

    `position` and `offset_bytes` count the records of all shards before the first one, and `previous` is the last.
    """

    __slots__ = ("offset_bytes", "position", "previous", "records", "shard", "size_bytes", "task")

    def __init__(self, shard: int, position: int, offset_bytes: int, previous: R | None) -> None:
        self.shard = shard
        self.position = position
        self.offset_bytes = offset_bytes
        self.previous = previous
        self.records: list[R] = []
        self.size_bytes = 0
        self.task: asyncio.Task[None] | None = None


class BatchWriter(Generic[R]):
    """Has `store` write records in batches. `last` is the last record that is stored with all those added before it."""

    def __init__(self, store: Callable[[list[R]], Awaitable[None]], shards: int) -> None:
        self.last: R | None = None
        self._store = store
        self._shards = shards
        self._filling: dict[int, _Batch[R]] = {}
        self._last_of_shard: dict[int, asyncio.Task[None]] = {}
        self._waiting: deque[_Batch[R]] = deque()  # in the order of their first records
        self._latest: R | None = None
        self._added = self._added_bytes = 0
        self._added_max, self._added_bytes_max = IN_FLIGHT, IN_FLIGHT_BYTES

    @property
    def first_waiting(self) -> asyncio.Task[None] | None:
        """The task that stores the first record that isn't stored yet; None if it hasn't begun."""
        return self._waiting[0].task if self._waiting else None

    @property
    def first_record(self) -> R:
        """The first record that isn't stored yet. After an error, it is in the batch that failed."""
        return self._waiting[0].records[0]

    async def add(self, record: R, key: bytes, size_bytes: int) -> None:
        """Take a record to be stored. Wait while too many are in flight. Raise the error of an earlier one."""
        while not self.try_add(record, key, size_bytes):
            await self._finish_first()

    def try_add(self, record: R, key: bytes, size_bytes: int) -> bool:
        """Like `add`, but return False instead of waiting. That saves a coroutine for each record."""
        if self._added >= self._added_max or self._added_bytes > self._added_bytes_max:
            return False
        shard = shard_of(key, self._shards)
        batch = self._filling.get(shard)
        if batch is None:
            batch = self._filling[shard] = _Batch(shard, self._added, self._added_bytes, self._latest)
            self._waiting.append(batch)
        batch.records.append(record)
        batch.size_bytes += size_bytes
        self._latest = record
        self._added += 1
        self._added_bytes += size_bytes
        if len(batch.records) == BATCH_PAIRS or batch.size_bytes >= BATCH_BYTES:
            self._send(batch)
        return True

    def send(self) -> None:
        """Begin to store all records that were taken."""
        for batch in list(self._filling.values()):
            self._send(batch)

    async def finish(self) -> None:
        """Wait until all records are stored. Raise the error of the first that can't be."""
        self.send()
        while self._waiting:
            await self._finish_first()

    def settle(self) -> None:
        """Advance `last`. Raise the error of the first record that can't be stored."""
        waiting = self._waiting
        while waiting and (task := waiting[0].task) is not None and task.done():
            task.result()
            waiting.popleft()
            first = waiting[0] if waiting else _Batch(0, self._added, self._added_bytes, self._latest)
            self.last = first.previous
            self._added_max, self._added_bytes_max = first.position + IN_FLIGHT, first.offset_bytes + IN_FLIGHT_BYTES

    async def cancel(self) -> None:
        """Cancel the batches in flight, and advance `last`."""
        with suppress(Exception, asyncio.CancelledError):
            self.settle()
        tasks = list(self._last_of_shard.values())
        tasks += [batch.task for batch in self._waiting if batch.task is not None]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _send(self, batch: _Batch[R]) -> None:
        del self._filling[batch.shard]
        before = self._last_of_shard.get(batch.shard)
        batch.task = asyncio.get_running_loop().create_task(self._store_after(before, batch.records))
        self._last_of_shard[batch.shard] = batch.task

    async def _finish_first(self) -> None:
        batch = self._waiting[0]
        if batch.task is None:  # with many shards no batch ever fills: one at a time, each would cost a round trip
            self.send()
        assert batch.task is not None
        await asyncio.wait([batch.task])
        self.settle()

    async def _store_after(self, before: asyncio.Task[None] | None, records: list[R]) -> None:
        if before is not None:
            await before
        await self._store(records)
