"""Watches of keys that hold collections, against the production daemons in the simulator."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from raftkv.client.collections import Collections
from raftkv.client.watch.polls import _reply
from raftkv.machines.collections import operations as op
from raftkv.machines.collections.events import EVENTS, event_of
from raftkv.machines.shardkv.changes.history import LARGE_BYTES_MIN
from raftkv.protocol.replies.watches import COLLECTION, CURRENT
from tests.client.watch.rig import Watcher, WatchRig

QUEUE = b"{c}queue"
PUSH = [op.LIST_PUSH, 0, b"secret"]
POP = [op.LIST_POP, op.LEFT, 1]


@pytest.fixture
def rig() -> Iterator[WatchRig]:
    with WatchRig() as made:
        yield made


def operate(rig: WatchRig, key: bytes, *operations: Any) -> None:
    rig.admin.do(Collections(rig.admin.kv).operate(key, list(operations)))


def seen(watcher: Watcher) -> list[tuple[Any, ...]]:
    changes = watcher.catch_up().changes
    return [(each.kind, each.key, each.value, each.ttl_s, each.type, " ".join(each.operations)) for each in changes]


@pytest.mark.long
@pytest.mark.parametrize("keys_only", [False, True])
def test_each_revision_is_one_change_with_its_type_and_operations(rig: WatchRig, keys_only: bool) -> None:
    watcher, kv = rig.watch(b"{c}", keys_only=keys_only), rig.admin.kv
    operate(rig, QUEUE, PUSH, PUSH, [op.LIST_REMOVE, 0, b"absent"], POP)
    operate(rig, QUEUE, [op.SET_ADD, b"of the wrong type"])
    rig.admin.do(kv.expire(QUEUE, 60))
    operate(rig, QUEUE, [op.EXPIRE, 0])
    operate(rig, QUEUE, POP, PUSH)
    operate(rig, QUEUE, POP)
    operate(rig, QUEUE, PUSH, POP)
    operate(rig, QUEUE, [op.SET_ADD, b"secret"])
    rig.admin.do(kv.delete(QUEUE))
    operate(rig, QUEUE, [op.HASH_PUT, 0, b"secret", b"secret"], [op.EXPIRE, 100])
    rig.sleep(2)
    assert seen(watcher) == [
        ("put", QUEUE, None, None, "list", "rpush rpush lpop"),
        ("ttl", QUEUE, None, 60, "list", "expire"),
        ("ttl", QUEUE, None, None, "list", "persist"),
        ("put", QUEUE, None, None, "list", "lpop del rpush"),
        ("delete", QUEUE, None, None, None, "lpop del"),
        ("put", QUEUE, None, None, "set", "sadd"),
        ("delete", QUEUE, None, None, None, ""),
        ("put", QUEUE, None, 0.1, "hash", "hset expire"),
        ("expire", QUEUE, None, None, None, ""),
    ]
    revisions = [change.revision for change in watcher.changes]
    assert revisions == sorted(set(revisions))


@pytest.mark.long
@pytest.mark.parametrize("keys_only", [False, True])
def test_listings_have_the_types_also_after_a_reset(rig: WatchRig, keys_only: bool) -> None:
    operate(rig, b"{c}a", [op.SORTED_ADD, 0, 1.0, b"secret"])
    rig.put(b"{c}b", b"")
    operate(rig, b"{c}c", [op.STREAM_SET_ID, 0, bytes(16)])
    listing = [
        ("put", b"{c}a", None, None, "zset", ""),
        ("put", b"{c}b", None if keys_only else b"", None, None, ""),
        ("put", b"{c}c", None, None, "stream", ""),
    ]
    first = rig.watch(b"{c}", initial=True, keys_only=keys_only)
    assert seen(first) == listing
    resumed = rig.watch(b"{c}", after=first.events[0].token, keys_only=keys_only)
    assert seen(resumed) == listing and len(resumed.resets) == 1


@pytest.mark.long
def test_a_long_batch_is_reported_in_full_across_a_migration() -> None:
    with WatchRig(groups=2) as rig:
        watcher = rig.watch(key=QUEUE, keys_only=True)
        operate(rig, QUEUE, *[PUSH] * LARGE_BYTES_MIN)
        shard = watcher.catch_up().changes[0].shard
        rig.move(shard, 3 - rig.owner(shard).gid)
        operate(rig, QUEUE, POP)
        assert [change.operations for change in watcher.catch_up().changes] == [("rpush",) * LARGE_BYTES_MIN, ("lpop",)]
        assert not watcher.resets


def test_every_writing_operation_has_an_event() -> None:
    numbers = {number for number, spec in op.OPERATIONS.items() if spec.writes} - {op.ACKNOWLEDGE, op.REQUEUE}
    variants = (0, 1, 2, op.INCREMENT, 1 << 63)
    assert {event_of([number, field]) for number in numbers for field in variants} == set(range(len(EVENTS)))


def test_types_and_events_of_a_later_release_are_unknown() -> None:
    record = [1, 0, 1, COLLECTION, b"k", bytes([200, 201]), 0]
    [change] = _reply([CURRENT, 0, 0, 0, [record], [], [], []]).changes
    assert (change.kind, change.type, change.operations) == ("put", "unknown", ("unknown",))
