"""Transaction IDs. A txid has 16 bytes: the cluster time in ms at which the client created it, and 8 random bytes."""

from __future__ import annotations

from raftkv.machines.rows import from_bytes
from raftkv.protocol.limits import ID_BYTES, NUMBER_MAX


def make_txid(cluster_time_ms: int, entropy: bytes) -> bytes:
    return cluster_time_ms.to_bytes(8) + entropy


def txid_ms(txid: bytes) -> int:
    return from_bytes(txid[:8])


def is_txid(value: object) -> bool:
    return type(value) is bytes and len(value) == ID_BYTES and txid_ms(value) <= NUMBER_MAX
