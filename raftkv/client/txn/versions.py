"""Fetches the current versions of keys, with which a transaction that writes nothing validates its reads."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from raftkv.client.rpc.cluster import Cluster, ReadAt, bad_reply
from raftkv.client.rpc.retry import Call
from raftkv.client.rpc.routing import split_by_group
from raftkv.client.tasks import gather_ordered
from raftkv.client.txn.scanned import CHECKS_AT_ONCE
from raftkv.machines.slots import shard_of
from raftkv.protocol.requests.reads import NO_FLAGS, Check, KeysRead, Versions

KEYS_OF_REQUEST = 1_024


async def current_versions(
    cluster: Cluster, read: ReadAt, new_call: Callable[[], Call], keys: Sequence[bytes], shards: int
) -> dict[bytes, int]:
    """Return the version of each key, with one request for many shards of a group.

    A group leaves out the keys from the first one that is locked or has migrated. Those are asked shard by shard.
    """
    found: dict[bytes, int] = {}

    async def ask(kind: type[KeysRead], some: list[bytes]) -> None:
        decode = partial(_versions, len(some) if kind is Check else 0, len(some))
        versions = await read(new_call(), kind(NO_FLAGS, shard_of(some[0], shards), some), decode)
        found.update(zip(some, versions, strict=False))

    if len(keys) > 1:
        owners = (await cluster.router.shard_map(new_call())).owners
        requests = split_by_group(keys, lambda key: owners[shard_of(key, shards)], KEYS_OF_REQUEST)
        await gather_ordered([ask(Versions, some) for _, some in requests], CHECKS_AT_ONCE)
    by_shard: dict[int, list[bytes]] = {}
    for key in keys:
        if key not in found:
            by_shard.setdefault(shard_of(key, shards), []).append(key)
    await gather_ordered([ask(Check, by_shard[shard]) for shard in sorted(by_shard)], CHECKS_AT_ONCE)
    return found


def _versions(least: int, most: int, body: Any) -> list[int]:
    if type(body) is not list or not least <= len(body) <= most or not all(type(version) is int for version in body):
        raise bad_reply("a version check")
    return body
