"""`SortedSource`: the pairs of a file or directory in key order, for Diff and for an Import that compares.

The whole source is read before anything is compared, so a damaged one changes nothing. It is sorted in a temporary
SQLite database, which spills to disk.
"""

from __future__ import annotations

import time
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterator
from contextlib import aclosing, contextmanager
from hashlib import blake2b
from itertools import islice
from typing import TYPE_CHECKING, Any, NamedTuple

import msgpack

from raftkv.cli.exit_codes import LocalFailure
from raftkv.cli.files.records import Part, Record, Unreadable, check_keys
from raftkv.cli.files.remarks import Remarks
from raftkv.cli.interpreter.command_table import Call
from raftkv.cli.interpreter.databases import database_prefix
from raftkv.cli.interpreter.words import show_word
from raftkv.cli.kv.bulk_writes import other_expiry
from raftkv.cli.kv.exporting import expiry_in_files
from raftkv.cli.kv.import_options import PRUNE
from raftkv.cli.kv.sources import STRIP_PREFIX, Renaming, keys_max, opened, unreadable
from raftkv.cli.output.differences import Difference
from raftkv.client.batches import BATCH_BYTES
from raftkv.client.ranges.comparing import Match, Side, is_equal, matches
from raftkv.client.values import Collection, ExpiringValue, Value
from raftkv.machines.collections.operations import HASH, SET, SORTED_SET, STREAM
from raftkv.protocol.cluster_versions import DATABASES_PREFIX
from raftkv.redis.execution.databases import PREFIXES

if TYPE_CHECKING:
    import sqlite3

    from raftkv.cli.interpreter.session import Session
    from raftkv.client.ranges.groups import Pair

CACHE_KIB = 32 * 1024
ROWS_PER_STEP = 5_000
CHECKED_BYTES = 12 << 20


class _Chunks:
    """The chunks of a collection, from row `first` to `last` of their table. Of duplicate elements the last wins."""

    def __init__(self, database: sqlite3.Connection, kind: int, first: int, last: int) -> None:
        self._database = database
        self._width = {HASH: 2, SORTED_SET: 2, SET: 1}.get(kind, 0)
        self._rows = first, last

    def __iter__(self) -> Iterator[list[Any]]:
        width, seen = self._width, set[bytes]()
        query = f"SELECT data FROM chunks WHERE rowid BETWEEN ? AND ? ORDER BY rowid {'DESC' if width else 'ASC'}"
        for (data,) in self._database.execute(query, self._rows):
            chunk = msgpack.unpackb(data)
            if width:
                latest = {_digest(chunk[at]): chunk[at : at + width] for at in range(0, len(chunk), width)}
                chunk = [item for name, element in latest.items() if name not in seen for item in element]
                seen.update(latest)
            yield chunk


def _digest(name: bytes) -> bytes:
    """Stand in for a name, which may be too long to keep in memory. With 64 bits, two could collide."""
    return blake2b(name, digest_size=16).digest()


class _Row(NamedTuple):
    """A string has `kind` 0. The `value` of a collection has the packed numbers of its first and last chunk."""

    key: bytes
    value: bytes
    expires_ms: int | None
    kind: int

    def decoded(self, database: sqlite3.Connection) -> Value:
        ttl_s = None if self.expires_ms is None else self.expires_ms / 1000 - time.time()
        if self.kind:
            return Collection.of(self.kind, _Chunks(database, self.kind, *msgpack.unpackb(self.value)), ttl_s)
        return Value(self.value, 0) if ttl_s is None else ExpiringValue(self.value, 0, ttl_s)


class SortedSource:
    """The pairs of a source, with `prefix` before their keys. Of duplicate keys the last wins."""

    remarks: Remarks

    def __init__(self, call: Call, prefix: bytes) -> None:
        import sqlite3

        self.prefix = prefix
        self.pairs = 0
        self._call = call
        self._redis_database: int | None = None
        self._typed_prefix = prefix.removeprefix(database_prefix(call))
        self._are_all_doubled = bool(self._typed_prefix) and not call.get(STRIP_PREFIX)
        self._size_bytes = self._first_chunk = self._last_chunk = 0
        self._database = sqlite3.connect("")
        self._database.executescript(
            f"PRAGMA journal_mode = OFF; PRAGMA cache_size = -{CACHE_KIB};"
            "CREATE TABLE pairs (key BLOB PRIMARY KEY, value BLOB, expires_ms, kind) WITHOUT ROWID;"
            "CREATE TABLE chunks (data BLOB)"
        )

    @classmethod
    async def load(
        cls,
        session: Session,
        call: Call,
        name: bytes,
        prefix: bytes,
        check: Callable[[SortedSource], Awaitable[object]] | None = None,
    ) -> SortedSource:
        """Read the file or directory `name`. Raise LocalFailure or UsageError unless all of it can be read.

        With --atomic, raise TooLarge as soon as it has too many keys. `check` may refuse what has been read so far:
        it is called at CHECKED_BYTES, and whenever the size has doubled.
        """
        source, renaming, checked_bytes = cls(call, prefix), Renaming(call, prefix), CHECKED_BYTES
        try:
            async with opened(session, call, name) as (file, remarks):
                source.remarks, source._redis_database = remarks, file.database
                if file.database and call.get(PRUNE):
                    raise Unreadable("--prune works only in database 0")
                if file.database and file.database < len(PREFIXES):
                    source.prefix = PREFIXES[file.database] + prefix
                while (records := await file.more()) is not None:
                    with source._on_disk():
                        source._add(source._rows(renaming.to_store(records, remarks)))
                    if check is not None and source._size_bytes > checked_bytes:
                        checked_bytes = 2 * source._size_bytes
                        await check(source)
            source.pairs = source._count()
            if source.pairs and source._are_all_doubled and file.is_resumable:  # others can't be exports
                shown = show_word(source._typed_prefix)
                raise Unreadable(
                    f"every key in the file already begins with {shown}: add --strip-prefix {shown}, and repeat it in "
                    "the prefix only if the keys should have it twice"
                )
        except BaseException as error:
            source.close()
            if isinstance(error, Unreadable | OSError):
                raise unreadable(call, error, "nothing was changed") from None
            raise
        return source

    def close(self) -> None:
        self._database.close()

    def _add(self, rows: Iterator[_Row]) -> None:
        most = keys_max(self._call)
        while self._database.executemany(
            "REPLACE INTO pairs VALUES (?, ?, ?, ?)", islice(rows, ROWS_PER_STEP)
        ).rowcount:
            if self._database.total_changes > most:
                check_keys(self._count(), most)

    def _count(self) -> int:
        return int(self._database.execute("SELECT count(*) FROM pairs").fetchone()[0])

    def _rows(self, records: Iterator[Record]) -> Iterator[_Row]:
        for record in records:
            if record.value is None:
                continue
            if not record.key.startswith(self.prefix):
                raise Unreadable(f"{record.place}: a prefix is compared in one database only: end the URL with /DB")
            self._are_all_doubled &= record.key.startswith(self._typed_prefix, len(self.prefix))
            self._size_bytes += record.size_bytes
            key, value, part = record.key, record.value, record.part
            if part is None:
                yield _Row(key, value, record.expires_ms, 0)
                continue
            self._add_chunk(part)
            if part.end == part.length:
                yield _Row(key, msgpack.packb([self._first_chunk, self._last_chunk]), record.expires_ms, part.kind)

    def _add_chunk(self, part: Part) -> None:
        if part.kind == STREAM and part.last_id is None and part.elements:
            last_id, _ = part.elements[-1]
            part = part._replace(last_id=last_id)
        self._database.execute("INSERT INTO chunks VALUES (?)", [msgpack.packb(part.chunk)])
        self._last_chunk += 1
        if not part.offset:
            self._first_chunk = self._last_chunk

    @contextmanager
    def _on_disk(self) -> Iterator[None]:
        import sqlite3

        try:
            yield
        except (sqlite3.Error, OverflowError) as error:
            raise LocalFailure(
                f"{self._call}: can't sort the source in a temporary file: {error}; set TMPDIR"
            ) from None

    async def batches(self) -> AsyncIterator[list[Pair]]:
        batch: list[Pair] = []
        size_bytes = 0
        with self._on_disk():
            for row in map(_Row._make, self._database.execute("SELECT * FROM pairs ORDER BY key")):
                batch.append((row.key, row.decoded(self._database)))
                size_bytes += 256 + len(row.key) + len(row.value)
                if size_bytes >= BATCH_BYTES:
                    yield batch
                    batch, size_bytes = [], 0
        yield batch

    async def differences(self, stored: Side) -> AsyncGenerator[Difference, None]:
        """Yield what would make the `stored` pairs equal to the source, including their expiry times."""
        source = Side(self.prefix, self.batches(), stored.collections)
        is_database_0 = self._redis_database == 0 and not self.prefix.startswith(DATABASES_PREFIX)
        async with aclosing(matches(stored, source, skips_equal=True)) as batches:
            async for batch in batches:
                for match in batch:
                    if is_database_0 and (self.prefix + match.name).startswith(DATABASES_PREFIX):
                        continue
                    if not await is_equal(stored, source, match) or _has_other_expiry(match):
                        yield Difference(*match)


def _has_other_expiry(match: Match) -> bool:
    return match.old is not None and match.new is not None and bool(other_expiry(match.old, expiry_in_files(match.new)))
