"""The shard migration commands, one rule at a time. test_move_world.py runs whole migrations under faults."""

from __future__ import annotations

import random
from typing import Any

import pytest

from raftkv.machines.commands.keys import ShardWrite
from raftkv.machines.records import Found
from raftkv.machines.rows import unpack_meta
from raftkv.machines.rules import refuse
from raftkv.machines.shard_map import ShardMap
from raftkv.machines.shard_states import ShardState
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.machines.shardkv.migration import exports, recent_changes
from raftkv.protocol import errors
from raftkv.storage.engine import Reach
from tests import wire as op
from tests.machines.shardkv.move_rig import (
    BUSY,
    KEYS,
    LIST_LOST,
    NOT_HOLDER,
    SHARD,
    SUPERSEDED,
    UNAVAILABLE,
    Group,
)
from tests.machines.support import ADDRESSES, Client, cluster_time_command, config_command, past_owners
from tests.wire import APPEND, DELETE, PUT

# ---- the source: which group may import the shard


def test_a_configuration_alone_freezes_nothing() -> None:
    group = Group(1, 1, 2)
    assert group.is_in(ShardState.SERVING)
    assert group.run_one(Client(1).command(PUT, KEYS[0], b"v", None)) == [0, 1]


def test_only_the_current_owner_gets_a_change_list_and_only_from_the_holder() -> None:
    group = Group(1, 1, 2)
    assert group.start_list(2, 3) == [UNAVAILABLE, "group 1 has not applied configuration 3 yet"]
    assert group.start_list(3, 2)[0] == 8, "that configuration assigned it to another group"
    assert group.start_list(1, 1) == [SUPERSEDED, 2]
    assert group.start_list(2, 1) == [SUPERSEDED, 2]
    assert group.start_list(2, 2) == [0, group.index]
    group.take(3, 4)
    assert group.start_list(2, 2) == [SUPERSEDED, 3]
    assert Group(2, 1, 2, 4).start_list(4, 3) == [NOT_HOLDER, -1], "this group never imported the shard"
    importing = Group(2, 1, 2)
    importing.start(2)
    importing.chunk(2, 0, [], None)
    importing.request_handoff(2)
    importing.take(3, 4)
    assert importing.start_list(4, 3) == [BUSY, "shard 3 is still migrating to group 2"]
    with pytest.raises(errors.BadRequest):
        group.validate([op.EXPORT_LIST, SHARD, 2, 2, 1], ShardWrite)


def test_the_same_attempt_gets_the_same_change_list_and_an_older_one_none() -> None:
    group = Group(1, 1, 2)
    (_, first) = group.start_list(2, 2)
    assert group.start_list(2, 2) == [0, first]
    assert group.start_list(2, 2, attempt=3) == [0, group.index]
    assert group.start_list(2, 2, attempt=2) == [LIST_LOST, 3]
    assert group.freeze(2, 2, first) == [LIST_LOST, 3], "replaced"
    assert group.is_in(ShardState.SERVING)


def test_a_handoff_request_freezes_the_shard_and_is_idempotent() -> None:
    group, client = Group(1, 1, 2), Client(1)
    (_, list_id) = group.start_list(2, 2)
    assert group.freeze(2, 2, list_id + 1) == [LIST_LOST, 1]
    assert group.freeze(2, 2, list_id, attempt=2) == [LIST_LOST, 1]
    assert group.freeze(2, 2, list_id, base=list_id - 1) == [LIST_LOST, 1]
    assert group.is_in(ShardState.SERVING), "nothing was frozen"
    put = client.command(PUT, KEYS[0], b"v", None)
    late = client.command(PUT, KEYS[1], b"v", None)
    ask = [op.EXPORT_ASK, SHARD, 2, 2, 1, list_id, list_id]
    assert group.run(put, ask, late) == [[0, 1], [0], [2, 2, 2]], "the order in the log decides"
    group.take(3, 4)
    assert group.freeze(2, 2, list_id) == [0], "it was granted before it was superseded"
    assert group.freeze(4, 3, list_id) == [NOT_HOLDER, 2]
    assert group.start_list(4, 3) == [NOT_HOLDER, 2]
    with pytest.raises(errors.WrongGroup) as refused:
        group.machine.reads.get(group.engine, SHARD, KEYS[0])
    assert refused.value.holder_gid == 2
    group.machine.load(group.engine)
    assert group.freeze(2, 2, list_id) == [0]


def test_a_superseded_handoff_request_is_never_granted() -> None:
    group = Group(1, 1, 2)
    (_, list_id) = group.start_list(2, 2)
    group.take(3, 4)
    assert group.freeze(2, 2, list_id) == [SUPERSEDED, 3]
    group.take(4, 2)
    assert group.freeze(2, 2, list_id) == [SUPERSEDED, 4]
    assert group.is_in(ShardState.SERVING)


def test_only_the_destination_can_release_a_shard_and_no_rows_remain() -> None:
    group = Group(1, 1, 2)
    group.run_one(Client(1).command(PUT, KEYS[0], b"v", None))
    (_, list_id) = group.start_list(2, 2)
    assert group.release(2, 2) == [0, False], "it was never frozen"
    group.freeze(2, 2, list_id)
    assert group.release(3, 2) == [0, False]
    assert group.release(2, 1) == [0, False]
    assert group.rows_of_shard()
    assert group.release(2, 2) == [0, True]
    assert group.rows_of_shard() == []
    assert group.is_in(ShardState.ABSENT)
    assert group.release(2, 2) == [0, False], "a duplicate is acknowledged too"
    assert group.freeze(2, 2, list_id) == [NOT_HOLDER, -1]


def test_a_stale_release_does_not_delete_a_shard_that_has_returned() -> None:
    group = Group(1, 1, 2)
    (_, list_id) = group.start_list(2, 2)
    group.freeze(2, 2, list_id)
    group.release(2, 2)
    group.take(3, 1)
    assert group.machine.placement.awaited_shards() == [SHARD]
    group.start(3, source=2)
    group.chunk(3, 0, [[b"kx", bytes(9)]], None)
    group.request_handoff(3)
    assert group.install(3, 2, [], 5, 4, 0, 0) == [0, True]
    rows = group.rows_of_shard()
    assert group.release(2, 2) == [0, False]
    assert group.rows_of_shard() == rows


# ---- the source: what is copied


def changes_of(group: Group, list_id: int, since: int) -> list[Any]:
    (rows, cursor), _ = group.machine.exports.changed_rows(group.engine, SHARD, (2, 2, 1, list_id), since, b"")
    assert cursor is None
    return rows


def test_the_change_list_records_all_kinds_of_rows_and_deletes() -> None:
    group, client = Group(1, 1, 2), Client(1)
    group.run_one(client.command(PUT, KEYS[0], b"old", None))
    (_, list_id) = group.start_list(2, 2)
    assert changes_of(group, list_id, list_id) == []
    group.run(client.command(PUT, KEYS[1], b"new", None), client.command(DELETE, KEYS[0]))
    changed = dict(changes_of(group, list_id, list_id))
    assert list(changed) == [b"c" + client.client_id, b"k" + KEYS[0], b"k" + KEYS[1]]
    assert changed[b"k" + KEYS[0]] is None
    assert changed[b"k" + KEYS[1]] == b"\x00" + (2).to_bytes(8) + b"new"
    before = group.index
    group.run_one(client.command(APPEND, KEYS[1], b"er"))
    assert [suffix for suffix, _ in changes_of(group, list_id, before)] == [b"c" + client.client_id, b"k" + KEYS[1]]
    assert changes_of(group, list_id, group.index) == []


def test_a_swept_session_is_recorded_as_deleted() -> None:
    group, client = Group(1, 1, 2), Client(1)
    group.run_one(client.command(PUT, KEYS[0], b"v", None))
    group.run_one(cluster_time_command(3_500_000))
    (_, list_id) = group.start_list(2, 2)
    group.run_one(cluster_time_command(3_600_001))
    assert changes_of(group, list_id, list_id) == [(b"c" + client.client_id, None)]


def test_a_pull_returns_all_rows_in_pages_except_the_change_list(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(exports, "PAGE_ROWS_MAX", 2)
    group, client = Group(1, 1, 2), Client(1)
    for key in KEYS[:5]:
        group.run_one(client.command(PUT, key, b"v", None))
    (_, list_id) = group.start_list(2, 2)
    group.run_one(client.command(PUT, KEYS[0], b"w", None))
    pages, cursor = [], b""
    while True:
        rows, after = group.machine.exports.pull(group.engine, SHARD, (2, 2, 1, list_id), cursor)
        pages.append([suffix for suffix, _ in rows])
        if after is None:
            break
        assert after == rows[-1][0]
        cursor = after
    expected = [b"c" + client.client_id, *sorted(b"k" + key for key in KEYS[:5])]
    assert pages == [expected[0:2], expected[2:4], expected[4:6]], "the change list isn't included"


def test_a_page_of_changes_examines_a_bounded_number_of_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    """A page may therefore be empty although more changes follow."""
    monkeypatch.setattr(exports, "PAGE_EXAMINED_MAX", 2)
    group, client = Group(1, 1, 2), Client(1)
    (_, list_id) = group.start_list(2, 2)
    for key in sorted(KEYS[:4]):
        group.run_one(client.command(PUT, key, b"v", None))
    group.machine.load(group.engine)  # as after a restart, which loses the index of recent changes
    since, cursor, pages = group.index - 1, b"", []
    while True:
        (rows, after), _ = group.machine.exports.changed_rows(group.engine, SHARD, (2, 2, 1, list_id), since, cursor)
        pages.append([suffix for suffix, _ in rows])
        if after is None:
            break
        cursor = after
    assert pages == [[b"c" + client.client_id], [], [b"k" + sorted(KEYS[:4])[3]]]


def test_a_page_ends_where_too_many_deleted_rows_were_skipped(monkeypatch: pytest.MonkeyPatch) -> None:
    group, client, keys = Group(1, 1, 2), Client(1), sorted(KEYS[:4])
    group.run(*[client.command(PUT, key, b"v", None) for key in keys])
    (_, list_id) = group.start_list(2, 2)
    stop = group.machine.shards.here[SHARD].prefix + b"k" + keys[1]
    monkeypatch.setattr(group.engine, "reach", lambda start, end, _: Reach(stop if start < stop < end else None, 0))
    rows, cursor = group.machine.exports.pull(group.engine, SHARD, (2, 2, 1, list_id), b"")
    assert [suffix[1:] for suffix, _ in rows] == [client.client_id, *keys[:2]] and cursor == b"k" + keys[1]
    rows, cursor = group.machine.exports.pull(group.engine, SHARD, (2, 2, 1, list_id), cursor)
    assert [suffix[1:] for suffix, _ in rows] == keys[2:] and cursor is None


def all_changes(group: Group, list_id: int, since: int) -> list[Any]:
    found, cursor = [], b""
    while cursor is not None:
        rows, cursor = group.machine.exports.changes(group.engine, SHARD, (2, 2, 1, list_id), since, cursor)
        found += rows
    return found


@pytest.mark.parametrize("memory_bytes", [0, 2_000, 1 << 20])
def test_recent_changes_match_the_change_list(monkeypatch: pytest.MonkeyPatch, memory_bytes: int) -> None:
    monkeypatch.setattr(exports, "PAGE_ROWS_MAX", 3)
    monkeypatch.setattr(exports, "RECENT_BYTES_MAX", memory_bytes)
    monkeypatch.setattr(recent_changes, "RUN_KEYS", 4)
    group, client, rng = Group(1, 1, 2), Client(1), random.Random(1)
    (_, list_id) = group.start_list(2, 2)
    for _ in range(40):
        keys = rng.choices(KEYS[:20], k=rng.randint(1, 6))
        group.run(*[client.command(PUT, key, b"v", None) for key in keys], client.command(DELETE, keys[0]))
    bases = range(list_id, group.index + 1)
    from_memory = [all_changes(group, list_id, since) for since in bases]
    group.machine.load(group.engine)
    assert from_memory == [all_changes(group, list_id, since) for since in bases]
    assert len(from_memory[0]) > 15 and from_memory[-1] == []


def test_the_latest_changes_are_found_without_a_scan(monkeypatch: pytest.MonkeyPatch) -> None:
    group, client = Group(1, 1, 2), Client(1)
    (_, list_id) = group.start_list(2, 2)
    for key in KEYS:
        group.run_one(client.command(PUT, key, b"v", None))
    monkeypatch.setattr(type(group.engine), "scan", None)
    suffixes = [suffix for suffix, _ in all_changes(group, list_id, group.index - 1)]
    assert suffixes == [b"c" + client.client_id, b"k" + KEYS[-1]]


@pytest.mark.parametrize(("cluster_version", "is_kept"), [(2, False), (3, True)])
def test_the_change_list_limit_depends_on_the_cluster_version(
    monkeypatch: pytest.MonkeyPatch, cluster_version: int, is_kept: bool
) -> None:
    monkeypatch.setattr(exports, "CHANGE_LIST_ROWS_MAX", 3)
    monkeypatch.setattr(exports, "LONG_CHANGE_LIST_ROWS_MAX", 6)
    group, client = Group(1, 1, 2), Client(1)
    group.machine.set_cluster_version(cluster_version)
    group.start_list(2, 2)
    group.run(*[client.command(PUT, key, b"v", None) for key in KEYS[:5]])
    assert (SHARD in group.machine.exports.change_lists) == is_kept
    group.run_one(client.command(PUT, KEYS[5], b"v", None))
    assert SHARD not in group.machine.exports.change_lists


def test_counters_are_sent_only_for_a_frozen_shard() -> None:
    group, client = Group(1, 1, 2), Client(1)
    group.run_one(cluster_time_command(500))
    group.run(client.command(PUT, KEYS[0], b"v", None), client.command(DELETE, KEYS[0]))
    (_, list_id) = group.start_list(2, 2)
    claim = (2, 2, 1, list_id)
    assert group.machine.exports.changed_rows(group.engine, SHARD, claim, list_id, b"") == (([], None), None)
    group.freeze(2, 2, list_id)
    assert group.machine.exports.changed_rows(group.engine, SHARD, claim, list_id, b"") == (([], None), [2, 2, 0, 500])


def test_reads_without_the_matching_change_list_raise_list_lost() -> None:
    group = Group(1, 1, 2)
    with pytest.raises(errors.ListLost):
        group.machine.exports.pull(group.engine, SHARD, (2, 2, 1, 1), b"")
    (_, list_id) = group.start_list(2, 2)
    for claim in ((2, 2, 2, list_id), (2, 2, 1, list_id + 1), (3, 2, 1, list_id), (2, 1, 1, list_id)):
        with pytest.raises(errors.ListLost):
            group.machine.exports.pull(group.engine, SHARD, claim, b"")
        with pytest.raises(errors.ListLost):
            group.machine.exports.changed_rows(group.engine, SHARD, claim, 0, b"")


# ---- the source: dropping change lists


def test_an_oversized_change_list_is_dropped(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(exports, "CHANGE_LIST_ROWS_MAX", 4)
    group, client = Group(1, 1, 2), Client(1)
    (_, list_id) = group.start_list(2, 2)
    for _ in range(20):
        group.run_one(client.command(APPEND, KEYS[0], b"v"))
    assert group.machine.exports.change_lists, "a key counts once"
    for key in KEYS[1:4]:
        group.run_one(client.command(PUT, key, b"v", None))
    assert not group.machine.exports.change_lists
    assert not [key for key in group.rows_of_shard() if key[15:16] == b"d"]
    assert group.freeze(2, 2, list_id) == [LIST_LOST, 1]
    assert group.start_list(2, 2, attempt=2) == [0, group.index]


def test_a_change_list_is_dropped_when_the_shard_is_reassigned() -> None:
    group = Group(1, 1, 2)
    group.start_list(2, 2)
    rows = group.rows_of_shard()
    group.take(3, 2)
    assert group.rows_of_shard() == rows, "the owner is unchanged"
    group.take(4, 1)
    assert group.rows_of_shard() == [b"m\x00\x03"]


def test_an_idle_change_list_is_dropped() -> None:
    group = Group(1, 1, 2)
    group.start_list(2, 2)
    group.run_one(cluster_time_command(400_000))
    group.start_list(2, 2)
    group.run_one(cluster_time_command(900_000))
    assert group.machine.exports.change_lists
    group.run_one(cluster_time_command(1_000_001))
    assert not group.machine.exports.change_lists


# ---- the destination


def test_only_the_owner_imports_and_only_for_the_assigning_configuration() -> None:
    group = Group(2, 1, 2)
    assert group.start(1) == [0, False]
    assert group.start(3) == [0, False]
    assert group.start(2) == [0, True]
    assert group.start(2, attempt=2) == [0, False], "an import is in progress"
    assert group.is_in(ShardState.IMPORTING)
    assert group.machine.placement.holder(SHARD) == 1
    assert Group(3, 1, 2).start(2) == [0, False]
    assert Group(1, 1, 2).start(2) == [0, False]


def test_chunks_are_applied_in_order_and_once() -> None:
    group = Group(2, 1, 2)
    group.start(2)
    assert group.chunk(2, 1, [], None) == [0, False]
    assert group.chunk(2, 0, [[b"ka", b"1" * 9]], b"ka", index=80) == [0, True]
    assert group.chunk(2, 0, [[b"ka", b"2" * 9]], b"ka") == [0, False]
    imported = group.machine.imports.import_of(SHARD)
    assert imported is not None
    assert imported[1] == (1, 70, False, 0, 1, 70, 80, 11, b"ka")
    assert group.chunk(2, 1, [[b"kb", b"3" * 9]], None, index=90) == [0, True]
    group.machine.load(group.engine)
    imported = group.machine.imports.import_of(SHARD)
    assert imported is not None
    assert imported[1] == (1, 70, False, 1, 2, 80, 0, 22, b""), "changes count from the pass's first page"
    assert group.run_one([op.IMPORT_CHUNK, SHARD, 2, 1, 71, 2, [], None, 9]) == [0, False], "another list"
    assert group.run_one([op.IMPORT_CHUNK, SHARD, 2, 2, 70, 2, [], None, 9]) == [0, False], "another attempt"


def test_reassignment_cancels_an_import_before_its_handoff_request() -> None:
    group = Group(2, 1, 2)
    group.start(2)
    group.chunk(2, 0, [[b"ka", b"1" * 9]], None)
    group.take(3, 4)
    assert group.is_in(ShardState.ABSENT)
    assert group.rows_of_shard() == []
    assert group.request_handoff(2) == [0, False]
    group.take(4, 2)
    assert group.start(2) == [0, False]
    assert group.start(4) == [0, True]


def test_an_import_survives_reassignment_after_its_handoff_request() -> None:
    group = Group(2, 1, 2)
    group.start(2)
    assert group.request_handoff(2) == [0, False], "nothing is copied yet"
    group.chunk(2, 0, [[b"ka", b"1" * 9]], None)
    assert group.install(2, 1, [], 1, 0, 0, 0) == [0, False], "no handoff request yet"
    assert group.request_handoff(2) == [0, True]
    assert group.request_handoff(2) == [0, False]
    assert group.chunk(2, 1, [], None) == [0, False], "read before the handoff request"
    group.take(3, 4)
    group.machine.load(group.engine)
    assert group.is_in(ShardState.IMPORTING)
    assert group.chunk(2, 2, [[b"kb", b"2" * 9]], b"kb") == [0, True]
    assert group.install(2, 2, [], 1, 0, 0, 0) == [0, False], "a stale chunk number"
    assert group.install(2, 3, [[b"ka", None], [b"kc", b"3" * 9]], 9, 8, 7, 600) == [0, True]
    assert group.is_in(ShardState.SERVING)
    assert group.machine.cluster_time_ms == 600
    prefix = group.machine.shards.here[SHARD].prefix
    assert sorted(key[15:] for key in group.engine.rows if key.startswith(prefix)) == [b"kb", b"kc"]
    assert unpack_meta(group.machine.shards.here[SHARD].meta_row())[2:] == (9, 8, 7, 0)
    assert group.install(2, 3, [], 1, 0, 0, 0) == [0, False]


def test_a_release_is_pending_until_it_is_acknowledged() -> None:
    group = Group(2, 1, 2)
    group.start(2)
    group.chunk(2, 0, [], None)
    group.request_handoff(2)
    group.install(2, 2, [], 1, 0, 0, 0)
    group.machine.load(group.engine)
    assert group.machine.imports.pending_releases() == [(SHARD, 2, 1)]
    assert group.run_one([op.IMPORT_RELEASED, SHARD, 3]) == [0, False]
    assert group.run_one([op.IMPORT_RELEASED, SHARD, 2]) == [0, True]
    assert group.machine.imports.pending_releases() == []
    assert group.run_one([op.IMPORT_RELEASED, SHARD, 2]) == [0, False]
    assert sorted(key for key in group.rows_of_shard()) == [b"m\x00\x03"]


def test_a_drop_cancels_only_its_own_attempt() -> None:
    group = Group(2, 1, 2)
    group.start(2)
    group.chunk(2, 0, [[b"ka", b"1" * 9]], None)
    group.request_handoff(2)
    assert group.drop(2, attempt=2) == [0, False]
    assert group.drop(2, list_id=71) == [0, False]
    assert group.drop(2) == [0, True]
    assert group.rows_of_shard() == []
    assert group.start(2, list_id=75) == [0, True]


# ---- finding the holder


@pytest.mark.parametrize("restarts", [False, True])
def test_past_owners_are_listed_newest_first_and_keep_their_addresses(restarts: bool) -> None:
    group = Group(2, 1, 3, 1, 2, 4, 2)
    if restarts:
        group.machine.load(group.engine)
    assert past_owners(group, SHARD) == [4, 1, 3]
    assert group.machine.shards.owner(SHARD).since == 6
    assert group.machine.placement.awaited_shards() == [SHARD]
    assert group.machine.shards.addresses_of(group.engine, 4) == tuple(ADDRESSES)
    gone = ShardMap(7, (2,) * 10, {2: ("new:1",)})
    assert group.run_one(config_command(gone)) == [0, 7]
    if restarts:
        group.machine.load(group.engine)
    assert group.machine.shards.addresses_of(group.engine, 4) == tuple(ADDRESSES), "its last known addresses"
    assert group.machine.shards.addresses_of(group.engine, 2) == ("new:1",)
    assert group.machine.shards.addresses_of(group.engine, 9) == ()


def test_configurations_are_not_decoded_again_for_each_shard(monkeypatch: pytest.MonkeyPatch) -> None:
    group = Group(2, *[1] * 40, 3, 1, 2, 4, 2)
    group.machine.load(group.engine)
    decoded: list[bytes] = []
    decode = ShardMap.decode

    def noted(encoded: bytes) -> ShardMap:
        decoded.append(encoded)
        return decode(encoded)

    monkeypatch.setattr(ShardMap, "decode", noted)
    for _ in range(10):
        assert past_owners(group, SHARD) == [4, 1, 3]
        assert group.machine.shards.addresses_of(group.engine, 9) == ()
    assert len(decoded) == 44


def test_malformed_migration_commands_are_detected() -> None:
    group = Group(1, 1)

    def problem(*command: Any) -> str | None:
        refusal = refuse(group.decode(command), 10, 0)
        return refusal and refusal[1]

    for number in range(op.IMPORT_START, op.EXPORT_RELEASE + 1):
        assert problem(number).endswith("fields, found 0")
    assert "field `shard`" in problem(op.IMPORT_RELEASED, -1, 1)
    assert "change list" in problem(op.IMPORT_CHUNK, 3, 1, 1, 7, 0, [[b"d1", b""]], None, 1)
    assert "field `rows`" in problem(op.IMPORT_CHUNK, 3, 1, 1, 7, 0, [[b"", b""]], None, 1)
    assert problem(op.IMPORT_CHUNK, 3, 1, 1, 7, 0, [[b"k", b""]], None, 1) is None


def discard_all(num: int, cluster_time_ms: int) -> list[Any]:
    return config_command(ShardMap(num, (0,) * 10, {}, cluster_time_ms))


def test_discarded_shards_leave_no_rows_and_are_recreated_empty() -> None:
    group, client, key = Group(1, 1), Client(1), KEYS[0]
    assert group.run_one(client.command(PUT, key, b"v", None)) == [0, 1]
    assert group.run_one(discard_all(2, 5_000)) == [0, 2]
    assert group.machine.shards.states() == [] and group.rows_of_shard() == []
    assert group.run_one(client.command(PUT, key, b"w", None))[0] == errors.WrongGroup.code
    group.take(3, 1)
    again = KvMachine(1)
    again.load(group.engine)
    for machine in (group.machine, again):
        assert machine.reads.get(group.engine, SHARD, key) == Found(None, 0)
    assert group.run_one(client.command(PUT, key, b"late", None, timestamp_ms=4_999))[0] == errors.Expired.code
    assert group.run_one(client.command(PUT, key, b"new", None, timestamp_ms=5_000)) == [0, 1]


def test_discarding_shards_cancels_imports_exports_and_releases() -> None:
    source, target, arrived = Group(1, 1, 2), Group(2, 1, 2), Group(2, 1, 2)
    _, list_id = source.start_list(2, 2)
    assert source.freeze(2, 2, list_id) == [0]
    assert target.start(2) == arrived.start(2) == [0, True]
    arrived.chunk(2, 0, [], None)
    arrived.request_handoff(2)
    assert arrived.install(2, 2, [], 0, 0, 0, 0) == [0, True]
    assert arrived.machine.imports.pending_releases() != []
    for group in (source, target, arrived):
        assert group.run_one(discard_all(3, 7)) == [0, 3]
        assert group.machine.shards.states() == [] and group.rows_of_shard() == []
        assert group.machine.imports.progress == {} and group.machine.imports.pending_releases() == []
    assert source.release(2, 2) == [0, False]
    assert target.chunk(2, 0, [], None) == [0, False]
