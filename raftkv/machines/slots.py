"""Maps a key to its hash slot and shard.

The slot function is that of Redis Cluster (redis.io, "Redis cluster specification", key distribution model), so keys
with the same hash tag are in the same slot. The function must never change, because it determines where data is stored.
"""

from __future__ import annotations

from binascii import crc_hqx

TYPE_CHECKING = False  # one-shot commands import this module, and typing takes milliseconds
if TYPE_CHECKING:
    from typing import Any, Final

SLOTS: Final = 16384
"""Redis Cluster's number of slots; also the greatest number of shards a cluster can have."""


_OPENING: Final = ord("{")  # `int in bytes` is faster: `bytes in bytes` first raises an exception internally


def hash_tag(key: bytes) -> bytes:
    """Return the part of the key that is hashed: the text in its first `{…}`, or the whole key if there is none."""
    opened = key.find(b"{")
    if opened >= 0:
        closed = key.find(b"}", opened + 1)
        if closed > opened + 1:
            return key[opened + 1 : closed]
    return key


def slot_of(key: bytes) -> int:
    """Return the key's slot, 0 to 16383: the CRC16 (XMODEM) of its hash tag, modulo 16384."""
    return crc_hqx(hash_tag(key) if _OPENING in key else key, 0) & (SLOTS - 1)


def key_bytes(key: Any, name: str = "key") -> bytes:
    """Return a str in UTF-8, or a bytes-like object as bytes. `name` is the argument's name, for the TypeError."""
    if isinstance(key, str):
        return key.encode()
    try:
        return bytes(memoryview(key))
    except TypeError:
        raise TypeError(f"{name} must be bytes or str, not {type(key).__name__}") from None


def shard_of(key: bytes | str, shards: int) -> int:
    """Return the key's shard, a number from 0 to `shards` - 1. Each shard has a contiguous range of the slots.

    All ranges have the same length, or differ by one slot.
    """
    if type(key) is not bytes:
        key = key_bytes(key)
    return (crc_hqx(hash_tag(key) if _OPENING in key else key, 0) & (SLOTS - 1)) * shards // SLOTS
