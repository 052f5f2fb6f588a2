"""Divides the rows (`rows.py`) into the sections that `raftkv-ctl verify` compares: one per shard and kind of row.

Replicas of different releases must divide them in the same way.
"""

from __future__ import annotations

from typing import Final

from raftkv.machines import rows

PREFIX_BYTES: Final = {rows.DATA_PREFIX: 16, rows.META_PREFIX: 3, b"g": 2}
"""The length of a section's key prefix, by its first byte. A shard's data ends with the incarnation and the kind."""

_KINDS: Final = {
    rows.KIND_VALUE: "values",
    rows.KIND_SESSION: "sessions",
    rows.KIND_REPLY: "sessions",
    rows.KIND_LOCK: "locks",
    rows.KIND_PREPARED: "transactions",
    rows.KIND_OUTCOME: "transactions",
    rows.KIND_FENCE: "transactions",
    rows.KIND_TOUCHED: "change list",
    rows.KIND_EXPIRY: "expiry times",
    rows.KIND_PAGE: "collections",
    rows.KIND_OWNER: "collections",
    rows.KIND_RECEIPT: "receipts",
    rows.KIND_MARKS: "delete marks",
}
_OF_GROUP: Final = {
    rows.CONFIG_PREFIX: "the configurations",
    rows.USER_PREFIX: "the user table",
    rows.AUTH_KEY: "the user table",
    rows.RECORD_PREFIX: "the transaction records",
    rows.OPEN_PREFIX: "the transaction records",
}


def section_name(prefix: bytes) -> str:
    """Describe a section for operators. The result contains no part of a user's key."""
    if prefix[:1] not in (rows.DATA_PREFIX, rows.META_PREFIX):
        return _OF_GROUP.get(prefix, f"the group's metadata (prefix {prefix.hex()})")
    shard = int.from_bytes(prefix[1:3], "big")
    kind = "metadata" if prefix[:1] == rows.META_PREFIX else _KINDS.get(prefix[-1:], "rows")
    return f"the {kind}" if shard == rows.CONTROLLER_SHARD else f"the {kind} of shard {shard}"
