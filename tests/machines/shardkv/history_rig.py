"""A group's state machine that records its history of changes."""

from __future__ import annotations

from typing import Any

from raftkv.machines.shard_map import ShardMap
from raftkv.machines.shardkv.changes.history import History, position_after
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.machines.slots import shard_of
from raftkv.machines.txids import make_txid
from raftkv.protocol.cluster_versions import PRESENT
from tests import wire as op
from tests.machines.support import ADDRESSES, Client, Replica, config_command, one_group

GROUPS = dict.fromkeys((1, 2), tuple(ADDRESSES))


def records(history: History, position: int = 0) -> list[Any]:
    found: list[Any] = []
    while more := history.since(found[-1][0] + 1 if found else position):
        found += more
    return found


class Group(Replica[KvMachine]):
    """Group 1, in a cluster whose shards all belong to `owner` at first. Its client writes to shard 0."""

    def __init__(self, shards: int = 1, cluster_version: int = PRESENT.highest, owner: int = 1) -> None:
        super().__init__(KvMachine(1))
        self.machine.set_cluster_version(cluster_version)
        self.history = self.machine.shards.history
        self.history.floor = position_after(0)
        self.client = Client(1, shards=1, timestamp_ms=10)
        self.run(config_command(one_group(owner, shards)))

    @property
    def end(self) -> int:
        return position_after(self.index)

    def recorded(self, *commands: Any) -> list[Any]:
        """Apply one entry. Return (revision, kind, key, value, number) of its records."""
        start = self.end
        self.run(*commands)
        found = records(self.history, start)
        assert [record[0] for record in found] == list(range(start, start + len(found)))
        return [record[2:] for record in found]

    def assign(self, *owners: int) -> None:
        self.run(config_command(ShardMap(self.machine.config_num + 1, owners, GROUPS)))

    def export(self, shard: int) -> None:
        """Hand off a shard that the latest configuration has assigned to group 2."""
        num = self.machine.config_num
        self.run([op.EXPORT_LIST, shard, 2, num, 1])
        ask = [op.EXPORT_ASK, shard, 2, num, 1, self.index, self.index]
        assert self.run(ask, ask, [op.EXPORT_RELEASE, shard, 2, num]) == [[0], [0], [0, True]]

    def begin_import(self, shard: int) -> list[Any]:
        """Copy a shard that the latest configuration has assigned back. Return the command that installs it."""
        which, rows = (shard, self.machine.config_num, 1), [[b"kimported", bytes(9) + b"v"]]
        self.run([op.IMPORT_START, *which, 2, 7], [op.IMPORT_CHUNK, *which, 7, 0, rows, None, 7])
        self.run([op.IMPORT_ASK, *which, 7])
        return [op.IMPORT_INSTALL, *which, 7, 2, rows, 100, 0, 0, 0, 0]


def put(key: bytes, value: bytes = b"v", *, shards: int = 1) -> list[Any]:
    return [op.SET, shard_of(key, shards), key, value, 0, 0]


def commit(writes: list[list[Any]], number: int = 0) -> list[Any]:
    return [op.TXN_COMMIT, make_txid(10, number.to_bytes(8)), [[0, [], writes]]]
