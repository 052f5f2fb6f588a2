"""Advisory locks for one transaction attempt, which waits for them in FIFO queues at the group leaders.

They only reduce conflicts; the commit never relies on them (`daemons/shardkv/advisory_locks.py`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Sequence
from typing import Any

from raftkv.client.rpc.calls import Route
from raftkv.client.rpc.cluster import Cluster
from raftkv.client.rpc.retry import Call
from raftkv.client.values import Value, decode_values
from raftkv.machines.slots import shard_of
from raftkv.protocol.errors import BadRequest, Locked
from raftkv.protocol.limits import ADVISORY_KEYS_MAX, LOCK_WAIT_S_MAX
from raftkv.protocol.messages import ReadOp, Verb

Found = tuple[Value | None, int]


class AdvisoryLocks:
    """The advisory locks of transaction `txid`. `values` has the keys' values from when their locks were granted."""

    def __init__(self, cluster: Cluster, txid: bytes) -> None:
        self.values: dict[bytes, Found] = {}
        self._cluster = cluster
        self._txid = txid
        self._asked: dict[int, tuple[Route, list[int]]] = {}
        """The groups that may hold locks, by gid: the route to each, and the shards of its keys."""

    async def acquire(self, keys: Sequence[bytes], timeout_s: float) -> bool:
        """Wait for the keys, group by group in ascending order. Return False if a group's release has no such locks.

        Raise Locked if the wait takes longer than `timeout_s`, or Timeout.
        """
        call = self._cluster.call("lock", keys[0], timeout_s=timeout_s)
        shard_map = await self._cluster.router.shard_map(call)
        by_group: dict[int, dict[bytes, int]] = {}
        for key in keys[:ADVISORY_KEYS_MAX]:
            shard = shard_of(key, shard_map.shards)
            by_group.setdefault(shard_map.owner(shard), {})[key] = shard
        for _, located in sorted(by_group.items()):
            try:
                while isinstance(found := await self._ask(call, list(located), list(located.values())), bytes):
                    call.last_error = Locked(found)
                    if not call.has_time(asyncio.get_running_loop().time()):
                        raise call.last_error
            except BadRequest:  # before release 0.3.0
                self._asked.pop(call.asked_gid, None)
                return False
            self.values.update(zip(located, found, strict=False))
        return True

    def note_commit(self, shards: Collection[int]) -> None:
        """Note that a commit over these shards has succeeded. Their groups release the locks when they apply it."""
        self._asked = {
            gid: (route, locked) for gid, (route, locked) in self._asked.items() if not any(n in shards for n in locked)
        }

    def release(self) -> None:
        """Release the locks without waiting for an answer. Where the request is lost they expire within a second."""
        asked, self._asked = self._asked, {}
        for route, shards in asked.values():
            channel = self._cluster.pool.ready(route.replicas.leader or "")
            if channel is not None:
                channel.send(Verb.READ, self._body(route, shards, []), LOCK_WAIT_S_MAX, lambda answer: None)

    async def _ask(self, call: Call, keys: list[bytes], shards: list[int]) -> list[Found] | bytes:
        def body(route: Route) -> list[Any]:
            self._asked[route.replicas.gid] = route, shards
            return self._body(route, shards, keys)

        cluster = self._cluster
        return await cluster.caller.ask(
            call, lambda call: cluster.router.route(call, shards[0]), Verb.READ, body, _grant
        )

    def _body(self, route: Route, shards: list[int], keys: list[bytes]) -> list[Any]:
        return [route.config_num, 0, ReadOp.QUEUE, shards[0], self._txid, keys]


def _grant(body: Any) -> list[Found] | bytes:
    return body if type(body) is bytes else decode_values(body)
