"""Stores the pairs of a file fast: those of one shard together, in one transaction.

The transactions of a shard run one after another, so that the values of a key keep the file's order.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from contextlib import suppress
from typing import TYPE_CHECKING

from raftkv.cli.files.records import Record
from raftkv.machines.slots import shard_of

if TYPE_CHECKING:
    from raftkv.cli.session import KvClient, TransactionClient

BATCH_PAIRS = 256
BATCH_BYTES = 1 << 20
"""A transaction is sent when it has so many pairs or bytes."""
IN_FLIGHT = 16 * BATCH_PAIRS
IN_FLIGHT_BYTES = 16 * BATCH_BYTES
"""How much may be under way together, in all transactions."""


class _Batch:
    """Some records of one shard. `task` stores them once they are sent, and `at` is the record that it can't store."""

    __slots__ = ("at", "records", "shard", "size_bytes", "task")

    def __init__(self, shard: int) -> None:
        self.shard = shard
        self.records: list[Record] = []
        self.size_bytes = 0
        self.task: asyncio.Task[None] | None = None
        self.at: Record | None = None


class BulkWrites:
    """Stores records, and knows up to which line of their file that is done.

    The first `lines` lines are stored. There were `new` keys, and `replaced` values. `last` is the last record in the
    file's order before which nothing is missing.
    """

    def __init__(self, client: KvClient, shards: int, lines: int) -> None:
        self.lines = lines
        self.new = self.replaced = 0
        self.last: Record | None = None
        self._client = client
        self._shards = shards
        self._filling: dict[int, _Batch] = {}
        self._last_of_shard: dict[int, asyncio.Task[None]] = {}
        self._waiting: deque[tuple[Record, _Batch]] = deque()  # in the file's order
        self._waiting_bytes = 0

    @property
    def first_waiting(self) -> asyncio.Task[None] | None:
        """The task that stores the first record that isn't stored yet; None if it hasn't begun."""
        return self._waiting[0][1].task if self._waiting else None

    @property
    def failed_line(self) -> int:
        """The number of the line at which storing has failed."""
        record, batch = self._waiting[0]
        return (batch.at or record).line

    async def add(self, record: Record) -> None:
        """Take a record to be stored. Wait while too many are under way. Raises the error of an earlier one."""
        while len(self._waiting) >= IN_FLIGHT or self._waiting_bytes > IN_FLIGHT_BYTES:
            await self._finish_first()
        shard = shard_of(record.key, self._shards)
        batch = self._filling.get(shard)
        if batch is None:
            batch = self._filling[shard] = _Batch(shard)
        batch.records.append(record)
        batch.size_bytes += record.size_bytes
        self._waiting.append((record, batch))
        self._waiting_bytes += record.size_bytes
        if len(batch.records) == BATCH_PAIRS or batch.size_bytes >= BATCH_BYTES:
            self._send(batch)

    def send(self) -> None:
        """Begin to store all records that were taken."""
        for batch in list(self._filling.values()):
            self._send(batch)

    async def finish(self) -> None:
        """Wait until all records are stored. Raises the error of the first that can't be."""
        self.send()
        while self._waiting:
            await self._finish_first()

    def settle(self) -> None:
        """Note which lines are stored. Raises the error of the first record that can't be."""
        while self._waiting:
            record, batch = self._waiting[0]
            if batch.task is None or not batch.task.done():
                return
            batch.task.result()
            self._waiting.popleft()
            self._waiting_bytes -= record.size_bytes
            self.lines, self.last = max(self.lines, record.lines_read), record

    async def cancel(self) -> None:
        """End what is still under way, and note which lines are stored."""
        with suppress(Exception, asyncio.CancelledError):
            self.settle()
        tasks = list(self._last_of_shard.values())
        tasks += [batch.task for _, batch in self._waiting if batch.task is not None]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _send(self, batch: _Batch) -> None:
        del self._filling[batch.shard]
        before = self._last_of_shard.get(batch.shard)
        batch.task = asyncio.get_running_loop().create_task(self._store(batch, before))
        self._last_of_shard[batch.shard] = batch.task

    async def _finish_first(self) -> None:
        _, batch = self._waiting[0]
        if batch.task is None:
            self._send(batch)
        assert batch.task is not None
        await asyncio.wait([batch.task])
        self.settle()

    async def _store(self, batch: _Batch, before: asyncio.Task[None] | None) -> None:
        if before is not None:
            await before
        keys = {record.key for record in batch.records}
        there = await self._client.existing(keys)

        async def put_all(txn: TransactionClient) -> None:
            for record in batch.records:
                assert record.value is not None
                batch.at = record
                if record.expires_ms is None:
                    await txn.put(record.key, record.value)
                else:
                    await txn.put(record.key, record.value, ttl_s=max(0.001, record.expires_ms / 1000 - time.time()))
            batch.at = None

        await self._client.run_transaction(put_all)
        new = len(keys - there)
        self.new += new
        self.replaced += len(batch.records) - new
