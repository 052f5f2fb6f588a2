"""Asks a live cluster for the outcomes of the transactions that some shards of a backup leave undecided.

The cluster's other shards have applied those outcomes. The restored shards must too, to keep transactions atomic.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection

from raftkv.backup.contents import Contents
from raftkv.client.kv import RaftKV
from raftkv.client.tasks import gather_ordered
from raftkv.client.txn.status import LIFETIME_MS, TxnStatus
from raftkv.machines.txids import txid_ms
from raftkv.protocol.errors import Unavailable

ASKED_AT_ONCE = 16
PENDING_POLL_S = 0.2
PENDING_S_MAX = 30.0
"""Groups resolve a transaction within seconds once its lost shards are served again."""


async def ask_outcomes(
    kv: RaftKV, contents: Contents, shards: Collection[int], now_ms: int
) -> list[tuple[bytes, list[bytes]]]:
    """Add to `contents` the commits that the cluster knows. Raise RaftKVError.

    Return the txid and the keys of each transaction that the cluster may have forgotten by cluster time `now_ms`.
    """
    undecided: dict[bytes, list[bytes]] = {}
    for shard, txid, prepared in contents.prepared():
        if shard in shards and prepared.writes and contents.decision(txid, prepared) is None:
            undecided.setdefault(txid, []).extend(key for key, _ in prepared.writes)
    statuses = await gather_ordered([_final_status(kv, txid) for txid in undecided], ASKED_AT_ONCE)
    forgotten = []
    for (txid, keys), status in zip(undecided.items(), statuses, strict=True):
        if status is TxnStatus.COMMITTED:
            contents.committed_later.add(txid)
        # A shard that was declared lost calls every earlier txid expired. The others would still know of a commit.
        elif status is not TxnStatus.ABORTED and txid_ms(txid) < now_ms - LIFETIME_MS:
            forgotten.append((txid, keys))
    return forgotten


async def _final_status(kv: RaftKV, txid: bytes) -> TxnStatus:
    deadline_s = asyncio.get_running_loop().time() + PENDING_S_MAX
    while (status := await kv.txn_status(txid)) is TxnStatus.PENDING:
        if asyncio.get_running_loop().time() > deadline_s:
            raise Unavailable(f"transaction {txid.hex()} is still undecided; `raftkv-ctl txns` shows what it waits for")
        await asyncio.sleep(PENDING_POLL_S)
    return status
