"""Client reads of a group's applied state. This module must never write.

`engine` must hold the latest applied state. A client read raises WrongGroup unless this group serves the shard, and
Locked if its result depends on the outcome of a prepared transaction.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Final

from raftkv.machines.collections.operations import Operation
from raftkv.machines.records import Found
from raftkv.machines.shardkv.keys.keyspace import SKIPS_MAX
from raftkv.protocol import errors

if TYPE_CHECKING:
    from raftkv.machines.shardkv.keys.collection_rows import CollectionRows
    from raftkv.machines.shardkv.keys.keyspace import Keyspace
    from raftkv.machines.shardkv.placement import Placement
    from raftkv.machines.shardkv.shards import Shard, Shards
    from raftkv.storage.engine import RowSource, StorageEngine

_PAIR_KEY: Final = 0
"""The position of the key in each item of a scan's page."""


class Reads:
    """Serves client reads. Each method takes the number of the key's shard."""

    def __init__(self, shards: Shards, placement: Placement, keyspace: Keyspace, collections: CollectionRows) -> None:
        self._collections = collections
        self._shards = shards
        self._placement = placement
        self._keyspace = keyspace

    def get(self, engine: RowSource, number: int, key: bytes, may_be_stale: bool = False) -> Found:
        """Read a key. With `may_be_stale`, a prepared write is ignored, and the previous value is returned."""
        return self._keyspace.read(engine, self._readable(number, key, may_be_stale), key)

    def value(self, engine: RowSource, number: int, key: bytes) -> bytes | None:
        """Return `get(...).value`, without the cost of the record."""
        return self._keyspace.value(engine, self._readable(number, key, False), key)

    def traced(self, engine: RowSource, number: int, key: bytes) -> Found:
        """Like `get`, but the trace of an absent key is an upper bound of the versions that it has had."""
        found = self.get(engine, number, key)
        if found.value is None:
            found.trace = self._keyspace.last_version(engine, self._shards.serving[number], key, found)
        return found

    def query(self, engine: RowSource, number: int, key: bytes, operations: list[Operation]) -> tuple[Found, list[Any]]:
        """Return the key, and the replies to operations that only read it. Raise TooLarge or BadRequest."""
        found = self.get(engine, number, key)
        return found, self._collections.query(engine, self._shards.serving[number], key, found, operations)

    def pages(self, engine: RowSource, number: int, key: bytes, version: int, numbers: list[int]) -> list[bytes]:
        """Return the first of these pages of a collection. Raise Conflict unless the key is still at `version`."""
        found = self.get(engine, number, key)
        if found.value is None or found.version != version or not found.kind:
            raise errors.Conflict([key])
        return self._collections.pages(engine, self._shards.serving[number], key, found.value, numbers)

    def header(self, engine: StorageEngine, number: int, key: bytes) -> Found:
        """Like `get`, for a caller that doesn't need the value: it may be truncated."""
        return self._keyspace.read_header(engine, self._readable(number, key, False), key)

    def versions(self, engine: StorageEngine, number: int, keys: Sequence[bytes]) -> list[int]:
        """Return the keys' versions in one applied state, with which a transaction validates its reads."""
        return [self.header(engine, number, key).version for key in keys]

    def _readable(self, number: int, key: bytes, may_be_stale: bool) -> Shard:
        shard = self._shards.serving.get(number)
        if shard is None:
            raise self._placement.wrong_group(number)
        shard.reads += 1
        samples = self._shards.samples
        if samples.active:
            samples.read(key)
        writer = shard.locks.writers.get(key)
        if writer is not None and not may_be_stale:
            samples.conflict(key)
            raise errors.Locked(writer)
        return shard

    def scan(
        self,
        engine: RowSource,
        number: int,
        prefix: bytes,
        after_key: bytes | None,
        max_pairs: int,
        max_bytes: int,
        skips_max: int = SKIPS_MAX,
    ) -> tuple[list[list[Any]], bool | bytes]:
        """Return a page of the shard's keys that begin with `prefix` and follow `after_key`; see `Keyspace.page`."""
        shard = self._placement.served(number)
        shard.reads += 1
        page, more = self._keyspace.page(engine, shard, prefix, after_key, max_pairs, max_bytes, skips_max)
        last_key = page[-1][_PAIR_KEY] if more is True else more or None
        for key, txid in shard.locks.writers.items():
            is_in_range = (after_key is None or key > after_key) and (last_key is None or key <= last_key)
            if is_in_range and key.startswith(prefix):
                raise errors.Locked(txid)
        return page, more
