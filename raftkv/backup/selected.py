"""Restores selected keys into a cluster that is in use, by ordinary writes. Raises BackupError and RaftKVError."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator

from raftkv.backup.at_rest import Saved, SavedCollection
from raftkv.backup.clocks import Ttls
from raftkv.backup.rebuilding import Rebuilder
from raftkv.backup.throttle import Throttle
from raftkv.client.kv import RaftKV
from raftkv.client.tasks import gather_ordered
from raftkv.machines.records import Pair
from raftkv.protocol.errors import VersionMismatch

PUTS_AT_ONCE = 64
YIELD_EVERY = 1_024
"""The event loop runs after this many expired keys."""


async def bring_back(
    kv: RaftKV,
    pairs: Iterator[Saved],
    ttls: Ttls,
    throttle: Throttle,
    done: Callable[[bool], None],
    incomplete: set[bytes],
    *,
    overwrite: bool,
) -> None:
    """Store pairs by ordinary writes. `done` is told for each whether it was stored, or its key was there and stays.

    `incomplete` has the collections that may lack elements, also after an exception. After a return these are the ones
    that a client has changed while they were incomplete; `done` isn't told of them, nor of the keys that have expired.
    """
    rebuilder = Rebuilder(kv, throttle, ttls, incomplete, overwrite=overwrite)

    async def put(pair: Pair) -> bool:
        await throttle.wait(len(pair.key) + len(pair.value))
        try:
            ttl_s = ttls.left_ms(pair) / 1000 or None
            await kv.put(pair.key, pair.value, if_version=None if overwrite else 0, ttl_s=ttl_s)
        except VersionMismatch:
            return False
        return True

    async def put_some() -> None:
        for pair in pairs:
            if not ttls.has_expired(pair):
                is_stored = await (put(pair) if isinstance(pair, Pair) else rebuilder.rebuild(pair))
                if is_stored is not None:
                    done(is_stored)
            elif isinstance(pair, SavedCollection):
                await rebuilder.discard(pair)
            elif ttls.expired % YIELD_EVERY == 0:
                await asyncio.sleep(0)

    await gather_ordered([put_some() for _ in range(PUTS_AT_ONCE)], PUTS_AT_ONCE)
