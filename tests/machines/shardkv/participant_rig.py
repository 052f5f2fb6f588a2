"""A group's state machine with two shards, and the commands of transactions on them."""

from __future__ import annotations

from typing import Any

from raftkv.machines.shardkv.machine import KvMachine
from raftkv.machines.slots import shard_of
from raftkv.machines.txids import make_txid
from tests.machines.support import Replica, cluster_time_command, kv_replica, read_key
from tests.wire import TXN_PREPARE

NOW_MS = 10_000_000
SHARDS = 10
ONE, TWO = b"1", b"2"
S1, S2 = shard_of(ONE, SHARDS), shard_of(TWO, SHARDS)
OK, WRONG_GROUP, LOCKED, CONFLICT, ABORTED, BUSY, TOO_LARGE, BAD, EXPIRED = 0, 2, 3, 4, 5, 6, 7, 8, 9


def txid_of(number: int, age_ms: int = 0) -> bytes:
    return make_txid(NOW_MS - age_ms, b"%8d" % number)


A, B, C = txid_of(1), txid_of(2), txid_of(3)


def group() -> Replica[KvMachine]:
    replica = kv_replica()
    assert replica.run_one(cluster_time_command(NOW_MS))[0] == OK
    return replica


def part(key: bytes, value: bytes | None = None, version: int | None = None, *, write: bool = True) -> list[Any]:
    reads = [] if version is None else [[key, version]]
    return [shard_of(key, SHARDS), reads, [[key, value]] if write else []]


def prepare(txid: bytes, *parts: list[Any], term: int = 1, gid: int = 7) -> list[Any]:
    return [TXN_PREPARE, txid, gid, term, list(parts)]


def value(replica: Replica[KvMachine], key: bytes) -> tuple[bytes | None, int]:
    return read_key(replica.machine, replica.engine, shard_of(key, SHARDS), key)
