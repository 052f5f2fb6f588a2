"""What a backup contains of collections, and their full restore. The client calls the machines directly."""

from __future__ import annotations

import random
from typing import Any

import msgpack
import pytest

from raftkv.backup import restoring
from raftkv.backup.requests import BackupClient
from raftkv.backup.restoring import Mark, Restoring
from raftkv.backup.throttle import Throttle
from raftkv.machines.collections import operations as op
from raftkv.machines.collections.editor import digest_of
from raftkv.machines.collections.operations import Operation, encode_operations
from raftkv.machines.results import BAD_REQUEST, OK
from raftkv.machines.rows import DATA_PREFIX, KIND_OWNER, KIND_PAGE
from raftkv.machines.shard_map import ShardMap
from raftkv.machines.shardkv.keys.receipts import RECEIPT_MS, Requeued
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.machines.slots import shard_of
from raftkv.machines.txids import make_txid
from raftkv.protocol.cluster_versions import PRESENT
from raftkv.protocol.replies.restores import NO_RESTORE
from tests.backup.sources import READ_ALL, Source, filling
from tests.machines.streams import spoil
from tests.machines.support import ADDRESSES, Client, Replica, config_command, kv_replica
from tests.virtual import run_virtual
from tests.wire import (
    EXPORT_ASK,
    EXPORT_LIST,
    OPERATE,
    PURGE,
    PUT,
    REAP,
    RESTORE_CLOSE,
    RESTORE_OPEN,
    RESTORE_PIECES,
    TXN_VOTE,
)

FLOOR_MS = 1 << 31
MAP = ShardMap(1, (1, 2, 1, 2, 1), dict.fromkeys((1, 2), tuple(ADDRESSES)))
KIND_AT = 15
QUEUE = b"queue"
JOBS = [bytes([number]) * 300 for number in range(10)]


class Target(BackupClient):
    """Two groups with five shards. A restore is interrupted after `commands_left` commands."""

    def __init__(self) -> None:
        self.groups = {gid: kv_replica(gid, config=MAP) for gid in MAP.groups}
        for replica in self.groups.values():
            replica.machine.set_cluster_version(PRESENT.highest)
        self.mark = b""
        self.commands_left = -1
        self.sizes: list[int] = []

    def everywhere(self, *command: Any) -> None:
        assert [replica.run_one(command)[0] for replica in self.groups.values()] == [OK, OK]

    def fill(self, source: Source) -> int:
        """Begin or resume a restore, and return its number of keys."""
        self.everywhere(RESTORE_CLOSE, 1, 1, FLOOR_MS)
        restore = Restoring(self, MAP, NO_RESTORE._replace(number=1, mark=self.mark))
        pairs = source.contents().pairs(start=restore.mark[:2])
        run_virtual(restore.fill(pairs, Throttle(), lambda mark: setattr(self, "mark", mark.encode())))
        return restore.mark.pairs

    def restore(self, source: Source) -> int:
        keys = self.fill(source)
        self.everywhere(RESTORE_OPEN, 1, True)
        return keys

    def of(self, key: bytes) -> Replica[KvMachine]:
        return self.groups[MAP.owners[shard_of(key, MAP.shards)]]

    def operate(self, key: bytes, *operations: Operation, timestamp_ms: int = FLOOR_MS) -> None:
        client = Client(self.of(key).index, shards=MAP.shards, timestamp_ms=timestamp_ms)
        assert self.of(key).run_one(client.command(OPERATE, key, encode_operations(list(operations))))[0] == OK

    def rows(self, kinds: bytes = b"") -> dict[bytes, bytes]:
        rows = [row for replica in self.groups.values() for row in replica.engine.scan(DATA_PREFIX, b"t")]
        return {key: row for key, row in rows if not kinds or key[KIND_AT] in kinds}

    async def _log_at(self, shard_map: ShardMap, gid: int, command: bytes, result_type: type[int]) -> int:
        if not self.commands_left:
            raise InterruptedError
        self.commands_left -= 1
        self.sizes.append(len(command))
        code, count = self.groups[gid].run_one(msgpack.unpackb(command))
        assert code == OK, count
        return int(count)


def read(replica: Replica[KvMachine], key: bytes) -> tuple[Any, ...]:
    """Return the type, the remaining time and all elements."""
    machine = replica.machine
    shard = shard_of(key, machine.shard_count)
    found = machine.reads.get(replica.engine, shard, key)
    if not found.kind:
        return found.kind, found.ttl_ms, found.value
    return found.kind, found.ttl_ms, *machine.reads.query(replica.engine, shard, key, READ_ALL[found.kind])[1]


def restored(source: Source, key: bytes) -> tuple[Any, ...]:
    rows, target = dict(source.replica.engine.rows), Target()
    target.restore(source)
    assert source.replica.engine.rows == rows
    return read(target.of(key), key)


def mixed() -> tuple[Source, list[bytes]]:
    source, keys = Source(), [b"string", b"empty stream"]
    source.replica.run(source.client.command(PUT, keys[0], b"v", None))
    source.operate(keys[1], *filling(op.STREAM, 0))
    for kind in READ_ALL:
        for count, ttl_ms in ((3, 0), (2, 5_000), (40, 0), (41, 7_000)):
            keys.append(b"%d:%d" % (kind, count))
            source.operate(keys[-1], *filling(kind, count), [op.EXPIRE, ttl_ms])
    source.operate(b"expired", *filling(op.LIST, 40), [op.EXPIRE, 10])
    source.operate(b"deleted", *filling(op.SET, 40))
    source.operate(b"deleted", [op.DELETE])
    source.replica.tick(1_000)
    return source, keys


def vote(source: Source, key: bytes, operations: list[Operation], replies: list[Any], *, commits: bool = True) -> None:
    """Prepare a transaction. It is committed if it has no other shard, whose vote would be missing."""
    shard = shard_of(key, source.SHARDS)
    parts = [[shard, [], [[key, [encode_operations(operations), digest_of(replies)]]]]]
    voters = [shard] if commits else list(range(source.SHARDS))
    txid = make_txid(0, source.replica.index.to_bytes(8))
    assert source.replica.run_one([TXN_VOTE, txid, 1, 1, voters, parts]) == [OK, 1]


def take(number: int) -> Operation:
    return [op.LIST_TAKE, op.LEFT, number.to_bytes(16)]


def test_all_types_come_back_in_other_shards_without_orphans() -> None:
    (source, keys), target = mixed(), Target()
    assert target.restore(source) == len(keys)
    assert [read(target.of(key), key) for key in keys] == [read(source.replica, key) for key in keys]
    assert {row[8:] for row in target.rows(KIND_OWNER).values()} == {key for key in keys if b":4" in key}


def test_restored_collections_can_change_and_expire_and_are_reaped() -> None:
    (source, keys), target = mixed(), Target()
    target.restore(source)
    for kind in (op.HASH, op.LIST, op.SET, op.SORTED_SET):
        key = b"%d:40" % kind
        source.operate(key, *filling(kind, 60))
        target.operate(key, *filling(kind, 60))
        assert read(target.of(key), key) == read(source.replica, key)
    for key in keys:
        if not read(target.of(key), key)[1]:
            target.operate(key, [op.DELETE])
    for replica in target.groups.values():
        machine = replica.machine
        replica.tick(6_000)
        replica.run(*([PURGE, number, 100] for number in machine.shards.serving))
        for number in machine.shards.paged:
            orphans, _ = machine.collections.orphans(replica.engine, machine.shards.serving[number], b"", 100)
            replica.run(*([REAP, number, owner] for owner in orphans))
    assert target.rows(b"k" + KIND_PAGE + KIND_OWNER) == {}


def test_a_restore_resumes_within_a_collection_and_sends_bounded_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    source, keys = mixed()
    whole, target = Target(), Target()
    whole.restore(source)
    monkeypatch.setattr(restoring, "BATCH_BYTES", 3_000)
    monkeypatch.setattr("raftkv.backup.filling.BATCHES_AT_ONCE", 1)
    marks = []
    for _ in range(100):
        target.commands_left = 3
        try:
            assert target.restore(source) == len(keys)
            break
        except InterruptedError:
            marks.append(msgpack.unpackb(target.mark))
    assert any(Mark(*mark).page for mark in marks)
    assert target.rows() == whole.rows()
    assert max(target.sizes) < 3 * restoring.BATCH_BYTES


def test_a_cancelled_restore_leaves_no_pages() -> None:
    target = Target()
    target.fill(mixed()[0])
    assert target.rows(KIND_PAGE)
    target.everywhere(RESTORE_OPEN, 1, False)
    assert target.rows() == {}


def test_the_orphans_of_the_target_are_not_adopted() -> None:
    source, used, fresh = Source(), Target(), Target()
    source.operate(QUEUE, *filling(op.LIST, 40))
    used.operate(QUEUE, *filling(op.LIST, 80), timestamp_ms=0)
    used.operate(QUEUE, [op.DELETE], timestamp_ms=0)
    orphaned = used.rows(KIND_OWNER)
    used.restore(source)
    fresh.restore(source)
    assert orphaned == fresh.rows(KIND_OWNER)
    assert used.rows(KIND_PAGE) == fresh.rows(KIND_PAGE)


@pytest.mark.parametrize("commits", [True, False])
@pytest.mark.parametrize("before", [0, 1, 8])
def test_prepared_operations_count_if_they_are_committed(before: int, commits: bool) -> None:
    source = Source()
    if before:
        source.operate(QUEUE, [op.LIST_PUSH, 0, *JOBS[:before]])
    vote(source, QUEUE, [[op.LIST_PUSH, 0, *JOBS], [op.EXPIRE, 900]], [before + len(JOBS), 1], commits=commits)
    unchanged = (op.LIST, 0, JOBS[:before]) if before else (0, 0, None)
    assert restored(source, QUEUE) == ((op.LIST, 900, JOBS[:before] + JOBS) if commits else unchanged)
    contents = source.contents()
    assert [pair.value for _, pair in contents.pairs()] == [pair.value for _, pair in contents.pairs()]


def test_a_prepared_pop_of_the_last_element_deletes_the_key() -> None:
    source = Source()
    source.operate(QUEUE, [op.LIST_PUSH, 0, b"job"])
    vote(source, QUEUE, [[op.LIST_POP, 0, 1]], [[b"job"]])
    assert list(source.contents().pairs()) == []


def test_unacknowledged_elements_return_in_their_order() -> None:
    source = Source()
    source.operate(QUEUE, [op.LIST_PUSH, 0, *JOBS])
    for receipt in (7, 5, 9, 1, 8, 2, 6, 3, 4):
        source.operate(QUEUE, take(receipt))
        source.replica.tick(1)
    source.operate(QUEUE, [op.ACKNOWLEDGE, (7).to_bytes(16)])
    vote(source, QUEUE, [take(0)], [[JOBS[9]]])
    source.replica.tick(RECEIPT_MS // 2)
    assert restored(source, QUEUE) == (op.LIST, 0, JOBS[1:])
    assert source.contents().requeued() == [Requeued(QUEUE, True, False)] * 9
    assert source.contents().requeued(shards=[]) == []


def test_a_member_returns_with_its_score_unless_the_key_has_another_type() -> None:
    source = Source()
    source.operate(QUEUE, [op.SORTED_ADD, 0, 1.5, b"job"], [op.SORTED_TAKE, op.LEFT, bytes(16)])
    assert restored(source, QUEUE)[:3] == (op.SORTED_SET, 0, [b"job", 1.5])
    source.replica.run(source.client.command(PUT, QUEUE, b"string", None))
    assert restored(source, QUEUE) == (op.STRING, 0, b"string")
    assert source.contents().requeued() == [Requeued(QUEUE, True, True)]


def test_a_frozen_shard_keeps_its_clock() -> None:
    source, shard = Source(), shard_of(QUEUE, Source.SHARDS)
    other = next(key for key in (b"a", b"b", b"c", b"d") if shard_of(key, source.SHARDS) != shard)
    source.operate(other, [op.SET_ADD, b"keeps the time stored"], [op.EXPIRE, 100_000])
    source.operate(QUEUE, [op.LIST_PUSH, 0, *JOBS], [op.EXPIRE, 5_000], take(1))
    vote(source, QUEUE, [take(2), [op.LIST_PUSH, 0, b"new"]], [[JOBS[1]], 9])
    source.replica.tick(1_000)
    owners = tuple(2 if number == shard else 1 for number in range(source.SHARDS))
    replica = source.replica
    replica.run(config_command(ShardMap(2, owners, MAP.groups)))
    replica.run([EXPORT_LIST, shard, 2, 2, 1])
    replica.run([EXPORT_ASK, shard, 2, 2, 1, replica.index, replica.index])
    assert not replica.machine.serves(shard)
    replica.tick(60_000)
    assert restored(source, QUEUE) == (op.LIST, 4_000, [*JOBS, b"new"])


def test_a_prepared_expiry_needs_no_stored_time() -> None:
    """A restore sets the clocks back by its duration. Nothing expires, so the group doesn't store its time."""
    source = Source()
    source.replica.run([RESTORE_CLOSE, 1, 1, 1])
    source.replica.tick(60_000)
    source.replica.run([RESTORE_OPEN, 1, False])
    vote(source, QUEUE, [[op.LIST_PUSH, 0, b"job"], [op.EXPIRE, 900]], [1, 1])
    assert restored(source, QUEUE) == (op.LIST, 900, [b"job"])


def test_malformed_pieces_are_refused() -> None:
    target, rng = Target(), random.Random(1)
    target.everywhere(RESTORE_CLOSE, 1, 1, FLOOR_MS)
    root = (1).to_bytes(8) + b"root"
    good = [QUEUE, root, 0, op.LIST, [[1, b"page"]]]
    for at, field in ((1, b""), (2, -1), (3, op.STRING), (3, 6), (4, None), (4, [[-1, b""]]), (4, [[1, "text"]])):
        piece = [*good[:at], field, *good[at + 1 :]]
        assert target.of(QUEUE).run_one([RESTORE_PIECES, 1, [good, piece]])[0] == BAD_REQUEST
    assert target.of(QUEUE).run_one([RESTORE_PIECES, 2, [good]])[0] == BAD_REQUEST
    assert target.rows() == {}
    results = target.of(QUEUE).run(*([RESTORE_PIECES, 1, [spoil(rng, good)]] for _ in range(300)))
    assert {result[0] for result in results} <= {OK, BAD_REQUEST}
