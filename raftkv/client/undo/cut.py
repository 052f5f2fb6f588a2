"""Decides which changes of a prefix belong to the period that is to be undone, without splitting a transaction.

Each shard journals its changes by the clock of its group's leader. These clocks differ, and the shards of a transaction
vote for it and apply it at different times. Selecting changes by their times alone could therefore undo the debit of a
transfer and keep its credit. So `UndoCut` assigns each change to an era (before, during or after the period), and gives
all changes of a transaction the same one.

For example, take the period from time 100 to 140, and the transactions T and U:

    shard  key  transaction  voted  applied    era by time  final era
    1      a    T             98     99        before       before
    2      b    T            101    102        during       before (rule 2)
    2      b    none                120        during       during
    1      c    U            139    141        after        during (rule 4)
    2      d    none                142        after        during (rule 3)
    2      d    U            143    145        after        during (rule 4)
    1      e    none                150        after        after

T changed `a` before the period, so all of T stays, and the undo restores `b` to the value that T wrote. One of U's
votes is in the period, so all of U is undone. The plain write of `d` at 142 precedes U's, and a key's eras must ascend
with its revisions, so that write is undone too. The undo leaves `a` and `e` alone.

In general, a change belongs to the earliest of these eras:

1. that of the time at which it was applied;
2. those of the other changes of its transaction;
3. those of the later changes of its key;
4. that of its transaction's votes, which is "during" if the interval from the first vote to the last overlaps the
   period. So a period that contains the time of one vote selects the whole transaction, unless rules 1 to 3 put it
   earlier.

Moving one change to an earlier era can move others, so the rules are applied until nothing changes.

An edit of a collection outside a transaction has a revision, but no record. Unless a record proves that it was before
or after the period, it counts as a change during it.

The changes are kept in a temporary database, whose file has no name, so that nothing remains after a crash.
"""

from __future__ import annotations

import asyncio
import sqlite3
from collections.abc import AsyncGenerator, Iterable
from typing import Any, NamedTuple

from msgspec.msgpack import Decoder, Encoder

from raftkv.client.undo.steps import Span
from raftkv.machines.txids import txid_ms
from raftkv.protocol.replies.journals import WAS_COLLECTION, WAS_EXPIRED, JournalRecord
from raftkv.protocol.replies.watches import COLLECTION

BEFORE, DURING, AFTER = 0, 1, 2
ROWS_AT_ONCE = 1_000
"""Other tasks run after so many rows."""

_SCHEMA = """
CREATE TABLE changes (shard, key, revision, era, txn, record, PRIMARY KEY (shard, key, revision)) WITHOUT ROWID;
CREATE INDEX changes_of_txn ON changes (txn) WHERE txn != x'';
CREATE TABLE parts (txn, shard, era, applied_era, is_early, shards, PRIMARY KEY (txn, shard)) WITHOUT ROWID;
CREATE TABLE lowered (txn, era, UNIQUE (txn, era));
CREATE TABLE foreign_txns (txn PRIMARY KEY) WITHOUT ROWID;
CREATE TABLE versions (shard, version, key, PRIMARY KEY (shard, version, key)) WITHOUT ROWID;
"""
_ADD_CHANGE = "INSERT OR REPLACE INTO changes VALUES (?, ?, ?, ?, ?, ?)"
_NEIGHBOUR = "SELECT era FROM changes WHERE shard = ?1 AND key = versions.key AND revision"
_EDITS = f"""
SELECT key, version, IFNULL(({_NEIGHBOUR} <= version ORDER BY revision DESC LIMIT 1), 0) = 0
    AND IFNULL(({_NEIGHBOUR} >= version ORDER BY revision LIMIT 1), 2) > 0
FROM versions WHERE shard = ?1 AND version >= ?2
"""
"""Whether a version lies between its key's changes before the period and the others, and so has no record."""
_TXN_ERA = "MIN(era) * (1 - MIN(is_early))"
blob = bytearray
"""sqlite3 binds this several times faster than bytes or None, for which it looks for an adapter."""
_encode = Encoder().encode
_decode = Decoder(JournalRecord).decode


class History(NamedTuple):
    """A key's changes since the start of the period.

    `is_late` says that some are after it, and `is_entangled` that a transaction then also wrote a key that the period
    didn't change.
    """

    span: Span
    is_late: bool
    is_entangled: bool


class _Part(NamedTuple):
    """A transaction in one shard. `is_early` says that its vote there was before the period."""

    txn: bytes
    shard: int
    era: int
    applied_era: int
    is_early: bool
    shards: int


class UndoCut:
    """The changes from Unix time `since_us` on. The period ends with `until_us`. Methods raise `sqlite3.Error`."""

    def __init__(self, database: sqlite3.Connection, since_us: int, until_us: int) -> None:
        self._database = database
        self._since_us = since_us
        self._until_us = until_us
        self._has_late = False
        self.latest_us = since_us
        """The time of the latest change."""
        database.executescript(_SCHEMA)

    def add(self, shard: int, records: list[JournalRecord], era: int) -> int:
        """Add a page of a shard's changes, newest first. `era` is that of the last page, and the next one is returned.

        A change counts as no later than its successors in the shard, even if a clock was set back in between.
        """
        changes, parts, versions = [], {}, []
        for record in records:
            if record.applied_us <= self._until_us:
                era = DURING
            self._has_late |= era == AFTER
            self.latest_us = max(self.latest_us, record.applied_us)
            changes.append((shard, blob(record.key), record.revision, era, blob(record.txn), blob(_encode(record))))
            if record.txn and record.txn not in parts:
                parts[record.txn] = self._part(shard, record, era)
            if record.was == WAS_EXPIRED or (record.was == WAS_COLLECTION and era == AFTER):
                versions.append((shard, record.version, record.key))
        self._database.executemany(_ADD_CHANGE, changes)
        self._add_parts(parts.values())
        self.add_versions(versions)
        return era

    def add_versions(self, versions: Iterable[tuple[int, int, bytes]]) -> None:
        """Note each (shard, version, key) that may be a collection's."""
        self._database.executemany("INSERT OR IGNORE INTO versions VALUES (?, ?, ?)", versions)

    async def add_edits(self, shard: int, unrecorded: int) -> None:
        """Add a change without a time for each of those versions, from `unrecorded` on, that may be in the period."""
        async for rows in self._pages(_EDITS, shard, unrecorded):
            for key, version, is_edit in rows:
                if is_edit:
                    record = JournalRecord(key, version, COLLECTION, 0, 0, WAS_COLLECTION, 0, b"", 0, b"", 1)
                    self._database.execute(_ADD_CHANGE, (shard, key, version, DURING, b"", _encode(record)))

    def _part(self, shard: int, record: JournalRecord, applied_era: int) -> _Part:
        voted_us = record.time_us
        era = BEFORE if not voted_us else DURING if voted_us <= self._until_us else applied_era
        return _Part(record.txn, shard, era, applied_era, voted_us < self._since_us, record.shards)

    def add_earlier(self, shard: int, records: list[JournalRecord]) -> None:
        """Note the transactions of changes that precede the period in their shard."""
        self._add_parts({_Part(record.txn, shard, BEFORE, BEFORE, True, record.shards) for record in records})

    def _add_parts(self, parts: Iterable[_Part]) -> None:
        self._database.executemany("INSERT OR IGNORE INTO parts VALUES (?, ?, ?, ?, ?, ?)", parts)

    async def oldest_incomplete_ms(self) -> int | None:
        """Return the oldest txid timestamp of the transactions since the start that may have an unseen part."""
        query = f"SELECT txn, {_TXN_ERA} > 0 AND (COUNT(*) < MAX(shards) OR MAX(shards) = 0) FROM parts"
        async for rows in self._pages(f"{query} GROUP BY txn ORDER BY txn"):
            for txn, is_incomplete in rows:
                if is_incomplete:
                    return txid_ms(txn)
        return None

    async def close_over_transactions(self) -> None:
        """Apply rules 2 to 4 until nothing changes."""
        execute = self._database.execute
        async for rows in self._pages(f"SELECT txn, {_TXN_ERA}, MAX(applied_era) FROM parts GROUP BY txn"):
            split = [(txn, era) for txn, era, latest in rows if era < latest]
            self._database.executemany("INSERT INTO lowered VALUES (?, ?)", split)
        done = 0
        while row := execute("SELECT rowid, txn, era FROM lowered WHERE rowid > ? LIMIT 1", (done,)).fetchone():
            done, txn, era = row
            execute("UPDATE parts SET era = ? WHERE txn = ? AND era > ?", (era, txn, era))
            later = execute(
                "SELECT shard, key, revision FROM changes WHERE txn = ? AND txn != x'' AND era > ?", (txn, era)
            )
            for shard, key, revision in later.fetchall():
                self._lower_key(shard, key, revision, txn, era)
            await asyncio.sleep(0)

    def _lower_key(self, shard: int, key: bytes, revision: int, txn: bytes, era: int) -> None:
        """A key's eras ascend with its revisions, so the search ends at the first change that is early enough."""
        up_to = "shard = ?1 AND key = ?2 AND revision <= ?3"
        last_early = f"SELECT revision FROM changes WHERE {up_to} AND era <= ?4 ORDER BY revision DESC LIMIT 1"
        earlier = f"{up_to} AND revision > IFNULL(({last_early}), 0)"
        self._database.execute(
            f"INSERT OR IGNORE INTO lowered SELECT txn, ?4 FROM changes WHERE {earlier} AND txn NOT IN (?5, x'')",
            (shard, key, revision, era, txn),
        )
        self._database.execute(f"UPDATE changes SET era = ?4 WHERE {earlier}", (shard, key, revision, era))

    async def note_foreign_transactions(self, shards: Iterable[int]) -> None:
        """Find the transactions after the period that wrote a key which the period didn't change."""
        query, changed_key = "SELECT key, era, txn FROM changes WHERE shard = ? ORDER BY key, revision", None
        for shard in shards if self._has_late else ():
            async for rows in self._pages(query, shard):
                foreign = []
                for key, era, txn in rows:
                    if era == DURING:
                        changed_key = key
                    elif era == AFTER and txn and key != changed_key:
                        foreign.append((blob(txn),))
                self._database.executemany("INSERT OR IGNORE INTO foreign_txns VALUES (?)", foreign)

    async def histories(self, shard: int, bytes_max: int) -> AsyncGenerator[list[History], None]:
        """Yield the histories of the shard's keys that the period has changed, in batches of about `bytes_max`."""
        rows = self._database.execute(
            "SELECT key, era, era = 2 AND txn IN foreign_txns, record FROM changes WHERE shard = ? AND era > 0 "
            "ORDER BY key, revision",
            (shard,),
        )
        batch: list[History] = []
        last_key, count, size_bytes = None, 0, 0
        for key, era, is_entangled, encoded in rows:
            count += 1
            if key != last_key and (count >= ROWS_AT_ONCE or size_bytes >= bytes_max):
                yield batch
                batch, count, size_bytes = [], 0, 0
            if count % ROWS_AT_ONCE == 0:
                await asyncio.sleep(0)
            if key != last_key and era == DURING:
                last_key = key
                batch.append(History(Span(_decode(encoded)), False, False))
                size_bytes += len(encoded)
            elif key == last_key:
                history = batch[-1]
                history.span.add(_decode(encoded))
                batch[-1] = History(history.span, era == AFTER, history.is_entangled or bool(is_entangled))
        yield batch

    async def _pages(self, query: str, *parameters: int) -> AsyncGenerator[list[Any], None]:
        cursor = self._database.execute(query, parameters)
        while rows := cursor.fetchmany(ROWS_AT_ONCE):
            yield rows
            await asyncio.sleep(0)
