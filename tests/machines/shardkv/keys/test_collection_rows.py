"""The rows of collections: pages, their owners, and REAP."""

from __future__ import annotations

from collections.abc import Callable

import msgpack
import pytest

from raftkv.machines.collections import operations as op
from raftkv.machines.shardkv.keys.collection_rows import REAPED_PAGES_MAX
from raftkv.protocol import errors
from tests.machines.collections.group import KEY, MANY, OTHER, SHARD, Kv
from tests.wire import APPEND, CAS, CLEAR, DELETE, EXPIRE_IF, INCR, PUT, REAP

PUSH_MANY = [op.LIST_PUSH, 0, *MANY]
ENDINGS: dict[str, Callable[[Kv], object]] = {
    "delete": lambda kv: kv.run(DELETE, KEY),
    "put": lambda kv: kv.run(PUT, KEY, b"v", None),
    "clear": lambda kv: kv.run(CLEAR, KEY, b"", shard=SHARD),
    "expiry": lambda kv: (kv.run(EXPIRE_IF, KEY, None, 1), kv.pass_time(1)),
    "transaction": lambda kv: kv.commit([KEY, None]),
    "replacement": lambda kv: kv.operate(KEY, [op.DELETE], [op.SET_ADD, b"m"]),
}


@pytest.mark.parametrize("ending", ENDINGS)
def test_a_delete_leaves_the_pages_for_reap(ending: str) -> None:
    kv = Kv()
    kv.operate(OTHER, PUSH_MANY)
    others = kv.rows(b"xy")
    kv.operate(KEY, PUSH_MANY)
    both = kv.rows(b"xy")
    assert len(both) > len(others) > 2 and not kv.orphans()
    ENDINGS[ending](kv)
    assert kv.rows(b"xy") == both and len(kv.orphans()) == 1
    kv.reap_all()
    assert kv.rows(b"xy") == others and kv.elements(OTHER) == MANY


def test_reap_spares_a_live_collection_and_the_successor_of_a_deleted_one() -> None:
    kv = Kv()
    kv.operate(KEY, PUSH_MANY)
    (first,) = kv.rows(b"y")
    assert kv.group.run_one([REAP, SHARD, first[1:]]) == [0, False] and kv.elements() == MANY
    kv.operate(KEY, [op.DELETE], [op.LIST_PUSH, op.LEFT, *MANY])
    assert kv.orphans() == [first[1:]]
    kv.reap_all()
    assert kv.elements() == MANY[::-1] and first not in kv.rows(b"y")
    for shard in (SHARD, 0, 10**9):
        assert kv.group.run_one([REAP, shard, first[1:]]) == [0, False]


def test_reap_is_bounded_and_continues_after_a_restart_and_a_migration() -> None:
    kv = Kv()
    kv.operate(KEY, [op.LIST_PUSH, 0, *[b"x" * 5_000] * 600])
    kv.run(DELETE, KEY)
    for interruption in (kv.restart, kv.migrate):
        before = len(kv.rows(b"x"))
        assert kv.group.run_one([REAP, SHARD, *kv.orphans()]) == [0, True]
        assert len(kv.rows(b"x")) == before - REAPED_PAGES_MAX
        interruption()
        assert SHARD in kv.machine.shards.paged
    kv.reap_all()
    assert not kv.rows(b"xy")


def test_a_queue_that_runs_empty_leaves_nothing_to_reap() -> None:
    kv = Kv()
    kv.operate(KEY, PUSH_MANY)
    kv.operate(KEY, [op.LIST_POP, 0, len(MANY)], [op.LIST_PUSH, op.LEFT, *MANY])
    assert not kv.orphans() and kv.elements() == MANY[::-1]
    kv.operate(KEY, [op.LIST_TRIM, 1, 0])
    assert not kv.rows(b"kxy")


def test_a_collection_keeps_its_expiry_until_it_is_emptied() -> None:
    kv = Kv()
    kv.operate(KEY, PUSH_MANY, [op.EXPIRE, 100])
    kv.group.tick(40)
    kv.operate(KEY, [op.LIST_POP, 0, 1])
    assert kv.get().ttl_ms == 60
    kv.operate(KEY, [op.LIST_TRIM, 1, 0], [op.LIST_PUSH, 0, b"new"])
    kv.pass_time(100)
    assert kv.elements() == [b"new"] and kv.get().ttl_ms == 0


def test_an_expired_collection_is_absent_before_its_purge() -> None:
    kv = Kv()
    kv.operate(KEY, PUSH_MANY, [op.EXPIRE, 100])
    kv.group.tick(100)
    assert kv.elements() == []
    assert kv.operate(KEY, [op.SET_ADD, *MANY]) == [len(MANY)]
    kv.pass_time(1)
    kv.reap_all()
    assert sorted(kv.query(KEY, [op.SET_ALL])) == MANY and len(kv.rows(b"y")) == 1


def test_strings_and_collections_refuse_each_others_commands() -> None:
    kv = Kv()
    kv.operate(KEY, [op.SET_ADD, b"m"])
    kv.run(PUT, OTHER, b"v", None)
    rows = kv.rows(b"k")
    for number, *fields in ([APPEND, b"s"], [INCR, 1], [CAS, b"a", b"b"]):
        assert kv.run(number, KEY, *fields) == [errors.WrongType.code, "set"]
    assert kv.operate(KEY, PUSH_MANY) == kv.operate(OTHER, PUSH_MANY) == [op.WRONG_TYPE]
    assert kv.rows(b"k") == rows


def test_pages_are_only_read_at_their_version() -> None:
    kv = Kv()
    kv.operate(KEY, PUSH_MANY)
    reads, version = kv.machine.reads, kv.get().version
    assert len(reads.pages(kv.group.engine, SHARD, KEY, version, [1, 2])) == 2
    with pytest.raises(errors.BadRequest, match="is damaged"):
        reads.pages(kv.group.engine, SHARD, KEY, version, [9_999])
    with pytest.raises(errors.BadRequest, match="writes"):
        kv.query(KEY, [op.LIST_POP, 0, 1])
    kv.operate(KEY, [op.LIST_POP, 0, 1])
    with pytest.raises(errors.Conflict):
        reads.pages(kv.group.engine, SHARD, KEY, version, [1])


def test_a_missing_page_is_an_error_and_the_key_can_be_deleted() -> None:
    kv = Kv()
    kv.operate(KEY, PUSH_MANY)
    del kv.group.engine.rows[kv.shard.prefix + min(kv.rows(b"x"))]
    assert "damaged" in kv.group.run_one(kv.command(KEY, [op.LIST_REMOVE, 0, b"?"]))[1]
    kv.run(DELETE, KEY)
    kv.reap_all()
    assert not kv.rows(b"kxy")


@pytest.mark.parametrize("table", [["a", 1], {"a": 1, "b": 2}])
def test_a_malformed_root_is_an_error_and_does_not_stop_the_replica(table: object) -> None:
    """A restore checks only the type and the size of a collection's value."""
    kv = Kv()
    kv.operate(KEY, [op.HASH_PUT, 0, b"field", b"value"])
    [(key, row)] = kv.rows(b"k").items()
    header = row.removesuffix(kv.get().value[8:])
    kv.group.engine.rows[kv.shard.prefix + key] = header + msgpack.packb([0, table, None, None])
    kv.restart()
    assert "damaged" in kv.group.run_one(kv.command(KEY, [op.HASH_PUT, 0, b"other", b"value"]))[1]
