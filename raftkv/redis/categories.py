"""The ACL categories that COMMAND reports. They follow Redis 7.0, and no permission depends on them."""

from __future__ import annotations

from typing import Final

from raftkv.redis import collection_table
from raftkv.redis.execution.command import Kind, Spec

_KEYSPACE: Final = """
    exists touch type ttl pttl expiretime pexpiretime persist expire pexpire expireat pexpireat del unlink rename
    renamenx copy move dump restore flushdb flushall randomkey scan keys dbsize swapdb object
"""
_BITMAP: Final = "getbit setbit bitcount bitfield bitfield_ro"
_DANGEROUS: Final = "restore flushdb flushall keys swapdb info role"
_CONNECTION: Final = "ping echo select hello auth quit reset client command readonly readwrite wait"


def categories_of(spec: Spec) -> list[str]:
    """Return the command's categories, in Redis' order."""
    name, flags = spec.name, spec.flags
    is_keyspace, is_bitmap, is_script = name in _KEYSPACE.split(), name in _BITMAP.split(), spec.kind is Kind.SCRIPT
    has_type = spec.uses_view and not (is_keyspace or is_bitmap or spec.subcommands)
    applies = {
        "keyspace": is_keyspace,
        "read": "readonly" in flags and not is_script,
        "write": "write" in flags,
        collection_table.CATEGORIES.get(name, "string"): has_type,
        "bitmap": is_bitmap,
        "pubsub": "pubsub" in flags,
        "fast" if "fast" in flags else "slow": True,
        "blocking": "blocking" in flags,
        "dangerous": name in _DANGEROUS.split(),
        "connection": name in _CONNECTION.split(),
        "transaction": spec.kind is Kind.MULTI,
        "scripting": is_script,
    }
    return [category for category, does_apply in applies.items() if does_apply]
