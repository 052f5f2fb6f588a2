"""Stores the records of a file with the SDK's `BatchWriter`, and counts keys and lines for Import.

A batch is one transaction, whose commit checks that its keys are absent, or still as they were compared. So without
--overwrite, no write of another client is replaced, whenever it happens.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from itertools import chain
from typing import TYPE_CHECKING, NamedTuple

from raftkv.cli.files.records import Part, Record
from raftkv.cli.kv.exporting import expiry_in_files
from raftkv.cli.kv.whole_collections import Likeness, compare, later_parts
from raftkv.client.batches import BatchWriter
from raftkv.client.tasks import gather_ordered
from raftkv.client.txn.absence import assume_absent
from raftkv.client.values import Collection, Value, expiring
from raftkv.machines.collections import operations as op
from raftkv.machines.collections.copying import operations_adding
from raftkv.protocol.errors import BadRequest, Denied, TooLarge, show
from raftkv.protocol.limits import NUMBER_MAX

if TYPE_CHECKING:
    from raftkv.cli.kv.incoming import Incoming
    from raftkv.client.collections import Collections
    from raftkv.client.kv import RaftKV
    from raftkv.client.txn.transaction import Transaction
    from raftkv.protocol.parts import WireItem

COLLECTIONS_IN_FLIGHT = 32
ELEMENT_BYTES = 32
"""What an element adds to the size of a batch, so that a batch stays within a transaction's limit on elements."""
EXPIRY_TOLERANCE_MS = 5_000
"""Expiry times are converted between a shard's clock and this machine's, which is not exact."""
ANOTHER_VALUE = "another value"


class KeyExists(Exception):
    """The key of `record` is stored with another value or TTL."""

    def __init__(self, record: Record, difference: str) -> None:
        super().__init__(f"the key exists with {difference}")
        self.record = record


class _Plan(NamedTuple):
    """What a batch does with its records. Those in none of the lists are superseded by later ones."""

    new: list[Record]
    replacing: list[Record]
    unchanged: list[Record]
    refused: list[KeyExists]


class BulkWrites(BatchWriter[Record]):
    """Stores the records of `incoming`, and counts their keys. The first `lines` lines were skipped."""

    def __init__(self, client: RaftKV, collections: Collections, incoming: Incoming, shards: int, lines: int) -> None:
        super().__init__(self._store_batch, shards)
        self.new = self.replaced = self.unchanged = 0
        self.overwrites = False
        self.may_scan = True
        """Whether commits may check ranges instead of keys. One beyond a user's grants would be refused."""
        self.on_existing: Callable[[KeyExists], None] | None = None
        """If this is set, nothing is written, and it is called instead of raising KeyExists."""
        self.on_part: Callable[[Record, Part], None] = lambda record, part: None
        self._client = client
        self._collections = collections
        self._incoming = incoming
        self._skipped = lines
        self._expects_new_keys = True
        """Whether the latest batch had only new keys. The next one then tries to commit without reading its keys."""
        self._refused: dict[int, Record] = {}
        """Maps the `id` of a failed batch's first record to the record that was refused."""

    @property
    def lines(self) -> int:
        """How many lines at the beginning of the file are stored."""
        return self._skipped if self.last is None else max(self._skipped, self.last.lines_read)

    @property
    def failed(self) -> Record:
        """The record at which storing has failed."""
        return self._refused.get(id(self.first_record), self.first_record)

    async def add_all(self, records: list[Record]) -> None:
        """Take records to be stored. Wait while too many are in flight. Raise the error of an earlier one."""
        for record in records:
            size_bytes = record.size_bytes + (0 if record.part is None else ELEMENT_BYTES * len(record.part.elements))
            if not self.try_add(record, record.key, size_bytes):
                await self.add(record, record.key, size_bytes)

    async def _store_batch(self, records: list[Record]) -> None:
        latest = {record.key: record for record in records}
        if len(latest) < len(records):
            self._incoming.note_stored([each for each in records if each.part is None and latest[each.key] is not each])
        try:
            await self._store_distinct(list(latest.values()), records[0])
        except Denied as error:  # the request had many keys, and the error names one of them
            named = (record for record in records if f" on {show(record.key)}" in error.reason)
            self._refused.setdefault(id(records[0]), next(named, records[0]))
            raise
        self.replaced += len(records) - len(latest)
        self._incoming.release(records)

    async def _store_distinct(self, records: list[Record], first: Record, elements_max: int | None = None) -> None:
        """Commit the strings, and up to `elements_max` of each collection's first part. Then add the other elements."""
        has_assumed = assumes_new = self._expects_new_keys and self.on_existing is None
        has_read = False

        async def body(txn: Transaction) -> _Plan:
            nonlocal assumes_new, has_read
            has_read = not assumes_new
            plan = _Plan(records, [], [], []) if assumes_new else await self._plan(txn, records)
            if self.on_existing is None:
                _write(txn, plan.new + plan.replacing, elements_max)
            if assumes_new:  # if a key exists, the next attempt reads them all
                assume_absent(txn, may_scan=self.may_scan)
                assumes_new = False
            return plan

        async def complete(record: Record, part: Part) -> None:
            rest = [] if elements_max is None else [_tail(part, elements_max)]
            try:
                for each in chain(rest, later_parts(record, merged=True)):
                    await self._add_part(record, each)
                    self.on_part(record, each)
            except Exception:
                self._refused[id(first)] = record
                raise

        try:
            plan = await self._client.run_transaction(body)
        except TooLarge:
            if half := len(records) // 2:
                await self._store_distinct(records[:half], first)
                await self._store_distinct(records[half:], first)
            elif (part := records[0].part) and (half := len(part.elements[:elements_max]) // 2):
                await self._store_distinct(records, first, half)
            else:
                self._refused[id(first)] = records[0]
                raise
            return
        written = plan.new + plan.replacing
        if self.on_existing is None:
            begun = [
                (each, each.part)
                for each in written
                if each.part and (elements_max or each.part.end < each.part.length)
            ]
            await gather_ordered((complete(*each) for each in begun), COLLECTIONS_IN_FLIGHT)
        else:
            for error in plan.refused:
                self.on_existing(error)
        if not self.overwrites:
            self._incoming.note_stored(written + plan.unchanged)
        self._expects_new_keys = len(plan.new) == len(records)
        if has_assumed and has_read and self._expects_new_keys:  # other keys lie between the source's
            self.may_scan = False
        self.new += len(plan.new)
        self.unchanged += len(plan.unchanged)
        self.replaced += len(records) - len(plan.new) - len(plan.unchanged) - len(plan.refused)

    async def _plan(self, txn: Transaction, records: list[Record]) -> _Plan:
        """Compare the records with the stored keys. Raise KeyExists."""
        keys = [record.key for record in records]
        if self.overwrites:  # the lookup is only for the counts, so the commit needn't depend on it
            existing = await self._client.existing(keys, atomic=False)
            new = [each for each in records if each.key not in existing]
            return _Plan(new, [each for each in records if each.key in existing], [], [])
        await txn.read_ahead(keys)
        stored = {key: found for key in keys if (found := await txn._get(key)) is not None}
        pairs = [(each, stored[each.key]) for each in records if each.key in stored]
        likenesses = await gather_ordered((_likeness(txn, *pair) for pair in pairs), COLLECTIONS_IN_FLIGHT)
        plan = _Plan([each for each in records if each.key not in stored], [], [], [])
        for (record, found), likeness in zip(pairs, likenesses, strict=True):
            difference = other_expiry(found, record.expires_ms) if likeness is Likeness.EQUAL else ANOTHER_VALUE
            if not difference:
                plan.unchanged.append(record)
            elif likeness is Likeness.BEGUN or await self._incoming.has_stored(record.key, found):
                plan.replacing.append(record)
            elif not await self._incoming.is_superseded(record):
                if self.on_existing is None:
                    raise KeyExists(record, difference)
                plan.refused.append(KeyExists(record, difference))
        return plan

    async def _add_part(self, record: Record, part: Part) -> None:
        operations = operations_adding(part.kind, part.chunk)
        if (ttl_s := _ttl_s(record)) is not None:  # with every part: the key may have expired since the last one
            operations.append([op.EXPIRE, min(round(ttl_s * 1000), NUMBER_MAX)])
        try:
            replies = await self._collections.operate(record.key, operations) if operations else []
        except TooLarge:
            half = len(part.elements) // 2
            if not half:
                raise
            await self._add_part(record, part._replace(elements=part.elements[:half]))
            await self._add_part(record, _tail(part, half))
            return
        if any(type(reply) is str for reply in replies):
            raise BadRequest("another client has written the key during its import")


def other_expiry(found: Value, expires_ms: int | None) -> str:
    """Say how the expiry of a stored value differs from the source's; return an empty string if it doesn't."""
    stored_ms = expiry_in_files(found)
    if stored_ms is None or expires_ms is None:
        return "" if stored_ms == expires_ms else f"the same value, but {'without' if expires_ms else 'with'} a TTL"
    if abs(stored_ms - expires_ms) <= EXPIRY_TOLERANCE_MS:
        return ""
    seconds = abs(stored_ms - expires_ms) // 1000
    return f"the same value, but expires {seconds:,} s {'later' if stored_ms > expires_ms else 'earlier'}"


async def _likeness(txn: Transaction, record: Record, found: Value) -> Likeness:
    if type(found) is not Collection:
        return Likeness.EQUAL if record.part is None and found.value == record.value else Likeness.DIFFERENT
    if record.part is None or record.part.kind != found.kind:
        return Likeness.DIFFERENT
    from raftkv.client.txn.replacing import collections_of

    return await compare(collections_of(txn).chunks(record.key, found), record)


def _write(txn: Transaction, records: list[Record], elements_max: int | None) -> None:
    """Replace the keys with the strings, and with the beginnings of the collections."""
    strings = {
        each.key: each.value or b"" if each.expires_ms is None else _expiring(each)
        for each in records
        if each.part is None
    }
    txn._write_all(strings)
    if len(strings) < len(records):
        from raftkv.client.txn.replacing import replace

        heads = [
            (each, part._replace(elements=part.elements[:elements_max])) for each in records if (part := each.part)
        ]
        replace(txn, {each.key: Collection.of(head.kind, [head.chunk], _ttl_s(each)) for each, head in heads})


def _tail(part: Part, start: int) -> Part:
    return part._replace(offset=part.offset + start, elements=part.elements[start:])


def _ttl_s(record: Record) -> float | None:
    return None if record.expires_ms is None else max(0.001, record.expires_ms / 1000 - time.time())


def _expiring(record: Record) -> WireItem:
    return expiring(record.value or b"", _ttl_s(record), None)
