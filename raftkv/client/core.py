"""`ClientCore`: a client's connections, and the requests from which its other features are built.

`RaftKV` (`kv.py`) adds the public API, and calls into undo, copying and collections. Those modules take a `ClientCore`,
so they don't depend on `RaftKV`. This module must never import them, nor transactions.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

from raftkv.client.ranges.scan import Scanner, key_range
from raftkv.client.rpc.cluster import Cluster
from raftkv.client.rpc.retry import Call
from raftkv.machines.commands.keys import KeyWrite
from raftkv.machines.key_ranges import KeyRange
from raftkv.machines.slots import shard_of
from raftkv.protocol.requests.reads import FOLLOWER_OK, NO_FLAGS, ReadRequest

T = TypeVar("T")


class ClientCore:
    """Routes reads, writes and scans to the groups of `cluster`. With `any_replica`, followers also serve reads."""

    def __init__(self, cluster: Cluster, *, any_replica: bool = False) -> None:
        self._cluster = cluster
        self._any_replica = any_replica
        self._flags = FOLLOWER_OK if any_replica else NO_FLAGS

    async def shard_count(self) -> int:
        """Return the cluster's number of shards, which never changes."""
        call = self._cluster.call("the shard map")
        return (await self._cluster.router.shard_map(call)).shards

    async def _shard_of(self, call: Call, key: bytes) -> int:
        if call.first is not None:  # its outcome must be judged before anything else can fail
            return call.first.shard
        router = self._cluster.router
        return shard_of(key, len((router.cached_map or await router.shard_map(call)).owners))

    def _read(self, call: Call, request: ReadRequest, decode: Callable[[Any], T]) -> Coroutine[Any, Any, T]:
        cluster, shard = self._cluster, request.shard
        request.flags |= self._flags
        return cluster.caller.ask(
            call, lambda call: cluster.router.route(call, shard), request, decode, any_replica=self._any_replica
        )

    async def _write(self, name: str, command: KeyWrite, result_type: type[T]) -> T:
        key = command.key
        call = self._cluster.call(name, key, is_write=True)
        with self._cluster.span(name, key):
            return await self._cluster.write(call, await self._shard_of(call, key), command, result_type)

    def _scanner(self, keys: KeyRange, keys_only: bool = False, is_typed: bool = False) -> Scanner:
        return Scanner(self._cluster, self._read, keys, keys_only=keys_only, is_typed=is_typed)

    async def _has_keys(self, prefix: bytes) -> bool:
        """Return whether a key of any type begins with `prefix`."""
        scanner = self._scanner(key_range(prefix), keys_only=True)
        with self._cluster.scan_span("scan", prefix):
            return any([batch async for batch in await scanner.begin(1)])
