"""Groups that hold collections, and their backups without files."""

from __future__ import annotations

from typing import Any

import msgpack

from raftkv.backup.at_rest import SavedCollection
from raftkv.backup.contents import Contents
from raftkv.backup.manifest import GroupFiles, Manifest
from raftkv.machines.collections import operations as op
from raftkv.machines.collections.operations import Operation, encode_operations
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.protocol.cluster_versions import PRESENT
from tests.machines.support import Client, Replica, kv_replica, one_group
from tests.wire import OPERATE

NO_ID, LAST_ID = bytes(16), b"\xff" * 16
READ_ALL: dict[int, list[Operation]] = {
    op.HASH: [[op.HASH_ALL]],
    op.LIST: [[op.LIST_RANGE, 0, -1]],
    op.SET: [[op.SET_ALL]],
    op.SORTED_SET: [[op.SORTED_RANGE, op.BY_RANK, 0, -1, 0, 0, -1], [op.SORTED_SCAN, 0, 100_000]],
    op.STREAM: [[op.STREAM_RANGE, NO_ID, LAST_ID, 0, -1], [op.STREAM_LAST_ID]],
}


def filling(kind: int, count: int) -> list[Operation]:
    """Return operations that create a collection. Three elements fit into the value row, and 40 need several pages."""
    names = [b"%04d" % (count - number) * 40 for number in range(count)]
    if kind == op.STREAM:
        added = [[op.STREAM_ADD, 0, (at + 1).to_bytes(16), -1, NO_ID, 0, b"f", name] for at, name in enumerate(names)]
        return [*added, [op.STREAM_SET_ID, 0, (count + 9).to_bytes(16)]]
    return {
        op.HASH: [[op.HASH_PUT, 0, name, name[:4]] for name in names],
        op.LIST: [[op.LIST_PUSH, 0, *names, names[0]]],
        op.SET: [[op.SET_ADD, *names]],
        op.SORTED_SET: [[op.SORTED_ADD, 0, at % 7 / 3, name] for at, name in enumerate(names)],
    }[kind]


class Source:
    """One group with all of three shards."""

    SHARDS = 3

    def __init__(self) -> None:
        self.replica: Replica[KvMachine] = kv_replica(config=one_group(shards=self.SHARDS))
        self.replica.machine.set_cluster_version(PRESENT.highest)
        self.client = Client(1, shards=self.SHARDS)

    def operate(self, key: bytes, *operations: Operation) -> list[Any]:
        code, replies = self.replica.run_one(self.client.command(OPERATE, key, encode_operations(list(operations))))
        assert code == 0, replies
        return list(msgpack.unpackb(replies))

    def contents(self) -> Contents:
        groups = (GroupFiles("shardkv", 1, 0, "", ()),)
        return Contents(Manifest("", PRESENT.highest, 1, 0, 0, (1,) * self.SHARDS, groups), [self.replica.engine])

    def saved(self, key: bytes) -> SavedCollection:
        (saved,) = [pair for _, pair in self.contents().pairs() if pair.key == key]
        assert isinstance(saved, SavedCollection)
        return saved
