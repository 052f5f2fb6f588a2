"""Prefetches the keys that the dry run of a script has named (`worker/jobs.py`).

They are only guesses, so they are read outside of the script's transaction, and a failure to read them is ignored. A
key counts towards the transaction's limits, and is validated at its commit, only if the real run has used it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import suppress

from raftkv.client.txn.advisory_locks import Found
from raftkv.client.txn.core import KEYS_AT_ONCE
from raftkv.client.txn.transaction import Transaction
from raftkv.client.values import Value
from raftkv.protocol.errors import RaftKVError
from raftkv.redis.wire.parser import Request

PREFETCH_S = 1.0
"""How long one prefetch may take. A wrong guess may name a key that is locked, or whose group is down."""
PREFETCHED_BYTES_MAX = 16 * 1024 * 1024
"""No further request is sent once the values have this total size."""


class Guesses:
    """The keys that were prefetched for one attempt of `txn`."""

    def __init__(self, txn: Transaction) -> None:
        self._txn = txn
        self._found: dict[bytes, Found] = {}
        self._size_bytes = 0

    async def prefetch(self, keys: Request) -> dict[bytes, Value | None]:
        """Return the values of as many of the keys as the limits allow."""
        values: dict[bytes, Value | None] = {}
        wanted = [key for key in keys if not self._txn.has_read(key)]
        with suppress(TimeoutError, RaftKVError):
            async with asyncio.timeout(PREFETCH_S):
                while wanted and self._size_bytes < PREFETCHED_BYTES_MAX:
                    # It holds nothing, so it needn't be ended. It shares the transaction's snapshot, if there is one.
                    reader = await Transaction(self._txn._cluster, self._txn._read_at).begin()
                    await reader.read_ahead(wanted[:KEYS_AT_ONCE])
                    if not reader._values:
                        break
                    for key, value in reader._values.items():
                        values[key], self._found[key] = value, (value, reader._versions[key])
                        self._size_bytes += 0 if value is None else len(value.value)
                    wanted = [key for key in wanted if key not in values]
        return values

    async def adopt(self, used: Iterable[bytes]) -> None:
        """Add the prefetched keys among `used` to the transaction's read set. Raise TooLarge or Conflict."""
        self._txn._check_open()  # a prefetch may have lost its snapshot
        if self._found:
            for key in used:
                if key in self._found:
                    await self._txn._read(key, self._found[key])
