"""A transaction, and the data directory of a group that has logged some of its steps."""

from __future__ import annotations

from typing import Any

from raftkv.machines.shardkv.transactions.participants import OUTCOME_LIFETIME_MS
from raftkv.machines.txids import make_txid
from tests import wire as op
from tests.salvage.directories import A, B, Log, config

TXID = make_txid(1_000, bytes(8))
LATER = [op.MAP_TIME, 2 * OUTCOME_LIFETIME_MS]


def group(shard: int, cluster_version: int, steps: str, txid: bytes = TXID) -> Log:
    parts = [[shard, [], [[(A, B)[shard], b"new"]]]]
    commands: dict[str, Any] = {
        "yes": [op.TXN_VOTE, txid, 1, 1, [0, 1], parts]
        if cluster_version == 2
        else [op.TXN_PREPARE, txid, 1, 1, parts],
        "commit": [op.TXN_DECIDE, txid, True, [shard]],
        "abort": [op.TXN_DECIDE, txid, False, [shard]],
        "later": LATER,
        "sweep": [op.TXN_SWEEP, OUTCOME_LIFETIME_MS, []],
    }
    return Log(shard + 1, cluster_version=cluster_version).then(
        config(1, 1, 2), *(commands[step] for step in steps.split())
    )
