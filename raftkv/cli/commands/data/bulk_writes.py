"""Stores the records of a file with the SDK's `BatchWriter`, and counts keys and lines for Import."""

from __future__ import annotations

import time
from contextlib import suppress
from itertools import chain
from os.path import commonprefix
from typing import TYPE_CHECKING

from raftkv.cli.files.records import Part, Record
from raftkv.client.batches import BatchWriter
from raftkv.client.tasks import gather_ordered
from raftkv.client.values import expiring
from raftkv.machines.collections import operations as op
from raftkv.machines.collections.copying import operations_adding
from raftkv.machines.slots import shard_of
from raftkv.protocol.errors import BadRequest, Denied, RaftKVError, TooLarge, show
from raftkv.protocol.limits import KEY_BYTES_MAX, NUMBER_MAX

if TYPE_CHECKING:
    from raftkv.client.collections import Collections
    from raftkv.client.kv import RaftKV
    from raftkv.client.transactions import Transaction
    from raftkv.protocol.parts import WireItem

COLLECTIONS_IN_FLIGHT = 32
PROBED_KEYS_MIN = 64
PROBE_TIMEOUT_S = 1.0
PROBE_FAILURES_MAX = 8
"""After so many consecutive batches that overlap stored keys, the file probably isn't sorted, or replaces them."""


class BulkWrites(BatchWriter[Record]):
    """Stores records, and counts `new` keys and `replaced` values. The first `lines` lines were skipped."""

    def __init__(self, client: RaftKV, collections: Collections, shards: int, lines: int) -> None:
        super().__init__(self._store_batch, shards)
        self.new = self.replaced = 0
        self.collections = collections
        self.may_scan = True
        """Whether to scan ranges to save lookups. A scan beyond a user's grants would be audited as a refusal."""
        self._client = client
        self._skipped = lines
        self._empty_prefixes: tuple[bytes, ...] = ()
        self._probe_failures = 0
        self._refused: dict[int, Record] = {}
        """Maps the `id` of a failed batch's first record to the record that was refused."""
        self._was_new: dict[bytes, bool] = {}
        """How each collection of several parts was counted, in case it is withdrawn."""

    @property
    def lines(self) -> int:
        """How many lines at the beginning of the file are stored."""
        return self._skipped if self.last is None else max(self._skipped, self.last.lines_read)

    @property
    def failed(self) -> Record:
        """The record at which storing has failed."""
        return self._refused.get(id(self.first_record), self.first_record)

    async def expect_distinct_keys(self, prefix: bytes) -> None:
        """If no key has the prefix yet, count such keys as new without a lookup, which is a quarter of the work."""
        with suppress(Denied):
            if self.may_scan and not [pair async for pair in self._client.scan(prefix, keys_only=True, limit=1)]:
                self._empty_prefixes = (prefix,)

    async def _store_batch(self, records: list[Record]) -> None:
        try:
            await self._store_records(records)
        except Denied as error:  # the request had many keys, and the error names one of them
            named = (record for record in records if f" on {show(record.key)}" in error.reason)
            self._refused.setdefault(id(records[0]), next(named, records[0]))
            raise

    async def _store_records(self, records: list[Record]) -> None:
        keys = [record.key for record in records if record.part is None or not record.is_continuation]
        unknown = [key for key in keys if not key.startswith(self._empty_prefixes)] if self._empty_prefixes else keys
        existing = await self._client.existing(unknown) if unknown and not await self._are_new(unknown) else set()
        strings = [record for record in records if record.part is None]
        parts: dict[bytes, list[Record]] = {}
        for record in records if len(strings) < len(records) else ():
            if record.part is None:
                parts.pop(record.key, None)  # the string comes later in the file, but is stored first
            else:
                parts.setdefault(record.key, []).append(record)

        async def put_all(txn: Transaction) -> None:
            txn._write_all(
                {each.key: each.value or b"" if each.expires_ms is None else _expiring(each) for each in strings}
            )

        async def build(key_records: list[Record]) -> None:
            for record in key_records:
                assert record.part is not None
                try:
                    await self._store_part(record, record.part)
                except Exception:
                    self._refused[id(records[0])] = record
                    raise

        if strings:
            await self._client.run_transaction(put_all)
        await gather_ordered((build(key_records) for key_records in parts.values()), COLLECTIONS_IN_FLIGHT)
        new = len(set(keys) - existing)
        self.new += new
        self.replaced += len(keys) - new
        for record in chain.from_iterable(parts.values()):
            if record.value is None:
                was_new = self._was_new.pop(record.key, True)
                self.new, self.replaced = self.new - was_new, self.replaced - (not was_new)
            elif record.part is not None and not record.part.offset and record.part.end < record.part.length:
                self._was_new[record.key] = record.key not in existing

    async def _are_new(self, keys: list[bytes]) -> bool:
        """Whether the shard has no key between the first and the last of these. For a sorted file, one seek tells."""
        if not self.may_scan or len(keys) < PROBED_KEYS_MIN or self._probe_failures >= PROBE_FAILURES_MAX:
            return False
        low, high = min(keys), max(keys)
        if low[-1:] in (b"", b"\0"):
            return False
        prefix = commonprefix([low, high])  # noqa: RUF071 - keys aren't paths
        before = (low[:-1] + bytes([low[-1] - 1, 0xFF]))[:KEY_BYTES_MAX]
        try:
            pairs, resume = await self._client.with_timeout(PROBE_TIMEOUT_S).scan_shard(
                shard_of(low, self._shards), prefix, after=before, limit=1, keys_only=True
            )
        except RaftKVError:  # it may concern other keys of the range: a lock, for example
            self._probe_failures = PROBE_FAILURES_MAX
            return False
        are_new = all(key > high for key, _ in pairs) and (resume is None or resume > high)
        self._probe_failures = 0 if are_new else self._probe_failures + 1
        return are_new

    async def _store_part(self, record: Record, part: Part) -> None:
        """Add the elements. The first part atomically replaces the key, so a repeated import duplicates nothing."""
        if record.value is None:
            await self.collections.operate(record.key, [[op.DELETE]])
            return
        operations = ([] if part.offset else [[op.DELETE]]) + operations_adding(part.kind, part.chunk)
        if (ttl_s := _ttl_s(record)) is not None:  # with every part: the key may have expired since the last one
            operations.append([op.EXPIRE, min(round(ttl_s * 1000), NUMBER_MAX)])
        try:
            replies = await self.collections.operate(record.key, operations) if operations else []
        except TooLarge:
            half = len(part.elements) // 2
            if not half:
                raise
            await self._store_part(record, part._replace(elements=part.elements[:half]))
            await self._store_part(record, part._replace(offset=part.offset + half, elements=part.elements[half:]))
            return
        if any(type(reply) is str for reply in replies):
            raise BadRequest("another client has written the key during its import")


def _ttl_s(record: Record) -> float | None:
    return None if record.expires_ms is None else max(0.001, record.expires_ms / 1000 - time.time())


def _expiring(record: Record) -> WireItem:
    return expiring(record.value or b"", _ttl_s(record), None)
