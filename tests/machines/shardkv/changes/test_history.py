"""The history of changes: what each command records, and what is evicted."""

from __future__ import annotations

import random
import tracemalloc

import pytest

from raftkv.machines.collections.events import EVENTS
from raftkv.machines.collections.operations import SET, SET_ADD, encode_operations
from raftkv.machines.revisions import revision_after
from raftkv.machines.shard_map import ShardMap
from raftkv.machines.shardkv.changes.history import (
    ARRIVED,
    CHUNK_RECORDS_MAX,
    CLEARED,
    DISCARDED,
    ENTRY_POSITIONS,
    LARGE_BYTES_MIN,
    LEFT,
    RESTORED,
    UNKNOWN,
    History,
    position_after,
)
from raftkv.machines.shardkv.keys.clearing import FEW_KEYS_MAX
from raftkv.protocol.cluster_versions import FENCES_VERSION
from raftkv.protocol.replies.watches import COLLECTION, DELETE, EXPIRE, PUT, TTL
from tests import wire as op
from tests.machines.shardkv.history_rig import Group, commit, put, records
from tests.machines.support import config_command


def test_each_write_records_its_result_once() -> None:
    group = Group()
    write, applied = group.client.command, {op.CLEAR}
    for command, expected in (
        (write(op.PUT, b"a", b"1", None), [(1, PUT, b"a", b"1", 0)]),
        (write(op.PUT, b"a", b"x", 9), []),
        (write(op.APPEND, b"a", b"2"), [(2, PUT, b"a", b"12", 0)]),
        (write(op.APPEND_IF, b"a", b"3", 2), [(3, PUT, b"a", b"123", 0)]),
        (write(op.APPEND_IF, b"a", b"x", 2), []),
        (write(op.INCR, b"a", 1), [(4, PUT, b"a", b"124", 0)]),
        (write(op.CAS, b"a", b"123", b"x"), []),
        (write(op.CAS, b"a", b"124", b"c"), [(5, PUT, b"a", b"c", 0)]),
        (write(op.INCR, b"a", 1), []),
        (write(op.EXPIRE_IF, b"a", 5, 50), [(6, TTL, b"a", b"c", 50)]),
        (write(op.EXPIRE_IF, b"a", 5, 50), []),
        (write(op.DELETE_IF, b"a", 5), []),
        (write(op.DELETE_IF, b"a", 6), [(7, DELETE, b"a", None, 0)]),
        (write(op.DELETE, b"a"), []),
        (write(op.PUT_EXPIRING, b"a", b"", None, 70, 0), [(8, PUT, b"a", b"", 70)]),
        (write(op.DELETE_SLICE, b"a", b"", None, 9), [(9, DELETE, b"a", None, 0)]),
        (
            write(op.OPERATE, b"a", encode_operations([[SET_ADD, b"m"]])),
            [(10, COLLECTION, b"a", bytes((SET, EVENTS.index("sadd"))), 0)],
        ),
        (write(op.OPERATE, b"a", encode_operations([[SET_ADD, b"m"]])), []),
        (write(op.INCR_EXPIRING, b"n", 1, 50), [(11, PUT, b"n", b"1", 50)]),
        (write(op.INCR_EXPIRING, b"n", 1, 70), [(12, PUT, b"n", b"2", 0)]),
        (write(op.OVERWRITE, b"n", b"x", None, b"1"), []),
        (write(op.OVERWRITE, b"n", b"x", None, b"2"), [(13, PUT, b"n", b"x", 0)]),
        (write(op.INCR_CAPPED, b"m", 1, 70, 50), [(14, PUT, b"m", b"1", 50)]),
        (write(op.RETAIN, b"m", 1_000, False), []),
        (write(op.SET_TRAIL, bytes(16), 99), []),
        (write(op.TRIM_TRAIL, bytes(16), 1), []),
    ):
        assert group.recorded(command, command) == expected, command
        assert group.recorded(command) == [], "a retry"
        applied.add(command[0])
    writes = {kind.number() for kind in group.machine.writes.handlers}
    assert applied == writes, "a new write command needs a line in this test"


def test_writes_of_one_key_in_one_entry_are_not_merged() -> None:
    group = Group()
    assert group.recorded(put(b"a", b"1"), put(b"a", b"2"), group.client.command(op.DELETE, b"a")) == [
        (1, PUT, b"a", b"1", 0),
        (2, PUT, b"a", b"2", 0),
        (3, DELETE, b"a", None, 0),
    ]


def test_a_transaction_records_one_revision_when_it_commits() -> None:
    group = Group()
    group.run(put(b"old"))
    one_phase = commit([[b"a", b"1"], [b"absent", None], [b"old", None], [b"t", [b"2", 900, 0]]])
    assert group.recorded(one_phase, one_phase) == [
        (2, PUT, b"a", b"1", 0),
        (2, DELETE, b"old", None, 0),
        (2, PUT, b"t", b"2", 900),
    ]
    for number, is_commit, expected in ((1, False, []), (2, True, [(3, PUT, b"b", b"v", 0)])):
        _, txid, parts = commit([[b"b", b"v"]], number)
        assert group.recorded([op.TXN_PREPARE, txid, 7, 1, parts]) == []
        assert group.recorded(*[[op.TXN_DECIDE, txid, is_commit, [0]]] * 2) == expected


def test_expiry_is_recorded_by_the_purge_unless_the_key_was_overwritten() -> None:
    group = Group()
    group.run(*([op.SET, 0, key, b"v", 50, 0] for key in (b"a", b"b", b"c")))
    group.tick(100)
    assert group.recorded(group.client.command(op.DELETE, b"a"), put(b"b")) == [(4, PUT, b"b", b"v", 0)]
    assert group.recorded([op.PURGE, 0, 10]) == [(5, EXPIRE, b"a", None, 0), (5, EXPIRE, b"c", None, 0)]


def test_a_small_flush_records_its_keys_and_a_large_one_a_marker() -> None:
    group = Group()
    group.run(commit([[b"m%d" % n, b""] for n in range(FEW_KEYS_MAX + 1)]), put(b"f1"), put(b"f2"), put(b"fs"))
    few, many = (group.client.command(op.CLEAR, prefix, prefix + b"s", shard=0) for prefix in (b"f", b"m"))
    assert group.recorded(few) == [(5, DELETE, b"f1", None, 0), (5, DELETE, b"f2", None, 0)]
    assert group.recorded(many) == [(6, CLEARED, b"m", b"ms", 0)]


def test_migrations_and_restores_record_only_markers() -> None:
    group = Group()
    for restore, is_complete in ((1, False), (2, True)):
        group.run([op.RESTORE_CLOSE, restore, 1, 5], [op.RESTORE_FILL, restore, [[b"r", b"v", 0]]])
        group.run([op.RESTORE_OPEN, restore, is_complete])
    group.assign(2)
    group.export(0)
    group.assign(1)
    install = group.begin_import(0)
    assert group.run(install, install) == [[0, True], [0, False]]
    group.run(config_command(ShardMap(4, (0,), {}, given_up_ms=9)))
    assert [record[2:] for record in records(group.history)] == [
        (0, RESTORED, b"", None, 0),
        (2, LEFT, b"", None, 2),
        (3, ARRIVED, b"", None, 0),
        (0, DISCARDED, b"", None, 0),
    ]


@pytest.mark.parametrize(
    ("cluster_version", "version"), [(FENCES_VERSION - 1, 1), (FENCES_VERSION, revision_after(5000) + 1)]
)
def test_the_first_version_of_a_recreated_shard_depends_on_the_cluster_version(
    cluster_version: int, version: int
) -> None:
    group = Group(cluster_version=cluster_version)
    assert [record[0] for record in group.recorded(put(b"a"), put(b"a"))] == [1, 2]
    group.run(config_command(ShardMap(2, (0,), {}, given_up_ms=5000)))
    group.assign(1)
    assert group.recorded(put(b"a")) == [(version, PUT, b"a", b"v", 0)]


def test_replicas_with_different_restarts_assign_the_same_positions() -> None:
    """Markers for many shards must not follow the order in which the shards arrived, which a restart forgets."""
    steady, restarted = Group(3), Group(3)
    for group in (steady, restarted):
        group.assign(2, 1, 1)
        group.export(0)
        group.assign(1, 1, 1)
        group.run(group.begin_import(0), *[put(b"early", shards=3)] * 100)
    restarted.machine.load(restarted.engine)
    assert (restarted.history.floor, records(restarted.history), restarted.history.moves) == (UNKNOWN, [], {})
    start = steady.end
    for group in (steady, restarted):
        group.run(*(put(b"%d" % number, shards=3) for number in range(600)))
        group.run(config_command(ShardMap(4, (0, 0, 0), {}, given_up_ms=9)))
    assert records(restarted.history) == records(steady.history, start)
    assert len(records(restarted.history)) == 603


@pytest.mark.parametrize("seed", range(3))
def test_eviction_keeps_the_bound_and_every_record_from_the_floor_on(seed: int) -> None:
    rng, history, added = random.Random(seed), History(), []
    history.bytes_max, history.floor = 300_000, 0
    for index in range(1, 2000):
        history.begin_entry(index)
        value = bytes(rng.choice([0, 100, 100, 1000, LARGE_BYTES_MIN - 1] * 4 + [LARGE_BYTES_MIN, 400_000]))
        history.add(0, index, PUT, b"k", value, 0)
        history.arrived(0, index)
        added += [index * ENTRY_POSITIONS, index * ENTRY_POSITIONS + 1]
        assert history.size_bytes <= history.bytes_max
    assert [record[0] for record in records(history)] == [position for position in added if position >= history.floor]
    assert 0 < history.floor <= min(history.moves.values())


def test_large_values_are_evicted_before_other_records() -> None:
    history = History()
    history.bytes_max, history.floor = 1 << 20, 0
    for number in range(600):
        history.add(0, number, PUT, b"k", bytes(100_000 if number else 1), 0)
    assert (history.floor, records(history)[0][5], records(history)[1][5]) == (0, b"\0", 100_000)
    assert [number for number in range(600) if history.large_value(number)] == list(range(590, 600))


@pytest.mark.long
def test_the_accounted_size_is_close_to_the_memory_used() -> None:
    history = History()
    history.bytes_max = 1 << 20
    tracemalloc.start()
    try:
        for number in range(20_000):
            history.add(0, number, PUT, b"key-%d" % number, bytes(100), 0)
        used_bytes = tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    assert 0.9 < history.size_bytes / history.bytes_max <= 1 and used_bytes < 1.1 * history.bytes_max


@pytest.mark.parametrize("earlier", [0, 1, CHUNK_RECORDS_MAX - 1])
def test_an_entry_with_too_many_records_is_forgotten(earlier: int) -> None:
    history = History()
    for _ in range(earlier):
        history.add(0, 1, PUT, b"earlier", b"", 0)
    history.begin_entry(5)
    history._next += ENTRY_POSITIONS - 2 * CHUNK_RECORDS_MAX  # as if it had that many records already
    for _ in range(4 * CHUNK_RECORDS_MAX):
        history.add(0, 2, PUT, b"overflow", b"", 0)
    history.begin_entry(6)
    history.add(0, 3, PUT, b"next", b"", 0)
    assert history.floor == position_after(5)
    assert records(history, history.floor) == [(position_after(5), 0, 3, PUT, b"next", b"", 0)]


@pytest.mark.parametrize("bytes_max", [1 << 20, 2_000])
@pytest.mark.parametrize("key_bytes", [1, 1_000])
def test_deletions_added_together_equal_single_ones(bytes_max: int, key_bytes: int) -> None:
    together, singly = History(), History()
    together.bytes_max, together.floor, singly.floor = bytes_max, 0, 0
    for index, count in enumerate([1, CHUNK_RECORDS_MAX - 2, 3, 2 * CHUNK_RECORDS_MAX], 1):
        keys = [b"%0*d" % (key_bytes, number) for number in range(count)]
        together.begin_entry(index)
        together.add_deletions(4, index, keys)
        singly.begin_entry(index)
        for key in keys:
            singly.add(4, index, DELETE, key, None, 0)
        for history in (together, singly):
            history.add(4, index, PUT, b"k", b"v", 0)
    assert together.size_bytes <= bytes_max and (together.floor > 0) == (bytes_max == 2_000)
    assert records(together) == [record for record in records(singly) if record[0] >= together.floor] != []
