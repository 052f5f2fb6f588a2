"""`Lock`: a named lock, or a campaign in an election.

A lock is one expiring key whose value begins with a random holder ID. The version with which a holder creates the key
is its fencing token. An election is a lock whose value also has a part for observers.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from datetime import timedelta
from typing import Any, Final, Self

from raftkv.client.recipes.holders import find_lock, holder_text, keep_describing, this_process
from raftkv.client.recipes.kept_key import RETRY_S, TRANSIENT, KeptKey, Store
from raftkv.client.recipes.observers import decode_holder
from raftkv.client.rpc.cluster import bad_reply
from raftkv.client.rpc.deadlines import as_seconds
from raftkv.client.values import as_key, as_value
from raftkv.client.watch.polls import TICK_SLACK_S, WAIT_S_MAX
from raftkv.machines.slots import shard_of
from raftkv.protocol.errors import BadRequest, LockTimeout, VersionMismatch, show
from raftkv.protocol.limits import ID_BYTES
from raftkv.protocol.replies.locks import HOLDER_ID_BYTES
from raftkv.protocol.requests.reads import NO_FLAGS
from raftkv.protocol.requests.watches import WatchTurn

INSPECT_AFTER_S: Final = 1.0
"""A waiter reads the key after this time, to check that it is a lock. Most waits are over by then."""


class Lock(KeptKey):
    """A named lock, created by `RaftKV.lock` or `campaign`. `async with` acquires and releases it.

    `fence` is the fencing token: it exceeds that of every earlier holder. `lost` is set if the lock was deleted or
    overwritten, or couldn't be renewed in time. The block is not interrupted then, but leaving it raises LockLost.
    """

    _noun = "lock"
    _has_unique_value = True

    def __init__(
        self,
        store: Store,
        name: bytes | str,
        value: bytes | str | None,
        ttl_s: float | timedelta,
        wait_s: float | timedelta | None,
    ) -> None:
        wait_s = math.inf if wait_s is None else as_seconds(wait_s, "wait_s")
        if not wait_s >= 0:
            raise BadRequest(f"wait_s must be 0 or more, or None, not {wait_s!r}")
        store._cluster.reset_after_fork()
        holder_id = b"%0*x" % (HOLDER_ID_BYTES, store._cluster.rng.getrandbits(8 * ID_BYTES))
        held = holder_id if value is None else holder_id + b" " + as_value(value)
        super().__init__(store, as_key(name, "name"), held, ttl_s)
        self._call = "lock" if value is None else "campaign"
        self.fence = 0
        self._wait_s = wait_s
        self._is_waiting = False
        self._holder_id = holder_id.decode()
        self._process = this_process()

    async def __aenter__(self) -> Self:
        await super().__aenter__()
        loop = asyncio.get_running_loop()
        describing = keep_describing(self._store._cluster, self.key, self._holder_id, self._process, loop.time())
        self._tasks.append(loop.create_task(describing, name=f"describe {self._name}"))
        return self

    async def _acquire(self) -> None:
        """Once the lock has been seen held, keep waiting through outages: a standby must outlast them."""
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + self._wait_s
        inspect_s = min(deadline_s, loop.time() + INSPECT_AFTER_S)
        while True:
            try:
                if await self._try():
                    self.fence = self._version
                    return
                self._is_waiting = True
                if loop.time() >= inspect_s:
                    await self._inspect()
                    inspect_s = deadline_s
                if loop.time() >= deadline_s:
                    holder = holder_text(await find_lock(self._store._cluster, self.key))
                    raise LockTimeout(f"{self._name} is held by {holder}; waited {self._wait_s:g} s")
                with contextlib.suppress(TimeoutError):  # the leader ends waits only at its ticks
                    async with asyncio.timeout_at(None if deadline_s == math.inf else deadline_s):
                        await self._wait_for_turn(min(WAIT_S_MAX, deadline_s - loop.time()))
            except TRANSIENT:
                if not self._is_waiting or loop.time() >= deadline_s or self._store._cluster.pool.closed:
                    raise
                await asyncio.sleep(RETRY_S)

    async def _try(self) -> bool:
        """Create the key, or adopt it if an earlier attempt has created it. Return whether it is held."""
        try:
            return await self._put(0)
        except VersionMismatch:
            if (self._version or self._is_unsure) and await self._is_ours():
                self._valid_from_s = -math.inf
                return await self._freshen()
        self._version = 0
        return False

    async def _inspect(self) -> None:
        """Raise BadRequest if the name is taken by an ordinary key."""
        found = await self._read()
        if found is not None and (found.ttl_s is None or decode_holder(found.value) is None):
            why = "it has no TTL" if found.ttl_s is None else "its value was not written by a lock holder"
            raise BadRequest(f"key {show(self.key)} is not a lock: {why}; use another name, or delete the key")

    async def _wait_for_turn(self, wait_s: float) -> None:
        """Wait at the leader until the lock is probably free, or for about `wait_s`."""
        cluster = self._store._cluster
        call = cluster.call("lock", self.key, timeout_s=cluster.timeout_s + wait_s + TICK_SLACK_S)
        call.wait_s = wait_s + TICK_SLACK_S
        shard = shard_of(self.key, (await cluster.router.shard_map(call)).shards)
        request = WatchTurn(NO_FLAGS, self.key, shard, max(0, int(wait_s * 1000)))
        is_no_lock = await cluster.caller.ask(call, lambda call: cluster.router.route(call, shard), request, _flag)
        if is_no_lock:
            await self._inspect()


def _flag(body: Any) -> bool:
    match body:
        case [bool(flag), *_]:
            return flag
    raise bad_reply("a lock request")
