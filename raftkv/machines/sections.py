"""Divides the rows (`rows.py`) into the sections that `raftkv-ctl verify` compares: one per shard and kind of row.

Replicas of different releases must divide them in the same way.
"""

from __future__ import annotations

from typing import Final

from raftkv.machines.rows import (
    AUTH_KEY,
    CONFIG_PREFIX,
    CONTROLLER_SHARD,
    DATA_PREFIX,
    META_PREFIX,
    NAMES_OF_KINDS,
    OPEN_PREFIX,
    RECORD_PREFIX,
    USER_PREFIX,
)

PREFIX_BYTES: Final = {DATA_PREFIX: 16, META_PREFIX: 3, b"g": 2}
"""The length of a section's key prefix, by its first byte. A shard's data ends with the incarnation and the kind."""

_OF_GROUP: Final = {
    CONFIG_PREFIX: "the configurations",
    USER_PREFIX: "the user table",
    AUTH_KEY: "the user table",
    RECORD_PREFIX: "the transaction records",
    OPEN_PREFIX: "the transaction records",
}


def section_name(prefix: bytes) -> str:
    """Describe a section for operators. The result contains no part of a user's key."""
    if prefix[:1] not in (DATA_PREFIX, META_PREFIX):
        return _OF_GROUP.get(prefix, f"the group's metadata (prefix {prefix.hex()})")
    shard = int.from_bytes(prefix[1:3], "big")
    kind = "metadata" if prefix[:1] == META_PREFIX else NAMES_OF_KINDS.get(prefix[-1:], "rows")
    return f"the {kind}" if shard == CONTROLLER_SHARD else f"the {kind} of shard {shard}"
