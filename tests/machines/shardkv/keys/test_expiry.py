"""Key expiry, for which only the entries' timestamps count as time. `Replica.timestamp_ms` is the next entry's."""

from __future__ import annotations

import random
from collections.abc import Iterator
from typing import Any

import pytest

from raftkv.machines.commands.keys import ShardWrite
from raftkv.machines.revisions import ABSENT_MARK, EXPIRED_MARK
from raftkv.machines.rows import KIND_EXPIRY, TIME_KEY, meta_key
from raftkv.machines.shardkv.keys import keyspace
from raftkv.machines.shardkv.keys.expiry import HELD_MS
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.machines.shardkv.transactions.locks import LOCK_MS
from raftkv.machines.txids import make_txid
from raftkv.protocol import errors
from raftkv.protocol.limits import NUMBER_MAX
from tests.machines.shardkv.move_rig import KEYS, SHARD, Group
from tests.machines.support import Client, kv_replica, read_key
from tests.machines.support import Replica as AnyReplica
from tests.wire import (
    APPEND,
    CAS,
    DELETE,
    EXPIRE_IF,
    PURGE,
    PUT,
    PUT_EXPIRING,
    TXN_COMMIT,
    TXN_DECIDE,
    TXN_LOCK,
    TXN_PREPARE,
)

Replica = AnyReplica[KvMachine]
KEY, OTHER, THIRD = KEYS[:3]
NEVER = 1 << 70
CONFLICT, LOCKED, CAS_MISMATCH, VERSION_MISMATCH = (
    errors.Conflict.code, errors.Locked.code, errors.CasMismatch.code, errors.VersionMismatch.code,
)  # fmt: skip


class Kv:
    """A client and a replica, whose group time begins at 5 s."""

    def __init__(self, replica: Replica | None = None) -> None:
        self.replica = replica or kv_replica()
        self.replica.timestamp_ms = max(self.replica.timestamp_ms, 5_000)
        self.client = Client(1)

    def run(self, op: int, *args: Any) -> list[Any]:
        return self.replica.run_one(self.client.command(op, *args))

    def put(self, key: bytes, value: bytes, ttl_ms: int, *, if_version: int | None = None) -> list[Any]:
        return self.run(PUT_EXPIRING, key, value, if_version, ttl_ms, 0)

    def get(self, key: bytes = KEY) -> tuple[Any, ...]:
        return read_key(self.replica.machine, self.replica.engine, SHARD, key)

    def index_rows(self) -> int:
        """Return the number of rows in the expiry index."""
        return sum(key[15:16] == KIND_EXPIRY for key in self.replica.engine.rows if key[:1] == b"s")

    def purge(self, rows_max: int = 100) -> int:
        (code, checked) = self.replica.run_one([PURGE, SHARD, rows_max])
        assert code == 0
        return int(checked)

    def scan(self) -> list[bytes]:
        page, more = self.replica.machine.reads.scan(self.replica.engine, SHARD, b"", None, 100, 10**6)
        assert not more
        return [key for key, *_ in page]

    def due(self) -> int | None:
        return self.replica.machine.keyspace.expiry.next_due()


def test_a_key_expires_exactly_at_its_expiry_time() -> None:
    kv = Kv()
    assert kv.put(KEY, b"v", 100) == [0, 1]
    assert kv.run(PUT, OTHER, b"w", None) == [0, 2]
    assert kv.get() == (b"v", 1, 100, 5_100)
    assert kv.due() == 5_100
    kv.replica.tick(99)
    assert kv.get() == (b"v", 1, 1, 5_100)
    assert kv.scan() == sorted([KEY, OTHER])
    kv.replica.tick(1)
    assert kv.get() == (None, 1 | EXPIRED_MARK)
    assert kv.scan() == [OTHER]
    assert kv.replica.machine.reads.versions(kv.replica.engine, SHARD, [KEY, OTHER]) == [1 | EXPIRED_MARK, 2]
    assert kv.purge() == 1
    assert kv.get() == (None, 3 | ABSENT_MARK), "a purge is a delete"
    assert kv.index_rows() == 0
    assert kv.due() is None
    assert kv.purge() == 0


def test_expire_if_changes_the_expiry_without_resending_the_value() -> None:
    kv = Kv()
    assert kv.run(EXPIRE_IF, KEY, None, 100)[0] == errors.BadRequest.code  # at cluster version 0
    kv.replica.machine.set_cluster_version(1)
    assert kv.run(EXPIRE_IF, KEY, None, 100) == [VERSION_MISMATCH, 0], "it isn't there"
    kv.put(KEY, b"v", 100)
    assert kv.run(EXPIRE_IF, KEY, 7, 900) == [VERSION_MISMATCH, 1]
    assert kv.run(EXPIRE_IF, KEY, 1, 900) == [0, 2]
    kv.replica.tick(100)
    assert kv.get() == (b"v", 2, 800, 5_900)
    assert kv.run(EXPIRE_IF, KEY, 2, 0) == [0, 3]
    kv.replica.tick(10_000)
    assert kv.get() == (b"v", 3), "it never expires"
    assert kv.run(EXPIRE_IF, KEY, None, 1) == [0, 4]
    kv.replica.tick(1)
    assert kv.run(EXPIRE_IF, KEY, None, 100) == [VERSION_MISMATCH, 0], "it has expired"
    for malformed in ([b"7", 100], [-1, 100], [None, -1], [None, None], [None, 1 << 63], [None]):
        assert kv.run(EXPIRE_IF, KEY, *malformed)[0] == errors.BadRequest.code


def test_every_command_treats_an_expired_key_as_absent() -> None:
    def expired() -> Kv:
        kv = Kv()
        kv.put(KEY, b"v", 100)
        kv.replica.tick(100)
        return kv

    assert expired().run(DELETE, KEY) == [0, False, 1 | EXPIRED_MARK]
    assert expired().run(CAS, KEY, b"v", b"w") == [CAS_MISMATCH, None, 0]
    assert expired().run(PUT, KEY, b"w", 1) == [VERSION_MISMATCH, 0]
    assert expired().put(KEY, b"w", 50, if_version=1) == [VERSION_MISMATCH, 0]
    for op, *args in ((PUT, b"w", 0), (APPEND, b"w")):
        kv = expired()
        assert kv.run(op, KEY, *args) == [0, 2]
        assert kv.get() == (b"w", 2), "the new value doesn't expire"
        assert kv.purge() == 1
        assert kv.get() == (b"w", 2)
    kv = expired()
    assert kv.put(KEY, b"w", 50, if_version=0) == [0, 2]
    assert kv.purge() == 1
    assert kv.get() == (b"w", 2, 50, 5_150)


def test_append_keeps_the_expiry_and_put_and_cas_remove_it() -> None:
    kv = Kv()
    kv.put(KEY, b"v", 100)
    kv.replica.tick(10)
    assert kv.run(APPEND, KEY, b"w") == [0, 2]
    assert kv.get() == (b"vw", 2, 90, 5_100)
    assert kv.run(PUT_EXPIRING, KEY, b"x", 2, 0, 5_100) == [0, 3]
    assert kv.get() == (b"x", 3, 90, 5_100)
    assert kv.index_rows() == 1, "one is enough"
    assert kv.run(CAS, KEY, b"x", b"y") == [0, 4]
    assert kv.get() == (b"y", 4)
    kv.put(KEY, b"v", 100)
    kv.run(PUT, KEY, b"z", None)
    kv.replica.tick(200)
    assert kv.purge() == 2
    assert kv.get() == (b"z", 6)


def test_a_key_whose_expiry_is_extended_has_one_index_row() -> None:
    kv = Kv()
    for _ in range(50):
        kv.put(KEY, b"v", 100)
        kv.replica.tick(10)
        assert kv.index_rows() == 1
        if kv.replica.machine.keyspace.expiry.due_shards(kv.replica.timestamp_ms):
            assert kv.purge() == 1
    kv.put(KEY, b"v", 5)
    assert kv.due() == kv.replica.timestamp_ms + 5, "sooner than before"
    kv.replica.tick(5)
    assert kv.get()[0] is None
    kv.replica.tick(200)
    assert kv.purge() == 2
    assert (kv.index_rows(), kv.due()) == (0, None)


def test_a_purge_is_bounded_and_returns_its_count() -> None:
    kv = Kv()
    for number, key in enumerate(KEYS[:9]):
        kv.put(key, b"v", 10 + number)
    kv.replica.tick(16)
    assert kv.purge(4) == 4
    assert kv.due() == 5_014
    assert kv.purge(4) == 3
    assert kv.due() == 5_017
    assert kv.scan() == sorted(KEYS[7:9])
    assert kv.replica.run_one([PURGE, SHARD + 1, 4]) == [0, 0]


def test_a_purge_resumes_after_the_deleted_rows_even_within_one_millisecond(monkeypatch: pytest.MonkeyPatch) -> None:
    """Deleted rows slow down the engine's scans until it has compacted them."""
    kv = Kv()
    for key in KEYS[:9]:
        kv.put(key, b"v", 10)
    kv.replica.tick(10)
    engine = kv.replica.engine
    scan, starts = engine.scan, list[bytes]()
    index_rows = sorted(key for key in engine.rows if key[15:16] == KIND_EXPIRY)

    def noted(start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        starts.append(start)
        return scan(start, end)

    monkeypatch.setattr(engine, "scan", noted)
    while kv.due() is not None:
        kv.purge(2)
    assert starts == index_rows[::2]


def test_group_time_survives_a_restart() -> None:
    """While any key expires, entries without commands advance the stored time too."""
    kv = Kv()
    kv.replica.tick(10)
    assert TIME_KEY not in kv.replica.engine.rows, "nothing expires: nothing is written"
    kv.put(KEY, b"v", 100)
    kv.replica.tick(100)
    kv.replica.machine = KvMachine(1)
    kv.replica.machine.load(kv.replica.engine)
    assert kv.get()[0] is None
    assert kv.due() == 5_110


def test_expiry_times_are_capped_and_validated() -> None:
    kv = Kv()
    kv.put(KEY, b"v", NUMBER_MAX)
    assert kv.get()[3] == NUMBER_MAX
    for wrong in ((0, 0), (1, 1), (-1, 0), (None, 1), (NUMBER_MAX + 1, 0), (1.5, 0)):
        assert kv.run(PUT_EXPIRING, KEY, b"v", None, *wrong)[0] == errors.BadRequest.code
    with pytest.raises(errors.BadRequest):
        kv.replica.validate([PURGE, SHARD, 5], ShardWrite)


def test_a_page_ends_after_skipping_too_many_expired_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(keyspace, "EXPIRED_MAX", 3)
    kv = Kv()
    keys = sorted(KEYS[:8])
    kv.run(PUT, keys[0], b"v", None)
    kv.run(PUT, keys[7], b"v", None)
    for key in keys[1:7]:
        kv.put(key, b"v", 10)
    kv.replica.tick(10)

    def page(after_key: bytes | None) -> tuple[list[list[Any]], bool | bytes]:
        return kv.replica.machine.reads.scan(kv.replica.engine, SHARD, b"", after_key, 100, 10**6)

    first = ([[keys[0], b"v", 1]], keys[3])
    assert page(None) == first
    assert page(keys[3]) == ([], keys[6])
    assert page(keys[6]) == ([[keys[7], b"v", 2]], False)
    assert prepare(kv, TXID, [], [[keys[4], b"w"]]) == [0, 1]
    assert page(None) == first, "the page ends before what is about to be written"
    with pytest.raises(errors.Locked):
        page(keys[3])
    assert kv.replica.run_one([TXN_DECIDE, TXID, False, [SHARD]])[0] == 0
    kv.purge()
    assert kv.scan() == [keys[0], keys[7]]


@pytest.mark.long
@pytest.mark.parametrize("seed", range(15))
def test_random_writes_purges_and_restarts_match_a_model(seed: int) -> None:
    """Reads match a dict with expiry times, and no row is left once all keys have expired."""
    rng = random.Random(seed)
    kv = Kv()
    model: dict[bytes, tuple[bytes, int]] = {}
    for _ in range(400):
        key, now_ms = rng.choice(KEYS[:6]), kv.replica.timestamp_ms
        live = {known: it for known, it in model.items() if it[1] > now_ms}
        value, expires_ms = live.get(key, (b"", NEVER))
        kind = rng.randrange(9)
        if kind <= 2:
            ttl_ms = rng.choice([1, 20, 300])
            kv.put(key, b"p", ttl_ms)
            model[key] = (b"p", now_ms + ttl_ms)
        elif kind == 3:
            kv.run(APPEND, key, b"a")
            model[key] = (value + b"a", expires_ms)
        elif kind == 4:
            kv.run(PUT, key, b"q", None)
            model[key] = (b"q", NEVER)
        elif kind == 5:
            assert kv.run(DELETE, key)[1] is (key in live)
            model.pop(key, None)
        elif kind == 6:
            kv.purge(rng.choice([1, 2, 100]))
        elif kind == 7:
            kv.replica.machine = KvMachine(1)
            kv.replica.machine.load(kv.replica.engine)
        else:
            kv.replica.tick(rng.choice([0, 1, 10, 150]))
        now_ms = kv.replica.timestamp_ms
        live = {known: it for known, it in model.items() if it[1] > now_ms}
        assert {known: kv.get(known)[0] for known in live} == {known: it[0] for known, it in live.items()}
        assert kv.scan() == sorted(live)
        due_ms = kv.due()
        assert all(due_ms is not None and due_ms <= it[1] for it in live.values() if it[1] < NEVER)
    kv.replica.tick(400)
    while kv.due() is not None:
        assert kv.purge(3) > 0
    assert kv.index_rows() == 0
    assert kv.scan() == sorted(known for known, it in model.items() if it[1] == NEVER)
    assert sum(row[0] == 1 for row_key, row in kv.replica.engine.rows.items() if row_key[15:16] == b"k") == 0


# ---- transactions

TXID, LATER = make_txid(0, b"txn-0001"), make_txid(0, b"txn-0002")


def commit(kv: Kv, txid: bytes, reads: list[Any], writes: list[Any]) -> list[Any]:
    return kv.replica.run_one([TXN_COMMIT, txid, [[SHARD, reads, writes]]])


def prepare(kv: Kv, txid: bytes, reads: list[Any], writes: list[Any]) -> list[Any]:
    return kv.replica.run_one([TXN_PREPARE, txid, 9, 1, [[SHARD, reads, writes]]])


def test_a_transaction_conflicts_if_a_key_that_it_read_has_expired() -> None:
    kv = Kv()
    kv.put(KEY, b"v", 100)
    assert commit(kv, TXID, [[KEY, 1]], [[OTHER, [b"w", 70, 0]]]) == [0, [[SHARD, 2]]]
    assert kv.get(OTHER) == (b"w", 2, 70, 5_070)
    kv.replica.tick(100)
    assert commit(kv, LATER, [[KEY, 1]], [[OTHER, b"x"]]) == [CONFLICT, [KEY]]
    absent = kv.get()[1]
    assert commit(kv, make_txid(0, b"txn-0003"), [[KEY, absent]], [[THIRD, b"x"]])[0] == 0
    kv.purge()
    assert commit(kv, make_txid(0, b"txn-0004"), [[KEY, 1]], [[THIRD, b"x"]]) == [CONFLICT, [KEY]]
    assert commit(kv, make_txid(0, b"txn-0005"), [[KEY, absent]], [[THIRD, b"x"]])[0] == 0


def test_a_read_of_an_absent_key_stays_valid_when_other_keys_expire() -> None:
    kv = Kv()
    kv.put(OTHER, b"v", 100)
    _, (absent,) = kv.replica.run_one([TXN_LOCK, TXID, TXID, SHARD, [KEY]])
    assert kv.get() == (None, absent)
    kv.replica.tick(100)
    assert kv.purge() == 1
    assert kv.get()[1] != absent, "the version of absent keys has changed"
    kv.replica.machine = KvMachine(1)
    kv.replica.machine.load(kv.replica.engine)
    assert commit(kv, TXID, [[KEY, absent]], [[KEY, b"w"]])[0] == 0
    assert commit(kv, LATER, [[KEY, absent]], [[THIRD, b"x"]]) == [CONFLICT, [KEY]]


def test_an_expired_key_stays_locked_while_its_reader_is_prepared() -> None:
    """Otherwise a client could find the key absent, which orders it after the transaction, and then read a key at
    another group that the transaction hasn't written yet, which orders it before."""
    kv = Kv()
    kv.put(KEY, b"v", 100)
    assert prepare(kv, TXID, [[KEY, 1]], [[OTHER, [b"w", 0, 5_100]]]) == [0, 1]
    kv.replica.tick(100)
    with pytest.raises(errors.Locked):
        kv.get()
    with pytest.raises(errors.Locked):
        kv.scan()
    assert commit(kv, LATER, [[KEY, 1 | EXPIRED_MARK]], [[THIRD, b"x"]]) == [CONFLICT, [KEY]]
    assert kv.purge() == 1
    assert kv.due() == 5_100 + HELD_MS
    with pytest.raises(errors.Locked):
        kv.get()
    assert kv.replica.run_one([TXN_DECIDE, TXID, True, [SHARD]])[0] == 0
    assert kv.get()[0] is None
    assert kv.get(OTHER)[0] is None, "its expiry time has already passed"
    kv.replica.tick(HELD_MS)
    kv.purge()
    assert not any(key[15:16] == b"k" for key in kv.replica.engine.rows if key[:1] == b"s")


def test_malformed_expiring_writes_are_rejected() -> None:
    kv = Kv()
    for wrong in ([b"v"], [b"v", 0, 0], [b"v", 1, 1], [None, 1, 0], [b"v", 1, 0, 0]):
        assert commit(kv, TXID, [], [[KEY, wrong]])[0] == errors.BadRequest.code
    assert commit(kv, TXID, [], [[KEY, [bytes(1024 * 1024 + 1), 1, 0]]])[0] == errors.TooLarge.code


# ---- migrations


def moved(source: Group, timestamp_ms: int) -> Group:
    """Migrate SHARD to a group with a different group time, and return that group."""
    target = Group(2, 1, 2)
    target.timestamp_ms = timestamp_ms
    (_, list_id) = source.start_list(2, 2)
    claim = (2, 2, 1, list_id)
    rows, cursor = source.machine.exports.pull(source.engine, SHARD, claim, b"")
    assert cursor is None
    target.start(2)
    target.chunk(2, 0, rows, None, list_id)
    target.request_handoff(2)
    source.tick(15)
    assert source.freeze(2, 2, list_id) == [0]
    source.tick(10_000)  # the shard's clock is stopped
    (changed, _), final = source.machine.exports.changed_rows(source.engine, SHARD, claim, list_id, b"")
    assert final is not None
    seen = target.machine.keyspace.expiry.changes
    assert target.install(2, 2, changed, *final, source.machine.exports.clock_ms(SHARD)) == [0, True]
    assert target.machine.keyspace.expiry.changes != seen, "the purge scheduler must be notified"
    return target


@pytest.mark.parametrize("timestamp_ms", [0, 900_000])
def test_the_remaining_time_migrates_with_the_shard(timestamp_ms: int) -> None:
    source = Group(1, 1, 2)
    kv = Kv(source)
    kv.put(KEY, b"v", 100)
    kv.put(OTHER, b"w", 10)
    target = moved(source, timestamp_ms)
    there = Kv(target) if timestamp_ms else None
    assert read_key(target.machine, target.engine, SHARD, KEY) == (b"v", 1, 85, 5_100)
    assert read_key(target.machine, target.engine, SHARD, OTHER) == (None, 2 | EXPIRED_MARK)
    assert target.machine.keyspace.expiry.next_due() == timestamp_ms - 5
    target.machine = KvMachine(2)
    target.machine.load(target.engine)
    target.tick(84)
    assert read_key(target.machine, target.engine, SHARD, KEY) == (b"v", 1, 1, 5_100)
    target.tick(1)
    assert read_key(target.machine, target.engine, SHARD, KEY)[0] is None
    if there is not None:
        assert there.purge() == 2


def test_a_shard_without_expiring_keys_migrates_in_the_old_format() -> None:
    source = Group(1, 1, 2)
    source.timestamp_ms = 7_000
    source.run_one(Client(1).command(PUT, KEY, b"v", None))
    target = moved(source, 9_000)
    assert source.engine.rows[meta_key(SHARD)][0] == target.engine.rows[meta_key(SHARD)][0] == 0
    again = Group(2, 1, 2)
    again.start(2)
    again.chunk(2, 0, [], None)
    again.request_handoff(2)
    assert again.install(2, 2, [], 1, 0, 0, 0) == [0, True], "an entry of an earlier release has no clock"


def test_explicit_locks_outlast_the_hold_on_an_expiring_key() -> None:
    assert LOCK_MS > HELD_MS
