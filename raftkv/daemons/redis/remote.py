"""Fills a `View` through the SDK, and stores its changes that way, wherever the keys are."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from raftkv.client.kv import RaftKV, Value
from raftkv.client.tasks import gather_ordered
from raftkv.client.transactions import Transaction
from raftkv.daemons.redis.replies import Refusal
from raftkv.daemons.redis.view import Edit, Found, Item, State
from raftkv.protocol.errors import BadRequest

READS_AT_ONCE = 16
"""How many keys of one command are read at a time."""
LOADED_BYTES_MAX = 256 * 1024 * 1024
"""How many bytes of values one command may read through the SDK, even if it only asks whether the keys exist."""


async def load(txn: Transaction, keys: Sequence[bytes]) -> dict[bytes, Found]:
    """Read the keys, for a `View`. Raise Refusal if their values would be too much for this daemon's memory."""
    loaded_bytes = 0

    async def load_one(key: bytes) -> tuple[bytes, Found]:
        nonlocal loaded_bytes
        found = found_of(await txn.get(key))
        loaded_bytes += len(found[0] or b"")
        if loaded_bytes > LOADED_BYTES_MAX:
            raise Refusal(f"ERR the command would read more than {LOADED_BYTES_MAX} bytes from several nodes")
        return key, found

    if len(keys) == 1 or all(map(txn.has_read, keys)):  # no tasks are needed for these
        return dict([await load_one(key) for key in dict.fromkeys(keys)])
    return dict(await gather_ordered((load_one(key) for key in dict.fromkeys(keys)), READS_AT_ONCE))


async def write(txn: Transaction, changes: Mapping[bytes, Item]) -> None:
    for key, item in changes.items():
        if item is None:
            await txn.delete(key)
        else:
            await put(txn, key, item)


def found_of(found: Value | None) -> Found:
    """Convert a value that the SDK has read to the form in which this replica's own reads return one."""
    if found is None:
        return None, 0
    if found.ttl_s is None:
        return found.value, found.version
    return found.value, found.version, round(found.ttl_s * 1000), found.expires_ms


async def put(to: RaftKV | Transaction, key: bytes, item: Item, **condition: int | None) -> None:
    if isinstance(item, list):
        value, ttl_ms, expires_ms = item
        await to.put(key, value, ttl_s=ttl_ms / 1000 if ttl_ms else None, expires_ms=expires_ms or None, **condition)
    else:
        assert item is not None
        await to.put(key, item, **condition)


async def write_one(kv: RaftKV, key: bytes, item: Item, edit: Edit | None, version: int | None) -> bool:
    """Write one key by the cheapest command, and return True. Return False if it takes a transaction.

    Raise VersionMismatch unless the key is still at `version`, where 0 stands for an absent key and None for any.
    """
    try:
        if item is None:
            await kv.delete(key, if_version=version)
            return True
        if isinstance(edit, bytes):
            await kv.append(key, edit, if_version=version)
            return True
        if edit is not None:
            await kv.expire(key, edit / 1000 if edit else None, if_version=version)
            return True
    except BadRequest:  # the key's group is at an earlier level, which doesn't have these commands
        if item is None:
            return False
    await put(kv, key, item, if_version=version)
    return True


async def look(kv: RaftKV, keys: Sequence[bytes]) -> dict[bytes, State]:
    """Return the `State` of each key, which changes when the key is written."""
    states = await gather_ordered((kv.trace(key) for key in keys), READS_AT_ONCE)
    return dict(zip(keys, states, strict=True))
