"""Advisory locks for one transaction attempt, which waits for them in queues at the group leaders.

They only reduce conflicts; the commit never relies on them (`daemons/shardkv/transactions/advisory_locks.py`).
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Collection, Sequence
from typing import Any

from raftkv.client.rpc.calls import Route
from raftkv.client.rpc.cluster import Cluster
from raftkv.client.rpc.retry import Call
from raftkv.client.values import Value, decode_values
from raftkv.machines.slots import shard_of
from raftkv.protocol.errors import Locked, RaftKVError
from raftkv.protocol.limits import ADVISORY_KEYS_MAX, LOCK_WAIT_S_MAX
from raftkv.protocol.request_codec import encode
from raftkv.protocol.requests.reads import ALREADY_QUEUED, NO_FLAGS, Queue
from raftkv.protocol.transport.channel import settle

Found = tuple[Value | None, int]


class AdvisoryLocks:
    """The advisory locks of transaction `txid`. `values` has the keys' values from when their locks were granted."""

    def __init__(self, cluster: Cluster, txid: bytes) -> None:
        self.values: dict[bytes, Found] = {}
        self._cluster = cluster
        self._txid = txid
        self._asked: dict[int, tuple[Route, list[int]]] = {}
        """The groups that may hold locks, by gid: the route to each, and the shards of its keys."""

    async def acquire(self, keys: Sequence[bytes], timeout_s: float) -> None:
        """Wait for the keys, group by group in ascending order.

        Raise Locked if the wait takes longer than `timeout_s`, or Timeout.
        """
        call = self._cluster.call("lock", keys[0], timeout_s=timeout_s)
        shard_map = await self._cluster.router.shard_map(call)
        by_group: dict[int, dict[bytes, int]] = {}
        for key in keys[:ADVISORY_KEYS_MAX]:
            shard = shard_of(key, shard_map.shards)
            by_group.setdefault(shard_map.owner(shard), {})[key] = shard
        groups = [located for _, located in sorted(by_group.items())]
        requested: list[asyncio.Future[None]] = []
        for position, located in enumerate(groups, start=1):
            remote = [key for later in groups[position:] for key in later]
            while isinstance(found := await self._ask(call, [*located, *remote], list(located.values())), bytes):
                call.last_error = Locked(found)
                if not call.has_time(asyncio.get_running_loop().time()):
                    raise call.last_error
            self.values.update(zip(located, found, strict=False))
            if remote and not found:
                requested.append(self._request_values(call, list(located)))
        for answered in requested:
            await answered

    def note_commit(self, shards: Collection[int]) -> None:
        """Note that a commit over these shards has succeeded. Their groups release the locks when they apply it."""
        self._asked = {
            gid: (route, locked) for gid, (route, locked) in self._asked.items() if not any(n in shards for n in locked)
        }

    def release(self) -> None:
        """Release the locks without waiting for an answer. Where the request is lost they expire within a second."""
        asked, self._asked = self._asked, {}
        for route, shards in asked.values():
            self._send(route, shards, [], LOCK_WAIT_S_MAX, lambda answer: None)

    def _request_values(self, call: Call, keys: list[bytes]) -> asyncio.Future[None]:
        """Ask the group that has just granted `keys` for their values, once. Without them, `get` reads the keys.

        A task would delay the lock's holder, and so all waiters, by several event-loop iterations.
        """
        loop = asyncio.get_running_loop()
        answered: asyncio.Future[None] = loop.create_future()

        def take(answer: Any) -> None:
            with contextlib.suppress(RaftKVError):
                self.values.update(zip(keys, decode_values(answer), strict=False))
            settle(answered, None)

        if not self._send(*self._asked[call.asked_gid], keys, max(call.attempt_s(loop.time()), 0.001), take):
            answered.set_result(None)
        return answered

    def _send(
        self, route: Route, shards: list[int], keys: list[bytes], timeout_s: float, deliver: Callable[[Any], None]
    ) -> bool:
        """Send a request without retries. Return False if there is no connection to the leader."""
        channel = self._cluster.pool.ready(route.replicas.leader or "")
        if channel is not None:
            request = Queue(ALREADY_QUEUED, shards[0], self._txid, keys)
            channel.send(*encode(request, route.config_num), timeout_s, deliver)
        return channel is not None

    async def _ask(self, call: Call, keys: list[bytes], shards: list[int]) -> list[Found] | bytes:
        def request(route: Route) -> Queue:
            self._asked[route.replicas.gid] = route, shards
            return Queue(NO_FLAGS, shards[0], self._txid, keys)

        cluster = self._cluster
        return await cluster.caller.ask(call, lambda call: cluster.router.route(call, shards[0]), request, _grant)


def _grant(body: Any) -> list[Found] | bytes:
    return body if type(body) is bytes else decode_values(body)
