"""Users who change the watched keys in every way, and tell the oracle what was acknowledged. Each value is unique."""

from __future__ import annotations

import random
from contextlib import suppress
from itertools import count
from typing import Final

from raftkv.client.kv import RaftKV
from raftkv.machines.shardkv.changes.history import LARGE_BYTES_MIN
from raftkv.machines.slots import shard_of
from raftkv.protocol.errors import TooLarge, VersionMismatch
from raftkv.protocol.limits import VALUE_BYTES_MAX
from raftkv.sim.scenario import draw
from raftkv.sim.watch.oracle import Oracle

TAGGED: Final = [b"w/{t}%d" % number for number in (1, 2, 3, 12)]
KEYS: Final = [*TAGGED, *(b"w/%c%d" % (letter, number) for letter in b"ab" for number in (1, 2, 3, 4, 12))]
TTL_S: Final = (0.1, 3.0)


class Writer:
    def __init__(self, name: str, kv: RaftKV, oracle: Oracle, rng: random.Random) -> None:
        self._kv = kv
        self._oracle = oracle
        self._rng = rng
        self._values = (f"{name}.{number};".encode() for number in count())
        self._weights = {
            self._put: 30.0,
            self._append: 12.0,
            self._delete: 8.0,
            self._expire: 8.0,
            self._transact: 25.0,
            self._clear: 2.0,
            self._flush: 0.4,
            self._delete_prefix: 1.0,
        }

    async def act(self) -> None:
        """Make one write. Raise what the client raises."""
        (write,) = self._rng.choices(list(self._weights), list(self._weights.values()))
        await write(self._rng.choice(KEYS))

    async def _put(self, key: bytes) -> None:
        rng = self._rng
        padding = rng.choices((0, 300, LARGE_BYTES_MIN), (80, 16, 4))[0]
        value = bytes(padding) + next(self._values)
        ttl_s = draw(rng, TTL_S) if rng.random() < 0.3 else None
        self._oracle.acknowledged(key, "put", await self._kv.put(key, value, ttl_s=ttl_s), value)

    async def _append(self, key: bytes) -> None:
        suffix = next(self._values)
        with suppress(TooLarge):
            self._oracle.acknowledged(key, "put", await self._kv.append(key, suffix), suffix)

    async def _delete(self, key: bytes) -> None:
        await self._kv.delete(key)

    async def _expire(self, key: bytes) -> None:
        ttl_s = draw(self._rng, TTL_S) if self._rng.random() < 0.7 else None
        with suppress(VersionMismatch):
            self._oracle.acknowledged(key, "ttl", await self._kv.expire(key, ttl_s))

    async def _transact(self, _: bytes) -> None:
        rng = self._rng
        deleted, *keys = rng.sample(rng.choice((TAGGED, KEYS, KEYS)), rng.randint(3, 4))
        writes = {key: next(self._values) for key in keys}
        async with self._kv.transaction() as txn:
            for key, value in writes.items():
                await txn.put(key, value)
            if rng.random() < 0.5:
                await txn.delete(deleted)
        self._oracle.transaction_acknowledged(writes)

    async def _clear(self, key: bytes) -> None:
        await self._kv.clear_shard(shard_of(key, self._oracle.shards), key[: self._rng.randint(2, 3)])

    async def _delete_prefix(self, key: bytes) -> None:
        await self._kv.delete_prefix(key[: self._rng.randint(3, 5)])

    async def _flush(self, key: bytes) -> None:
        """Clear so many bytes that the shard deletes a range, without enumerating its keys."""
        await self._kv.put(key, bytes(VALUE_BYTES_MAX), ttl_s=TTL_S[1])
        await self._clear(key)
