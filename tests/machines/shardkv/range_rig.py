"""A group's state machine with keys to scan, for tests of ranges."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from raftkv.machines.records import RangePage
from raftkv.machines.shardkv.changes.history import position_after
from raftkv.machines.shardkv.keys import keyspace
from raftkv.machines.txids import make_txid
from raftkv.protocol.requests.reads import CheckRange, Range
from raftkv.storage.engine import Reach
from tests import wire as op
from tests.machines.shardkv import move_rig
from tests.machines.shardkv.move_rig import SHARD, Group
from tests.machines.support import Client

TXID = make_txid(0, b"12345678")
ALL = sorted(b"key-%d" % number for number in range(400))
KEYS = sorted(move_rig.KEYS)
"""Those in SHARD."""


class Filled(Group):
    """A group at cluster version 3 that has the `keys`. Group 2 may import SHARD."""

    def __init__(self, keys: list[bytes] = ALL) -> None:
        super().__init__(1, 1, 2)
        self.machine.set_cluster_version(3)
        self.client = Client(1)
        self.run(*(self.client.command(op.PUT, key, b"v", None) for key in keys))

    def read(self, low: bytes = b"", high: bytes | None = None, **fields: Any) -> RangePage:
        request = replace(Range(0, 0, b"key-", low, high, list(range(10)), 1000, 1 << 20, 0), **fields)
        return self.machine.range_reads.read(self.engine, replace(request, shard=request.shards[0]))

    def slice(self, low: Any = b"", rows_max: Any = 512, prefix: Any = b"key-", high: Any = None) -> list[Any]:
        return self.client.command(op.DELETE_SLICE, prefix, low, high, rows_max, shard=SHARD)

    def delete(self, low: bytes = b"", rows_max: int = 512) -> Any:
        return self.run_one(self.slice(low, rows_max))[1]

    def prepare(self, read: list[bytes], written: list[bytes]) -> None:
        reads = [[key, self.machine.reads.get(self.engine, SHARD, key).version] for key in read]
        assert self.run_one([op.TXN_PREPARE, TXID, 9, 1, [[SHARD, reads, [[key, b"w"] for key in written]]]])[0] == 0


def stop_at(group: Filled, key: bytes, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the engine report too many deleted rows before this key of SHARD."""
    stop = keyspace.locate(group.machine.shards.serving[SHARD], key)
    monkeypatch.setattr(group.engine, "reach", lambda start, end, *_: Reach(stop if start < stop < end else None, 0))


OTHER = make_txid(0, b"87654321")
NEW, OUTSIDE = KEYS[2], KEYS[6]
SCANNED = [KEYS[1], KEYS[3]]
RANGE = [b"key-", KEYS[1], KEYS[5]]


class Scanning(Filled):
    """A group in which a transaction has scanned RANGE."""

    def __init__(self):
        super().__init__([KEYS[0], *SCANNED])
        self.machine.shards.history.floor = position_after(self.index)
        self.scan()

    def scan(self):
        page = self.read(*RANGE[1:], shards=[SHARD])
        self.origin = page.origin
        reads = [list(pair) for pair in zip(page.keys, page.versions, strict=True)]
        self.part = [SHARD, reads, [], [[*RANGE, len(reads)]]]

    def write(self, number, *fields):
        return self.run_one(self.client.command(number, *fields))

    def put(self, key):
        return self.write(op.PUT, key, b"new", None)[0]

    def vote(self, txid=OTHER):
        return self.run_one([op.TXN_VOTE, txid, 9, 1, [SHARD, 0], [self.part]])

    def commit(self, txid=OTHER):
        return self.run_one([op.TXN_COMMIT, txid, [self.part]])

    def check(self, shards=(SHARD,)):
        return self.machine.participants.ranges.check(CheckRange(0, SHARD, *RANGE, list(shards), tuple(self.origin)))
