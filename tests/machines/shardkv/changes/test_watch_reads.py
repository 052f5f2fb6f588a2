"""Replies to watch polls: where they end, and when their status is GONE or RESET."""

from __future__ import annotations

from typing import Any

import pytest

from raftkv.client.watch.cursors import Cursor
from raftkv.machines.shardkv.changes.history import CHUNK_RECORDS_MAX
from raftkv.machines.shardkv.changes.watch_reads import EXAMINED_MAX, LISTED_MAX, Batch
from raftkv.machines.slots import shard_of
from raftkv.protocol.limits import FRAME_BYTES_MAX, TXN_BYTES_MAX, TXN_KEYS_MAX, VALUE_BYTES_MAX
from raftkv.protocol.messages import encode_reply
from raftkv.protocol.replies.watches import CURRENT, DELETE, EXACT, GONE, PARTIAL, RESUMES, PollQuery
from raftkv.protocol.requests.reads import KEYS_ONLY
from raftkv.protocol.requests.watches import WatchPoll
from raftkv.storage.engine import Reach
from tests import wire as op
from tests.machines.shardkv.history_rig import Group, commit, put

TAGS = [next(tag for tag in (b"{%d}" % n for n in range(99)) if shard_of(tag, 2) == shard) for shard in (0, 1)]
A0, A1, B0 = b"a" + TAGS[0], b"a" + TAGS[1], b"b" + TAGS[0]
"""Keys of shards 0 and 1, of two."""


def now(group: Group, shards: int = 1) -> Cursor:
    return Cursor(group.end, group.machine.config_num, shards)


def read(
    group: Group, cursor: Cursor, prefix: bytes = b"", *, flags: int = 0, unlisted: Any = (), is_fresh: bool = True
) -> Batch:
    poll = PollQuery(WatchPoll(flags, prefix, 0, 0, *cursor.to_wire(), [tuple(pair) for pair in unlisted]))
    return group.machine.watch_reads.read(group.engine, poll, 0, group.end, is_fresh)


def read_all(group: Group, cursor: Cursor, prefix: bytes = b"", **options: Any) -> list[Batch]:
    batches = [read(group, cursor, prefix, **options)]
    while batches[-1].status == PARTIAL:
        assert batches[-1].position > cursor.position and not batches[-1].is_complete
        cursor = cursor.advanced(batches[-1].position, 0)
        batches.append(read(group, cursor, prefix, **options))
    return batches


def keys(batch: Batch) -> list[bytes]:
    return [change[4] for change in batch.changes]


def test_a_poll_gets_the_matching_changes_of_its_shards() -> None:
    group = Group(2)
    cursor = now(group, 0b11)
    group.run(*(put(key, shards=2) for key in (A0, A1, B0, B0 + b"+")))
    assert keys(read(group, cursor, b"a")) == [A0, A1]
    assert keys(read(group, cursor, B0, flags=EXACT)) == [B0]
    assert keys(read(group, cursor._replace(shards=0b10))) == [A1]
    assert keys(read(group, cursor._replace(offsets={1: group.end}), b"a")) == [A0]
    assert keys(read(group, now(group, 0b11)._replace(offsets={1: cursor.position}))) == [A1]
    idle = read(group, cursor, b"c")
    assert (idle.status, idle.position, idle.is_due, idle.is_complete) == (CURRENT, group.end, False, True)


@pytest.mark.long
def test_the_work_of_a_poll_is_bounded_but_a_revision_is_never_split() -> None:
    group = Group()
    cursor = now(group)
    group.run(*[put(b"a")] * (EXAMINED_MAX - 1), commit([[b"t%d" % n, b""] for n in range(TXN_KEYS_MAX)]), put(b"z"))
    assert [len(batch.changes) for batch in read_all(group, cursor)] == [EXAMINED_MAX - 1 + TXN_KEYS_MAX, 1]
    batches = read_all(group, cursor, b"z")
    assert [keys(batch) for batch in batches] == [[], [], [], [b"z"]]
    assert max(batch.cost for batch in batches) == EXAMINED_MAX + 1


def test_the_largest_reply_fits_in_a_frame() -> None:
    group, value = Group(), bytes(VALUE_BYTES_MAX - 100)
    cursor, count = now(group), TXN_BYTES_MAX // VALUE_BYTES_MAX
    group.run(put(b"a", value), commit([[b"t%d" % n, value] for n in range(count)]))
    batch = read(group, cursor, unlisted=[(0, None)])
    assert (len(batch.changes), len(batch.pages[0][1])) == (1 + count, 1)
    assert len(encode_reply(1, [batch.changes, batch.pages])) < FRAME_BYTES_MAX * 0.7
    group.run(*[put(b"z", value)] * 3)
    assert [len(batch.changes) for batch in read_all(group, cursor)] == [1 + count, 2, 1]


def test_a_delete_at_the_eviction_boundary_is_not_skipped() -> None:
    """etcd #18089."""
    group = Group()
    group.run(*[put(b"a")] * CHUNK_RECORDS_MAX, group.client.command(op.DELETE, b"a"), *[put(b"b")] * CHUNK_RECORDS_MAX)
    group.history.bytes_max = group.history.size_bytes - 1
    group.history._evict()
    floor = group.history.floor
    assert [change[:4] for change in read(group, Cursor(floor, 1, 1), b"a").changes] == [(floor, 0, 257, DELETE)]
    for cursor in (Cursor(floor - 1, 1, 1), Cursor(floor, 1, 1, {0: floor - 1}), Cursor(0, 1, 1)):
        assert read(group, cursor, is_fresh=False).status == GONE


def test_an_evicted_value_ends_only_the_watchers_that_need_it_and_between_revisions() -> None:
    group = Group()
    group.history.bytes_max = 50_000
    cursor = now(group)
    group.run(put(b"a"), commit([[b"b", b"small"], [b"c", bytes(60_000)]]), put(b"d", bytes(10_000)))
    assert [(batch.status, keys(batch)) for batch in read_all(group, cursor)] == [(PARTIAL, [b"a"]), (GONE, [])]
    assert [change[5] for change in read(group, cursor, b"d").changes] == [bytes(10_000)]
    assert keys(read(group, cursor, flags=KEYS_ONLY)) == [b"a", b"b", b"c", b"d"]


def test_a_future_position_is_gone_only_after_a_barrier() -> None:
    group = Group()
    cursor = Cursor(group.end + 1, 1, 1)
    behind = read(group, cursor, is_fresh=False)
    assert (behind.status, behind.position, behind.is_due, behind.is_complete) == (CURRENT, 0, False, False)
    assert read(group, cursor).status == GONE


def test_a_shard_that_leaves_and_returns_is_followed_again_only_from_its_arrival() -> None:
    group = Group(2)
    cursor = now(group, 0b11)
    group.run(put(A0, shards=2))
    group.assign(2, 1)
    group.export(0)
    awaiting = Cursor(awaited={0: 3})
    assert [read(group, awaiting, is_fresh=is_fresh).status for is_fresh in (False, True)] == [CURRENT, GONE]
    group.assign(1, 1)
    install = group.begin_import(0)
    importing = read(group, awaiting)
    assert (importing.status, importing.is_due, importing.is_complete) == (CURRENT, False, False)
    arrival = group.end
    group.run(install, put(B0, shards=2), put(A1, shards=2))

    first = read(group, cursor)
    assert (first.status, keys(first), first.left) == (PARTIAL, [A0], [[0, 2, 2]])
    cursor = cursor.advanced(first.position, 3).without(0).awaiting(0, 3)
    assert read(group, cursor).arrived == [[0, arrival]]
    assert keys(read(group, cursor.arrived(0, arrival))) == [B0, A1]
    group.machine.load(group.engine)
    group.history.floor = group.end
    assert read(group, awaiting, is_fresh=False).status == GONE


@pytest.mark.parametrize("awaited", [{}, {1: 3}])
def test_a_position_in_the_log_of_a_lost_predecessor_is_gone(awaited: dict[int, int]) -> None:
    """The reply to an arrival would raise the cursor's configuration number, by which the position is recognized."""
    group = Group(2, owner=2)
    group.assign(2, 2)
    group.assign(1, 1)
    for shard in (0, 1):
        group.run(group.begin_import(shard))
    assert read(group, Cursor(group.end, 1, 1, {}, awaited)).status == GONE
    assert read(group, Cursor(group.end, 3, 1, {}, awaited)).status == CURRENT


def test_a_reply_reports_one_departure_of_a_shard() -> None:
    group = Group(2)
    cursor = now(group, 0b11)
    group.assign(2, 2)
    group.export(0)
    group.export(1)
    group.assign(1, 2)
    group.run(group.begin_import(0))
    group.assign(2, 2)
    group.export(0)
    batch = read(group, cursor)
    assert (batch.status, batch.left) == (PARTIAL, [[0, 2, 2], [1, 2, 2]])


def test_pages_show_the_stored_rows_and_have_a_bounded_size() -> None:
    group = Group(2)
    names = [b"k%04d" % number + TAGS[0] for number in range(LISTED_MAX + 1)]
    expired = b"k" + TAGS[1]
    group.run(*(put(key, shards=2) for key in (*names, A0, b"l" + TAGS[0])), [op.SET, 1, expired, b"v", 1, 0])
    group.tick(100)
    cursor = now(group, 0b11)
    ((shard, pairs, more),) = read(group, cursor, b"k", unlisted=[(0, None), (1, None)]).pages
    assert (shard, [pair[0] for pair in pairs], more) == (0, names[:-1], True)
    assert read(group, cursor, b"k", flags=KEYS_ONLY, unlisted=[(0, names[-2]), (1, None)]).pages == [
        [0, [[names[-1], None, LISTED_MAX + 1]], False],
        [1, [[expired, None, 1]], False],
    ]
    assert read(group, cursor, b"k", flags=EXACT, unlisted=[(0, None)]).pages == [[0, [], False]]
    assert read(group, now(group, 0b01), unlisted=[(1, None)]).pages == []


def test_page_ends_among_deleted_rows_only_if_the_client_can_resume(monkeypatch: pytest.MonkeyPatch) -> None:
    group = Group(2)
    group.run(*(put(key, shards=2) for key in (A0, B0, A1)))
    monkeypatch.setattr(group.engine, "reach", lambda start, end, skips_max, _: Reach(start + b"b", skips_max + 1))
    cursor, unlisted = now(group, 0b11), [(0, None), (1, None)]
    batch = read(group, cursor, flags=RESUMES, unlisted=unlisted)
    assert batch.pages == [[0, [[A0, b"v", 1]], b"b"]] and batch.cost >= EXAMINED_MAX
    assert [(len(pairs), more) for _, pairs, more in read(group, cursor, unlisted=unlisted).pages] == [
        (2, False),
        (1, False),
    ]
