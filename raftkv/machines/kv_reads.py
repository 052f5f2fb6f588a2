"""Reads many keys of a shard: a page for a scan, or all of them in a copy. This module must never write."""

from __future__ import annotations

import heapq
from collections.abc import Callable, Container, Iterator
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from raftkv.machines.rows import expiry_of, prefix_end, unpack_value
from raftkv.protocol.limits import SCAN_BYTES_MAX, SCAN_PAIRS_MAX

if TYPE_CHECKING:
    from raftkv.machines.expiry import Found
    from raftkv.machines.locks import Prepared
    from raftkv.machines.shards import Shard
    from raftkv.storage.engine import StorageEngine

EXPIRED_MAX: Final = 1_000
"""A page ends after it has passed over so many expired keys. That takes 2 ms, since a key that is skipped costs as much
as one that is shown."""


def read_page(
    engine: StorageEngine,
    value_prefix: bytes,
    prefix: bytes,
    after_key: bytes | None,
    max_pairs: int,
    max_bytes: int,
    read_expiring: Callable[[bytes, bytes], Found],
) -> tuple[list[list[Any]], bool | bytes]:
    """Return a page of the keys that begin with `prefix` and come after `after_key`, and whether there are more.

    The page is an array of [key, value, version], ascending; a pair that expires also has its remaining time and its
    expiry, in ms. If True comes with it, the next page begins after its last
    key. If a key comes instead, the next page begins after that one: a page ends when it has passed over many expired
    keys, even if it is empty.

    `max_pairs` and `max_bytes`, which counts keys and values, are cut to the protocol's limits. The first pair is on
    the page whatever its size, or the scan would never get past it. `value_prefix` stands before the user's keys in the
    engine, and `read_expiring(key, row)` returns the result of reading a value that expires.
    """
    pairs_left = max(1, min(max_pairs, SCAN_PAIRS_MAX))
    bytes_left = min(max_bytes, SCAN_BYTES_MAX)
    start = value_prefix + prefix
    if after_key is not None:
        start = max(start, value_prefix + after_key + b"\x00")
    end = prefix_end(value_prefix + prefix)
    page: list[list[Any]] = []
    expired_left = EXPIRED_MAX
    if start >= end:
        return page, False
    for row_key, row in engine.scan(start, end):
        key = row_key[len(value_prefix) :]
        value, *version = read_expiring(key, row) if row[0] else unpack_value(row)
        if value is None:
            expired_left -= 1
            if expired_left:
                continue
            return page, key
        bytes_left -= len(key) + len(value)
        if page and (pairs_left == 0 or bytes_left < 0):
            return page, True
        page.append([key, value, *version])
        pairs_left -= 1
    return page, False


class Pair(NamedTuple):
    """A key with its value, outside of any group. `left_ms` is how long it still lives, 0 for ever."""

    key: bytes
    value: bytes
    left_ms: int


def pairs_at_rest(
    engine: StorageEngine, shard: Shard, clock_ms: int, is_committed: Callable[[bytes, Prepared], bool], start: bytes
) -> Iterator[Pair]:
    """Return the pairs of a shard that nobody changes any more, in the order of their keys, from key `start` on.

    `is_committed(txid, prepared)` says how a transaction that is prepared there has ended.
    """
    decided: dict[bytes, Any] = {}
    for txid, prepared in shard.locks.prepared.items():
        if is_committed(txid, prepared):
            decided |= ((key, item) for key, item in prepared.writes if key >= start)
    written = []
    for key, item in sorted(decided.items()):
        if isinstance(item, list):
            value, ttl_ms, expires_ms = item
            left_ms = ttl_ms or expires_ms - clock_ms
            if left_ms > 0:
                written.append(Pair(key, value, left_ms))
        elif item is not None:
            written.append(Pair(key, item, 0))
    return iter(heapq.merge(_stored(engine, shard, clock_ms, start, decided), written))


def _stored(
    engine: StorageEngine, shard: Shard, clock_ms: int, start: bytes, left_out: Container[bytes]
) -> Iterator[Pair]:
    skip = len(shard.value_prefix)
    for row_key, row in engine.scan(shard.value_prefix + start, prefix_end(shard.value_prefix)):
        key = row_key[skip:]
        expires_ms = expiry_of(row)
        if key not in left_out and not 0 < expires_ms <= clock_ms:
            yield Pair(key, unpack_value(row)[0], expires_ms and expires_ms - clock_ms)
