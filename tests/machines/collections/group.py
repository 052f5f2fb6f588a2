"""A group with one client, for the tests of collections in the state machine. All KEYS are in one shard."""

from __future__ import annotations

from itertools import count
from typing import Any

import msgpack

from raftkv.machines.collections import operations as op
from raftkv.machines.collections.editor import digest_of
from raftkv.machines.collections.operations import Operation, encode_operations
from raftkv.machines.records import Found
from raftkv.machines.rows import KIND_CHANGE_LIST
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.machines.shardkv.shards import Shard
from raftkv.machines.txids import make_txid
from raftkv.protocol.cluster_versions import COLLECTIONS_VERSION
from tests.machines.shardkv.move_rig import KEYS, SHARD, Group
from tests.machines.support import Client
from tests.wire import IMPORT_INSTALL, OPERATE, PURGE, REAP, TXN_COMMIT, TXN_DECIDE, TXN_PREPARE

KEY, OTHER, THIRD = KEYS[:3]
MANY = [b"element-%04d" % number for number in range(1_000)]
"""Enough for several pages."""


class Kv:
    """Group 1, until `migrate` moves SHARD to the next group."""

    def __init__(self, cluster_version: int = COLLECTIONS_VERSION) -> None:
        self.group = Group(1, 1)
        self.group.timestamp_ms = 5_000
        self.machine.set_cluster_version(cluster_version)
        self.client = Client(1)
        self._txids = count(1)

    @property
    def machine(self) -> KvMachine:
        return self.group.machine

    @property
    def shard(self) -> Shard:
        return self.machine.shards.here[SHARD]

    def run(self, number: int, *fields: Any, **header: Any) -> list[Any]:
        return self.group.run_one(self.client.command(number, *fields, **header))

    def command(self, key: bytes, *operations: Operation) -> list[Any]:
        return self.client.command(OPERATE, key, encode_operations(list(operations)))

    def operate(self, key: bytes, *operations: Operation) -> list[Any]:
        """Return the replies."""
        result = self.group.run_one(self.command(key, *operations))
        assert result[0] == 0, result
        return msgpack.unpackb(result[1])

    def get(self, key: bytes = KEY) -> Found:
        return self.machine.reads.get(self.group.engine, SHARD, key)

    def query(self, key: bytes, operation: Operation) -> Any:
        return self.machine.reads.query(self.group.engine, SHARD, key, [operation])[1][0]

    def elements(self, key: bytes = KEY) -> list[bytes]:
        return self.query(key, [op.LIST_RANGE, 0, -1])

    def rows(self, kinds: bytes) -> dict[bytes, bytes]:
        """Return the shard's rows of these kinds, without its prefix."""
        prefix = self.shard.prefix
        rows = {key[len(prefix) :]: row for key, row in self.group.engine.rows.items() if key.startswith(prefix)}
        return {key: row for key, row in rows.items() if key[0] in kinds}

    def pass_time(self, ms: int) -> None:
        self.group.timestamp_ms += ms
        assert self.group.run_one([PURGE, SHARD, 256])[0] == 0

    def orphans(self) -> list[bytes]:
        return self.machine.collections.orphans(self.group.engine, self.shard, b"", 10**6)[0]

    def reap_all(self) -> None:
        for owner in self.orphans():
            while self.group.run_one([REAP, SHARD, owner]) == [0, True]:
                pass

    # ---- transactions

    def txid(self) -> bytes:
        return make_txid(0, next(self._txids).to_bytes(8))

    def commit(self, *writes: list[Any]) -> list[Any]:
        return self.group.run_one([TXN_COMMIT, self.txid(), [[SHARD, [], list(writes)]]])

    def prepare(self, *writes: list[Any]) -> bytes:
        txid = self.txid()
        assert self.group.run_one([TXN_PREPARE, txid, 9, 1, [[SHARD, [], list(writes)]]]) == [0, 1]
        return txid

    def decide(self, txid: bytes, commits: bool = True) -> None:
        assert self.group.run_one([TXN_DECIDE, txid, commits, [SHARD]])[1][0][1] == commits

    # ---- restarts and migrations

    def restart(self) -> None:
        cluster_version, self.group.machine = self.machine.cluster_version, KvMachine(self.machine.gid)
        self.machine.load(self.group.engine)
        self.machine.set_cluster_version(cluster_version)

    def migrate(self) -> None:
        """Move the shard to a new group, whose clock differs."""
        old, gid = self.group, self.machine.gid + 1
        new = Group(gid, *range(1, gid + 1))
        new.machine.set_cluster_version(self.machine.cluster_version)
        new.timestamp_ms = old.timestamp_ms + 777_000
        old.take(gid, gid)
        assert old.freeze(gid, gid, old.start_list(gid, gid)[1]) == [0]
        shard = self.shard
        rows = [list(pair) for pair in self.rows(bytes(set(range(256)) - set(KIND_CHANGE_LIST))).items()]
        new.start(gid, gid - 1)
        new.chunk(gid, 0, rows, None)
        new.request_handoff(gid)
        counters = [shard.revision, shard.last_delete_revision, shard.min_timestamp_ms, 0, shard.clock_ms]
        assert new.run_one([IMPORT_INSTALL, SHARD, gid, 1, 70, 2, [], *counters])[:2] == [0, True]
        self.group = new


def write_of(key: bytes, operations: list[Operation], replies: list[Any]) -> list[Any]:
    """Return a transaction's write that expects these replies."""
    return [key, [encode_operations(operations), digest_of(replies)]]
