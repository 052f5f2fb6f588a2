"""Users that replace large retained values in every way that writes many keys at once.

The budget of a log entry is lowered to two values of the maximum size, so that a few keys exceed it.

BulkWritersSplit   Only a write that must be atomic is refused for the old values that it replaces.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from contextlib import suppress
from random import Random
from typing import TYPE_CHECKING, Any

from raftkv.backup.clocks import Ttls
from raftkv.backup.selected import bring_back
from raftkv.backup.throttle import Throttle
from raftkv.client.kv import RaftKV
from raftkv.machines.records import Pair
from raftkv.protocol.error_texts import REPLACED_RETAINED
from raftkv.protocol.errors import NotRetained, SnapshotLost, TooLarge, UndoRefused, VersionMismatch
from raftkv.protocol.limits import VALUE_BYTES_MAX
from raftkv.sim.queues.users import Records, User

if TYPE_CHECKING:
    from raftkv.sim.cluster import Cluster

LARGE, SMALL = b"large/", b"small/"
NAMES = [*(b"{one}%d" % number for number in range(4)), b"other"]
"""Most share a shard, and so a batch."""
KEYS = [LARGE + name for name in NAMES]
ENTRY_BYTES_MAX = 2 * VALUE_BYTES_MAX
REDIS_TIMEOUT_S = 2.0


class BulkUser:
    def __init__(self, cluster: Cluster, kv: RaftKV, rng: Random) -> None:
        self._cluster = cluster
        self._kv = kv
        self._rng = rng

    async def act(self, now_s: float) -> None:
        """Fill the keys, and replace them with some writers. Those may begin before the last value is stored."""
        rng = self._rng
        writers = self._singly, self._atomically, self._put_many, self._slices, self._copy, self._restore, self._redis
        filling = [self._kv.put(key, self._value()) for key in KEYS]
        if rng.random() < 0.7:
            await _together(*filling)
            filling = []
        await _together(*filling, *(self._splitting(write()) for write in rng.sample(writers, rng.randint(1, 3))))
        if rng.random() < 0.2:
            with suppress(NotRetained, SnapshotLost, UndoRefused, TooLarge):  # it plans with the real budget
                await self._kv.undo_prefix(LARGE, since=now_s, with_ttl=True)
                self._cluster.probes.hit("bulk write undone")

    def _value(self) -> bytes:
        size_bytes = self._rng.choice((VALUE_BYTES_MAX, VALUE_BYTES_MAX, self._rng.randrange(VALUE_BYTES_MAX), 0))
        return self._cluster.recorder.token().ljust(size_bytes)

    async def _splitting(self, write: Awaitable[None]) -> None:
        try:
            await write
        except TooLarge as refusal:
            self._cluster.violate(f"BulkWritersSplit: {refusal}")
        except VersionMismatch:
            pass  # another writer has deleted a key whose TTL was to be set

    async def _singly(self) -> None:
        kv = self._kv
        writes = (
            kv.delete,
            lambda key: kv.put(key, b""),
            lambda key: kv.expire(key, 60),
            lambda key: kv.append(key, b""),
        )
        await _together(*(self._rng.choice(writes)(key) for key in KEYS))

    async def _atomically(self) -> None:
        try:
            await self._kv.commit_if({}, dict.fromkeys(self._rng.choice((KEYS, KEYS[:-1], KEYS[2:]))))
        except TooLarge:
            self._cluster.probes.hit("transaction refused for its old values")

    async def _put_many(self) -> None:
        await self._kv.put_many(dict.fromkeys(KEYS, b""))

    async def _slices(self) -> None:
        await _together(*map(self._kv.delete_prefix, self._rng.choice(([LARGE], KEYS))))

    async def _copy(self) -> None:
        await self._kv.put_many({SMALL + name: b"" for name in NAMES})
        transfer = self._rng.choice((self._kv.copy, self._kv.move))
        await transfer(SMALL, LARGE, recursive=True, overwrite=True, batches=True)

    async def _restore(self) -> None:
        pairs = (Pair(key, b"", 0) for key in KEYS)
        await bring_back(self._kv, pairs, Ttls(), Throttle(), lambda _: None, set(), overwrite=True)

    async def _redis(self) -> None:
        """Send a pipeline of writes, which a gateway commits together if it can."""
        user, replies = User(self._cluster, Records(), self._rng, REDIS_TIMEOUT_S), list[Any]()
        pipeline = [self._rng.choice(([b"SET", key, b""], [b"DEL", key], [b"EXPIRE", key, b"60"])) for key in KEYS]
        if self._cluster.gateways() and await user.connect():
            await user.connection.ask(pipeline, replies.extend, REDIS_TIMEOUT_S)
            user.connection.close()
        if any(REPLACED_RETAINED in str(reply) for reply in replies):
            self._cluster.violate(f"BulkWritersSplit: a pipeline got {replies}")


async def _together(*writes: Awaitable[object]) -> None:
    """Run the writes concurrently to their ends, and raise the first error."""
    for result in await asyncio.gather(*writes, return_exceptions=True):
        if isinstance(result, BaseException):
            raise result
