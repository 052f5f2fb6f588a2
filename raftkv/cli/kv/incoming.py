"""`Incoming`: the records of an Import on their way from the source to the cluster, and the source's duplicate keys.

Suppose that a file has `k=1`, and much later `k=2`. The first import finds `k=1` stored when it reaches the second
record, and may replace it, because that value came from the file (`has_stored`). A second import finds `k=2` stored
when it reaches the first record, and skips that record, because a later one decides (`is_superseded`).
"""

from __future__ import annotations

import asyncio
from array import array
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import cached_property
from os import SEEK_END
from typing import IO, TYPE_CHECKING

from raftkv.cli.exit_codes import LocalFailure
from raftkv.cli.files.records import Record
from raftkv.cli.kv.whole_collections import SPOOLED_BYTES_MAX, Collector
from raftkv.client.values import Collection, Value

if TYPE_CHECKING:
    import sqlite3

AHEAD_BYTES_MAX = 48 << 20
RECORD_BYTES = 384
"""What Python adds to a record's size. So about 100,000 short records are read ahead."""
IDLE_S = 3.0
"""A pipe that stalls for this long is not read ahead: it may never end."""
INDEXED_BYTES = 1 << 16


class Incoming:
    """Queues what `read` returns, with one record for each collection. Call `aclose` in any case."""

    def __init__(self, read: Callable[[], Awaitable[Iterator[Record] | None]]) -> None:
        self._read = read
        self._collector = Collector()
        self._reading: asyncio.Task[None] | None = None
        self._queue: deque[list[Record]] = deque()
        self._is_over = False
        self._error: Exception | None = None
        self._latest: dict[bytes, Record] = {}
        """The last record of each key, among those that are read and not yet stored."""
        self._sizes: deque[int] = deque()
        """The sizes of the first lists in the queue. They are measured only for reading ahead."""
        self._temporary = ExitStack()
        self._index: sqlite3.Connection | None = None
        """The hashes move here from `_hashes` when one is looked up, which most imports never do."""

    @cached_property
    def _hashes(self) -> IO[bytes]:
        from tempfile import SpooledTemporaryFile

        return self._temporary.enter_context(SpooledTemporaryFile(SPOOLED_BYTES_MAX))

    async def aclose(self) -> None:
        if self._reading is not None:
            self._reading.cancel()
            await asyncio.gather(self._reading, return_exceptions=True)
        self._temporary.close()

    async def next(self) -> list[Record] | None:
        """Return the next records; None at the end. Raise the source's error after the records before it."""
        if not self._queue and not self._is_over:
            await asyncio.wait([self._read_more()])
        if self._sizes:
            self._sizes.popleft()
        if self._queue:
            return self._queue.popleft()
        if self._error is not None:
            raise self._error
        return None

    def _read_more(self) -> asyncio.Task[None]:
        if self._reading is None or self._reading.done():
            self._reading = asyncio.get_running_loop().create_task(self._enqueue())
        return self._reading

    async def _enqueue(self) -> None:
        records: list[Record] = []
        try:
            more = await self._read()
            self._is_over = more is None
            for record in more or ():
                if record.part is None:
                    records.append(record)
                elif whole := self._collector.take(record, record.part):
                    records.append(whole)
        except Exception as error:
            self._is_over, self._error = True, error
        self._queue.append(records)
        self._latest.update({record.key: record for record in records})

    async def is_superseded(self, record: Record) -> bool:
        """Whether a later record has the same key. This reads ahead, but only as far as memory allows."""
        while self._latest.get(record.key) is record:
            for at in range(len(self._sizes), len(self._queue)):
                self._sizes.append(sum(each.size_bytes + RECORD_BYTES for each in self._queue[at]))
            if self._is_over or sum(self._sizes) > AHEAD_BYTES_MAX:
                return False
            done, _ = await asyncio.wait([self._read_more()], timeout=IDLE_S)
            if not done:
                return False
        return True

    def release(self, records: list[Record]) -> None:
        """Forget records that were stored or skipped."""
        latest = self._latest
        for record in records:
            if latest.get(record.key) is record:
                del latest[record.key]

    def note_stored(self, records: list[Record]) -> None:
        """Remember the values of these records for `has_stored`; of a collection, only its type."""
        hashes = [hash((each.key, each.value if each.part is None else each.part.kind)) for each in records]
        with _on_disk():
            self._hashes.write(array("q", hashes).tobytes())

    async def has_stored(self, key: bytes, found: Value) -> bool:
        """Whether an earlier record of the source has given the key this value."""
        import sqlite3

        with _on_disk():
            if self._index is None:
                self._index = self._temporary.enter_context(closing(sqlite3.connect("")))
                self._index.executescript("PRAGMA journal_mode = OFF; CREATE TABLE stored (hash INTEGER PRIMARY KEY)")
            while size_bytes := self._hashes.seek(0, SEEK_END):
                start = self._hashes.seek(max(0, size_bytes - INDEXED_BYTES))
                self._index.executemany("REPLACE INTO stored VALUES (?)", zip(array("q", self._hashes.read())))
                self._hashes.truncate(self._hashes.seek(start))
                await asyncio.sleep(0)
            hashed = hash((key, found.kind if type(found) is Collection else found.value))
            return bool(self._index.execute("SELECT 1 FROM stored WHERE hash = ?", [hashed]).fetchone())


@contextmanager
def _on_disk() -> Iterator[None]:
    try:
        yield
    except Exception as error:  # an OSError, or an error of SQLite, which is imported only if it is needed
        raise LocalFailure(f"can't write a temporary file: {error}; set TMPDIR") from None
