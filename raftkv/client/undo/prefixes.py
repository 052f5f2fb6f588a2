"""The undo of a prefix: it is planned from a snapshot, and written by transactions that validate the plan's versions.

A snapshot has no prepared transaction, so each one is in its journals completely or not at all, unless it was trimmed.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import takewhile
from typing import NamedTuple

from msgspec.msgpack import Decoder, Encoder

from raftkv.client.batches import BATCH_BYTES, BulkWrite
from raftkv.client.core import ClientCore
from raftkv.client.pinned import PinnedClient
from raftkv.client.ranges.scan import Tally, key_range
from raftkv.client.rpc.cluster import bad_reply
from raftkv.client.tasks import gather_ordered
from raftkv.client.txn.attempts import transact
from raftkv.client.txn.core import TransactionCore
from raftkv.client.undo.changes import Reader, Time, as_unix_us, check_floor, first_request, now_us, shards_of
from raftkv.client.undo.cut import AFTER, History, UndoCut, blob
from raftkv.client.undo.rules import Journal, read_rules, select
from raftkv.client.undo.steps import REMOVALS, ReadTime, Step
from raftkv.client.values import Collection, Value, as_key, decode_values, expiring
from raftkv.machines.revisions import ABSENT_MARK, EXPIRED_MARK
from raftkv.machines.slots import shard_of
from raftkv.protocol.errors import (
    BadRequest,
    NotRetained,
    Obstacle,
    RaftKVError,
    UndoConflict,
    UndoRefused,
    VersionMismatch,
    show,
)
from raftkv.protocol.limits import JOURNAL_ENTRY_BYTES_MAX, NUMBER_MAX, TXN_BYTES_MAX, TXN_KEYS_MAX
from raftkv.protocol.requests.reads import TYPED, Gets

SHARDS_AT_ONCE = 8
BATCH_KEYS = 1_000
BATCHES_AT_ONCE = 4
REPLACED_BYTES_MAX = JOURNAL_ENTRY_BYTES_MAX // 2
"""What one transaction may replace. A batch stays below this, because it replaces the values of a single reply."""
RECORD_BYTES = 100
"""About what a journal keeps for a change, besides the key and the replaced value."""
CACHE_KIB = 32 * 1024
_SCHEMA = f"""
PRAGMA journal_mode = OFF; PRAGMA cache_size = -{CACHE_KIB};
CREATE TABLE batches (steps);
CREATE TABLE sorted_steps (key PRIMARY KEY, step) WITHOUT ROWID;
CREATE TABLE obstacles (key PRIMARY KEY, obstacle) WITHOUT ROWID;
"""
_encode = Encoder().encode
_decode = Decoder(list[Step]).decode


class Undone(NamedTuple):
    """How many keys an undo has `restored` to an old value, `deleted` because they were new, and `skipped`."""

    restored: int
    deleted: int
    skipped: int
    is_atomic: bool


class UndoPlan:
    """The writes that undo the changes of `prefix` from `since_us` to `until_us`. Use `Planning` to create it."""

    def __init__(
        self, kv: ClientCore, database: sqlite3.Connection, prefix: bytes, since_us: int, until_us: int
    ) -> None:
        self.prefix = prefix
        self.since_us = since_us
        self.until_us = until_us
        """Planning sets this to the time of the latest change, if the period has no end. Resume with that."""
        self._kv = kv
        self._database = database
        self._shards: Sequence[int] = ()
        self._restored = self._deleted = self._skipped = self._size_bytes = self._replaced_bytes = 0
        self._unrecorded: dict[int, int] = {}
        """The lowest revision of each shard that has no record, and may be in the period; see `JournalPage`."""
        self._is_sorted = False
        self._bulk = BulkWrite("undo")
        database.executescript(_SCHEMA)

    @property
    def totals(self) -> Undone:
        is_atomic = self._restored + self._deleted <= TXN_KEYS_MAX and self._size_bytes <= TXN_BYTES_MAX
        is_atomic &= self._replaced_bytes <= REPLACED_BYTES_MAX
        return Undone(self._restored, self._deleted, self._skipped, is_atomic)

    @property
    def has_begun(self) -> bool:
        """Whether a batch may have been written."""
        return self._bulk.has_begun

    def steps(self) -> Iterator[Step]:
        """Yield the writes, in key order."""
        if not self._is_sorted:  # only on demand, because a row for each key slows the planning by a third
            self._is_sorted = True
            rows = ((blob(step.key), blob(_encode([step]))) for batch in self._batches() for step in batch)
            self._database.executemany("INSERT INTO sorted_steps VALUES (?, ?)", rows)
        for (encoded,) in self._database.execute("SELECT step FROM sorted_steps ORDER BY key"):
            yield from _decode(encoded)

    def _batches(self) -> Iterator[list[Step]]:
        return (_decode(encoded) for (encoded,) in self._database.execute("SELECT steps FROM batches"))

    def obstacles(self) -> Iterator[tuple[bytes, Obstacle]]:
        """Return the keys that the plan leaves out, in order, and why."""
        return iter(self._database.execute("SELECT key, obstacle FROM obstacles ORDER BY key"))

    def refuse_obstacles(self) -> None:
        if self._skipped:
            examples = self._database.execute("SELECT obstacle, MIN(key) FROM obstacles GROUP BY obstacle")
            raise UndoRefused(self._skipped, dict(examples))

    # ---- planning

    async def make(self, pinned: ClientCore, with_ttl: bool) -> None:
        prefix = self.prefix
        shards = await shards_of(pinned, prefix)
        journal = select(await read_rules(pinned, prefix, shards), prefix, shards)
        read_us = now_us()
        check_floor(journal, prefix, self.since_us)
        self._shards = [shard for shard in shards if journal.states[shard].size_bytes]
        self._unrecorded = {shard: journal.states[shard].unrecorded for shard in shards}
        cut = UndoCut(self._database, self.since_us, self.until_us)
        await self._fill(cut, pinned, journal)
        await cut.note_foreign_transactions(self._shards)
        await self._find_edits(cut, pinned)
        self.until_us = min(self.until_us, cut.latest_us)

        async def plan(shard: int) -> None:
            read = ReadTime(read_us, journal.states[shard].now_us)
            async for histories in cut.histories(shard, BATCH_BYTES):
                present = [each for each in histories if each.span.last.event not in REMOVALS]
                absent = [each for each in histories if each.span.last.event in REMOVALS]
                self._add_steps(absent, [None] * len(absent), read, with_ttl)
                while present:  # a reply has a limited size
                    request = Gets(TYPED, shard, [each.span.last.key for each in present])
                    found = await pinned._read(pinned._cluster.call("undo"), request, _some_values)
                    self._add_steps(present[: len(found)], found, read, with_ttl)
                    present = present[len(found) :]

        await gather_ordered(map(plan, shards), SHARDS_AT_ONCE)

    async def _fill(self, cut: UndoCut, pinned: ClientCore, journal: Journal) -> None:
        """Read the period's changes, and all that their transactions changed earlier. Raise NotRetained if in doubt."""
        requests = [first_request(shard, journal.prefix, self.prefix, self.since_us) for shard in self._shards]
        readers = [Reader(pinned, request) for request in requests]

        async def read(reader: Reader) -> None:
            era = AFTER
            while records := await reader.some():
                era = cut.add(reader.request.shard, records, era)
            self._unrecorded[reader.request.shard] = reader.unrecorded

        async def look_back(reader: Reader, txn_ms: int) -> None:
            reader.request.since_us, reader.request.txn_ms, reader.has_more = 0, max(1, txn_ms), True
            while records := await reader.some():
                cut.add_earlier(reader.request.shard, records)

        await gather_ordered(map(read, readers), SHARDS_AT_ONCE)
        if (oldest_ms := await cut.oldest_incomplete_ms()) is not None:
            await gather_ordered((look_back(reader, oldest_ms) for reader in readers), SHARDS_AT_ONCE)
        await cut.close_over_transactions()
        oldest_ms = await cut.oldest_incomplete_ms()
        if oldest_ms is not None and any(0 < state.trimmed_txn_ms >= oldest_ms for state in journal.states.values()):
            raise NotRetained(
                f"a transaction on {show(self.prefix)} began so long before the period that part of it may no longer "
                "be retained, and undoing the rest could split it; choose a later start"
            )

    async def _find_edits(self, cut: UndoCut, pinned: ClientCore) -> None:
        """Add the collections that may have been edited. This lists the keys of shards with unrecorded revisions."""
        lowest = {shard: revision for shard, revision in self._unrecorded.items() if revision}
        count = await pinned.shard_count()
        async for pairs in await pinned._scanner(key_range(self.prefix)).stored(set(lowest)):
            versions = [
                (shard_of(key, count), found.version & ~EXPIRED_MARK, key)
                for key, found in pairs
                if type(found) is Collection or found.version & EXPIRED_MARK
            ]
            cut.add_versions((shard, version, key) for shard, version, key in versions if version >= lowest[shard])
        for shard, revision in lowest.items():
            await cut.add_edits(shard, revision)

    def _add_steps(
        self, histories: list[History], values: Sequence[Value | None], read: ReadTime, with_ttl: bool
    ) -> None:
        steps, obstacles = [], []
        for (span, is_late, is_entangled), found in zip(histories, values, strict=True):
            step = span.step(found, read, with_ttl)
            if is_late and not span.has_collection and (is_entangled or isinstance(step, str) or step.is_needed):
                step = "changed"
            if isinstance(step, str):
                obstacles.append((span.last.key, step))
            elif step.is_needed:
                steps.append(step)
        deleted = sum([step.target is None for step in steps])
        self._deleted += deleted
        self._restored += len(steps) - deleted
        self._skipped += len(obstacles)
        self._size_bytes += sum([2 * len(step.key) + len(step.target or b"") for step in steps])  # read, and written
        self._replaced_bytes += sum([RECORD_BYTES + len(step.key) + len(step.value or b"") for step in steps])
        for at in range(0, len(steps), BATCH_KEYS):
            self._database.execute("INSERT INTO batches VALUES (?)", (_encode(steps[at : at + BATCH_KEYS]),))
        self._database.executemany("INSERT INTO obstacles VALUES (?, ?)", obstacles)

    # ---- writing

    async def write(self, progress: Callable[[int], object] | None = None) -> None:
        """Apply the plan. Raise UndoConflict if a key isn't at its planned version."""
        tally, cluster = Tally(progress), self._kv._cluster
        call = cluster.call("undo", is_write=True)
        mismatches: list[VersionMismatch] = []

        async def commit(batch: list[Step]) -> None:
            try:
                await tally.add(await self._bulk.step(partial(self._commit, batch)))
            except VersionMismatch as mismatch:  # the batches in flight must end, so that the count is exact
                mismatches.append(mismatch)

        if self.totals.is_atomic:
            await commit([step._replace(value=None) for batch in self._batches() for step in batch])
        else:
            with self._bulk, cluster.unsettled(call):
                call.unknown = self._bulk.has_begun = True
                batches = takewhile(lambda _: not mismatches, self._batches())
                await gather_ordered((commit(batch) for batch in batches), BATCHES_AT_ONCE)
        if mismatches:
            conflict = UndoConflict([mismatches[0].key or b""])
            conflict.written = tally.total
            raise conflict

    async def _commit(self, steps: list[Step]) -> int:
        is_first = True

        async def body(txn: TransactionCore) -> None:
            nonlocal is_first
            if is_first:  # the commit validates these versions; a retry finds out which one is wrong, if any
                is_first = False
                for step in steps:
                    await txn._note_version(step.key, step.version or ABSENT_MARK)
            else:
                await txn.read_ahead(step.key for step in steps)
                for step in steps:
                    found = await txn._get(step.key)
                    if (version := 0 if found is None else found.version) != step.version:
                        raise VersionMismatch(version, step.key)
            txn._write_all(
                {
                    step.key: None if step.target is None else expiring(step.target, step.target_ttl_s, None)
                    for step in steps
                }
            )

        if steps:
            await transact(self._kv, body)
        return len(steps)


def _some_values(body: object) -> list[Value | None]:
    values = [value for value, _ in decode_values(body)]
    if not values:
        raise bad_reply("a get")
    return values


class Planning:
    """Plans an undo, which can be inspected and written inside the `async with` block. Entering raises NotRetained.

    This is no generator, because a loop's shutdown would finalize it before a generator that yields inside its block.
    """

    def __init__(self, kv: ClientCore, prefix: bytes | str, since: Time, until: Time | None, with_ttl: bool) -> None:
        self._kv = kv
        self._prefix = as_key(prefix, "prefix")
        self._since_us = as_unix_us(since, "since")
        self._until_us = NUMBER_MAX if until is None else as_unix_us(until, "until")
        self._with_ttl = with_ttl
        if self._until_us < self._since_us:
            raise BadRequest("the end of the period is before its start")

    async def __aenter__(self) -> UndoPlan:
        self._database = sqlite3.connect("", check_same_thread=False)  # the blocking client changes threads
        try:
            plan = UndoPlan(self._kv, self._database, self._prefix, self._since_us, self._until_us)
            pinned = await PinnedClient.take(self._kv)
            try:
                await plan.make(pinned, self._with_ttl)
            finally:
                await pinned.release()
        except BaseException as error:
            await self.__aexit__(type(error), error, None)
            raise
        return plan

    async def __aexit__(self, kind: object, error: BaseException | None, where: object) -> None:
        self._database.close()
        if isinstance(error, sqlite3.Error):
            raise RaftKVError(f"can't keep the plan of the undo in a temporary file: {error}; set TMPDIR") from None
