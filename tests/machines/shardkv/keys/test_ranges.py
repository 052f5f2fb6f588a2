"""RANGE and DELETE_SLICE."""

from __future__ import annotations

from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace

from raftkv.machines.collections.operations import LIST_PUSH, encode_operations
from raftkv.machines.records import RangePage
from raftkv.machines.shardkv.changes.history import KEY, KIND, REVISION, position_after
from raftkv.machines.shardkv.keys import keyspace, ranges, slices
from raftkv.machines.slots import shard_of
from raftkv.machines.txids import make_txid
from raftkv.protocol import errors
from raftkv.protocol.messages import Verb
from raftkv.protocol.replies.watches import DELETE
from raftkv.protocol.requests.reads import COUNT_ONLY, KEYS_ONLY, REVERSE, TYPED, Range
from raftkv.storage.engine import Overlay
from raftkv.storage.memory import MemoryEngine
from tests import wire as op
from tests.machines.shardkv.move_rig import SHARD
from tests.machines.shardkv.range_rig import ALL, KEYS, TXID, Filled, stop_at
from tests.machines.support import Client
from tests.protocol.request_samples import decoded
from tests.wire import ReadOp

# ---- RANGE


def test_page_merges_the_shards_within_its_bounds() -> None:
    group = Filled()
    page = group.read(ALL[5], ALL[50], max_pairs=30)
    assert (page.keys, page.values, page.resume) == (ALL[5:35], [b"v"] * 30, ALL[35])
    page = group.read(ALL[35], ALL[50], flags=KEYS_ONLY)
    assert (page.keys, page.values, page.resume) == (ALL[35:50], [b""] * 15, None)
    assert group.read(max_bytes=1).keys == ALL[:1]
    assert group.read(b"", b"z", prefix=b"key-39").keys == [key for key in ALL if key.startswith(b"key-39")]


@pytest.mark.parametrize("flags", [0, COUNT_ONLY])
def test_frozen_shard_is_reported_as_unserved(flags: int) -> None:
    group = Filled()
    group.freeze(2, 2, group.start_list(2, 2)[1])
    page = group.read(range_flags=flags)
    assert (page.count, page.unserved) == (len(ALL) - len(KEYS), [SHARD])
    with pytest.raises(errors.WrongGroup):
        group.read(shards=[SHARD, 0], range_flags=flags)


def test_reverse_page_resumes_below_its_last_key() -> None:
    group = Filled()
    page = group.read(ALL[5], ALL[50], max_pairs=30, range_flags=REVERSE)
    assert (page.keys, page.resume) == (ALL[20:50][::-1], ALL[19] + b"\0")
    page = group.read(ALL[5], page.resume, range_flags=REVERSE)
    assert (page.keys, page.resume) == (ALL[5:20][::-1], None)


def test_reverse_page_ends_at_a_prepared_insert_or_deleted_rows(monkeypatch: pytest.MonkeyPatch) -> None:
    group = Filled([key for key in ALL if key != KEYS[4]])
    group.prepare([], [KEYS[2], KEYS[4]])
    page = group.read(range_flags=REVERSE)
    assert (page.keys, page.resume) == (ALL[: ALL.index(KEYS[4]) : -1], KEYS[4] + b"\0")
    with pytest.raises(errors.Locked):
        group.read(high=page.resume, range_flags=REVERSE)
    stop_at(group, KEYS[6], monkeypatch)
    page = group.read(range_flags=REVERSE)
    assert (page.keys, page.resume) == (ALL[ALL.index(KEYS[6]) :][::-1], KEYS[6])


def test_shards_with_large_rows_are_left_to_another_request(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ranges, "HEADS_BYTES_MAX", 0)
    page = Filled().read(shards=[SHARD, 0, 1])
    assert (page.keys, page.unserved) == (KEYS, [0, 1])


def test_count_resumes_in_its_last_served_shard() -> None:
    complete = sum(shard_of(key, 10) == 0 for key in ALL)
    page = Filled().read(shards=[0, SHARD, 1], max_pairs=complete + 2, range_flags=COUNT_ONLY)
    assert (page.count, page.resume, page.unserved, page.keys) == (complete + 2, KEYS[2], [1], [])


@pytest.mark.parametrize(("shards", "flags"), [(list(range(10)), 0), ([SHARD], COUNT_ONLY)])
def test_page_ends_before_a_prepared_insert_and_waits_only_if_empty(shards: list[int], flags: int) -> None:
    group = Filled([key for key in ALL if key != KEYS[4]])
    group.prepare([KEYS[0]], [KEYS[4]])
    page = group.read(shards=shards, range_flags=flags)
    assert (page.count, page.resume) == (4 if flags else ALL.index(KEYS[4]), KEYS[4])
    assert group.read(high=KEYS[4], shards=shards, range_flags=flags).resume is None
    with pytest.raises(errors.Locked):
        group.read(KEYS[4], shards=shards, range_flags=flags)


@pytest.mark.parametrize("flags", [0, COUNT_ONLY])
def test_expiry_is_not_observed_while_a_prepared_transaction_has_read_the_key(flags: int) -> None:
    group = Filled(KEYS)
    group.run_one(group.client.command(op.EXPIRE_IF, KEYS[1], None, 50))
    group.prepare([KEYS[1]], [])
    group.tick(100)
    page = group.read(range_flags=flags)
    assert (page.count, page.resume) == (1, KEYS[1])
    with pytest.raises(errors.Locked):
        group.read(KEYS[1], shards=[SHARD], range_flags=flags)
    assert group.delete()[1] == [KEYS[1]]


def test_expired_keys_and_collections(monkeypatch: pytest.MonkeyPatch) -> None:
    group = Filled(KEYS[:2])
    write = group.client.command
    group.run(write(op.EXPIRE_IF, KEYS[0], None, 50), write(op.EXPIRE_IF, KEYS[1], None, 500))
    group.run_one(write(op.OPERATE, KEYS[2], encode_operations([[LIST_PUSH, 0, b"v"]])))
    group.tick(100)
    assert (group.read().keys, group.read().details) == (KEYS[1:2], [[0, 400, 500]])
    assert group.read(flags=TYPED).keys == KEYS[1:3]
    assert group.read(range_flags=COUNT_ONLY).count == 2
    monkeypatch.setattr(ranges, "EXPIRED_MAX", 1)
    assert (group.read().keys, group.read().resume) == ([], KEYS[1])
    assert group.delete() == [2, [], None]
    assert group.run_one([op.PURGE, SHARD, 9]) == [0, 1]


@pytest.mark.parametrize(
    ("at", "field"), [(0, "k"), (1, None), (2, 1), (3, []), (3, [1]), (3, [0, 0]), (3, [0, []]), (4, 0), (6, 3)]
)
def test_malformed_range_is_rejected(at: int, field: Any) -> None:
    fields: list[Any] = [b"k", b"", None, [0, 1], 1, 1, COUNT_ONLY]
    assert type(decoded(Verb.READ, [0, 0, ReadOp.RANGE, 0, *fields])) is Range
    fields[at] = field
    with pytest.raises(errors.Malformed):
        decoded(Verb.READ, [0, 0, ReadOp.RANGE, 0, *fields])


# ---- DELETE_SLICE


@pytest.fixture(params=["with marks", "without marks"])
def group(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Filled:
    if request.param == "without marks":
        monkeypatch.setattr(keyspace, "MARKED_KEYS_MAX", 0)
    return Filled(KEYS)


def test_slice_records_each_key_at_one_revision(group: Filled) -> None:
    position = position_after(group.index)
    _, result, revision = group.run_one(group.slice(KEYS[1], 3))
    assert result == [3, [], KEYS[4]]
    records = group.machine.shards.history.since(position)
    assert [(each[REVISION], each[KIND], each[KEY]) for each in records] == [(revision, DELETE, k) for k in KEYS[1:4]]
    assert group.read().keys == [KEYS[0], *KEYS[4:]]


def test_slice_ends_at_its_size_limit(group: Filled, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(slices, "SLICE_BYTES_MAX", 1)
    assert group.delete() == [1, [], KEYS[1]]


def test_retried_slice_returns_its_count_and_keeps_later_writes(group: Filled) -> None:
    command = group.slice()
    first, _ = group.run(command, Client(2).command(op.PUT, KEYS[3], b"new", None))
    group.machine.load(group.engine)
    assert group.run_one(command) == first and first[1] == [len(KEYS), [], None]
    assert group.read().keys == [KEYS[3]]


def test_locked_keys_and_prepared_inserts_are_listed(group: Filled, monkeypatch: pytest.MonkeyPatch) -> None:
    group.run_one(group.client.command(op.DELETE, KEYS[2]))
    group.prepare([KEYS[1]], [KEYS[2]])
    other = make_txid(0, b"87654321")
    group.run_one([op.TXN_LOCK, other, other, SHARD, [KEYS[5]]])
    monkeypatch.setattr(slices, "HELD_BYTES_MAX", len(KEYS[1]) + 1)
    assert group.delete() == [3, KEYS[1:3], KEYS[5]]
    assert group.delete(KEYS[5], 2) == [1, [KEYS[5]], KEYS[7]]


@pytest.mark.parametrize("kept", [None, "locked", "expired"])
def test_slice_is_a_run_unless_a_row_remains_in_it(group: Filled, kept: str | None) -> None:
    if kept == "locked":
        group.prepare([KEYS[3]], [])
    elif kept == "expired":
        group.timestamp_ms = 1_000
        assert group.run_one(group.client.command(op.PUT_EXPIRING, KEYS[3], b"v", None, 1, 0))[0] == 0
        group.timestamp_ms = 2_000
    view = Overlay(group.engine)
    [(_, (deleted, _, _), _)] = group.machine.apply(view, group.entry([group.slice()]))
    assert deleted == len(KEYS) - bool(kept)
    prefix = group.machine.shards.serving[SHARD].value_prefix
    assert [run.keys for run in view.hints.runs] == ([] if kept else [[prefix + key for key in KEYS]])


def test_large_slice_changes_the_traces_of_its_keys(group: Filled, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(keyspace, "TRACED_KEYS_MAX", 0)
    group.run_one(group.client.command(op.DELETE, KEYS[0]))
    _, _, revision = group.run_one(group.slice())
    assert {group.machine.reads.get(group.engine, SHARD, key).trace for key in KEYS[1:]} == {revision}


def test_slice_is_recorded_in_the_change_list(group: Filled) -> None:
    _, list_id = group.start_list(2, 2)
    group.delete()
    (rows, _), _ = group.machine.exports.changed_rows(group.engine, SHARD, (2, 2, 1, list_id), list_id, b"")
    assert {suffix for suffix, row in rows if row is None} == {b"k" + key for key in KEYS}


def test_transactions_and_watch_detect_a_slice(group: Filled) -> None:
    reads = group.machine.reads
    version = reads.get(group.engine, SHARD, KEYS[9]).version
    group.delete()
    assert reads.get(group.engine, SHARD, KEYS[9]).trace > version
    group.machine.load(group.engine)
    assert version <= reads.traced(group.engine, SHARD, KEYS[9]).trace < group.machine.shards.serving[SHARD].revision
    assert group.run_one([op.TXN_COMMIT, TXID, [[SHARD, [[KEYS[9], version]], []]]])[0] == errors.Conflict.code


@pytest.mark.parametrize(
    "fields",
    [(None, 1), (b"", 0), (b"", 513), (b"", True), (b"k" * 9000, 1), (b"", 1, "k"), (b"", 1, b"k", 7)],
    ids=range(7),
)
def test_malformed_slice_deletes_nothing(fields: Any) -> None:
    group = Filled(KEYS)
    assert group.run_one(group.slice(*fields))[0] in (errors.BadRequest.code, errors.TooLarge.code)
    assert group.read().keys == KEYS


# ---- among deleted rows


def test_range_ends_where_the_engine_stops_without_waiting_for_later_locks(monkeypatch: pytest.MonkeyPatch) -> None:
    group = Filled()
    group.prepare([], [KEYS[5]])
    stop_at(group, KEYS[3], monkeypatch)
    page = group.read()
    assert (page.keys, page.resume) == (ALL[: ALL.index(KEYS[3])], KEYS[3])
    page = group.read(shards=[SHARD, 0], range_flags=COUNT_ONLY)
    assert (page.count, page.resume, page.unserved) == (3, KEYS[3], [0])
    for flags in (0, COUNT_ONLY):
        page = group.read(KEYS[2] + b"\0", shards=[SHARD], range_flags=flags)
        assert (page.count, page.resume) == (0, KEYS[3])


@pytest.mark.parametrize(("stop", "more"), [(KEYS[3], True), (KEYS[3] + b"!", KEYS[3] + b"!")])
def test_shard_scan_includes_the_key_where_it_stops(stop: bytes, more: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    group = Filled(KEYS)
    stop_at(group, stop, monkeypatch)
    page, found = group.machine.reads.scan(group.engine, SHARD, b"", None, 100, 1 << 20)
    assert ([key for key, *_ in page], found) == (KEYS[:4], more)


def test_slice_ends_at_its_upper_bound() -> None:
    group = Filled(KEYS)
    group.prepare([], [KEYS[5]])
    assert group.run_one(group.slice(high=KEYS[3]))[1] == [3, [], KEYS[3]]
    assert group.run_one(group.slice(high=KEYS[3]))[1] == [0, [], KEYS[3]]


# ---- RANGE with delimiters


def listed(group: Filled, is_cold: bool = False, **fields: Any) -> RangePage:
    request = replace(Range(KEYS_ONLY, 0, b"", b"", None, list(range(10)), 1000, 1 << 20, 0, (b"/",)), **fields)
    seeker = SimpleNamespace(waits=SimpleNamespace(is_cold=is_cold), skip=partial(MemoryEngine.skip, group.engine))
    return group.machine.range_reads.read(group.engine, request, seeker)


@pytest.mark.parametrize("keys_per_name", [50, 500])
def test_rows_read_for_names_do_not_depend_on_their_subtrees(keys_per_name: int, monkeypatch) -> None:
    group = Filled([b"%d/%d" % (name, number) for name in range(5) for number in range(keys_per_name)])
    scan, rows = group.engine.scan, []
    monkeypatch.setattr(group.engine, "scan", lambda *bounds: (rows.append(row) or row for row in scan(*bounds)))
    page = listed(group)
    assert (page.keys, page.resume) == ([b"%d/0" % name for name in range(5)], None)
    assert len(rows) <= 5 * 11


def test_page_resumes_after_the_subtree_on_a_cold_engine_or_after_many_seeks(monkeypatch) -> None:
    group = Filled([b"a", b"b/1", b"c/1", b"c/2", b"d"])
    page = listed(group, is_cold=True)
    assert (page.keys, page.resume) == ([b"a", b"b/1", b"c/1"], b"c0")
    monkeypatch.setattr(ranges, "SEEKS_MAX", 0)
    assert listed(group).resume == b"c0"


def test_lock_below_a_listed_name_does_not_delay_the_listing() -> None:
    group = Filled([b"key-", b"z"])
    group.prepare([], [KEYS[0]])
    page = listed(group, delimiters=(b"-",))
    assert (page.keys, page.resume) == ([b"key-"], b"key.")
    with pytest.raises(errors.Locked):
        listed(group, delimiters=(b"-",), low=b"key-0")


@pytest.mark.parametrize(
    "last", [[0, [b""]], [0, [b"x" * 65]], [0, [b"/"] * 5], [COUNT_ONLY, [b"/"]], [REVERSE, [b"/"]]]
)
def test_malformed_delimiters_are_refused(last: list[Any]) -> None:
    fields = [-1, 0, ReadOp.RANGE, 0, b"", b"", None, [0], 10, 10]
    assert decoded(Verb.READ, [*fields, 0, [b"/"]]).delimiters == (b"/",)
    with pytest.raises(errors.RaftKVError):
        decoded(Verb.READ, [*fields, *last])
