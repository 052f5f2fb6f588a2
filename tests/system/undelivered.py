"""Transactions that are acknowledged, and of which the groups have logged only their votes."""

from __future__ import annotations

import itertools
from typing import NamedTuple

from raftkv import SyncTransaction
from tests.system.cluster import Cluster

UNDELIVERED_DECISIONS = {"RAFTKV_FAILPOINTS": "coordinator answered=stall:3600,group asked in doubt=stall:3600"}
"""The daemons' environment. No decision reaches a group until the coordinator restarts without it."""


class Acknowledged(NamedTuple):
    txid: bytes
    keys: list[bytes]


def commit(cluster: Cluster, prefix: str, *gids: int) -> Acknowledged:
    """Set one key of each group to "voted". Each attempt has new keys, because one that times out keeps its locks."""
    attempts = itertools.count()

    def write(txn: SyncTransaction) -> Acknowledged:
        attempt = next(attempts)
        keys = [cluster.key_of(gid, f"{prefix}{attempt}:") for gid in gids]
        for key in keys:
            txn.put(key, b"voted")
        return Acknowledged(txn.txid, keys)

    with cluster.client() as client:
        return client.run_transaction(write)
