"""Stores the records of a file with the SDK's `BatchWriter`, and counts keys and lines for Import."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

from raftkv.cli.files.records import Record
from raftkv.client.batches import BatchWriter

if TYPE_CHECKING:
    from raftkv.cli.session import KvClient, TransactionClient


class BulkWrites(BatchWriter[Record]):
    """Stores records. So far there were `new` keys, and `replaced` values. The first `lines` lines are skipped."""

    def __init__(self, client: KvClient, shards: int, lines: int) -> None:
        super().__init__(self._store_records, shards)
        self.new = self.replaced = 0
        self._client = client
        self._skipped = lines
        self._refused: dict[int, int] = {}
        """For the first line of a batch that has failed, the line of the record that was refused."""

    @property
    def lines(self) -> int:
        """How many lines at the beginning of the file are stored."""
        return self._skipped if self.last is None else max(self._skipped, self.last.lines_read)

    @property
    def failed_line(self) -> int:
        """The number of the line at which storing has failed."""
        return self._refused.get(self.first_record.line, self.first_record.line)

    async def _store_records(self, records: list[Record]) -> None:
        keys = {record.key for record in records}
        there = await self._client.existing(keys)

        async def put_all(txn: TransactionClient) -> None:
            for record in records:
                assert record.value is not None
                ttl_s = None if record.expires_ms is None else max(0.001, record.expires_ms / 1000 - time.time())
                try:
                    await txn.put(record.key, record.value, ttl_s=ttl_s)
                except Exception:
                    self._refused[records[0].line] = record.line
                    raise

        await self._client.run_transaction(put_all)
        new = len(keys - there)
        self.new += new
        self.replaced += len(records) - new
