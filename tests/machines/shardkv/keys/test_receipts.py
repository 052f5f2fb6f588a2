"""Receipts: an element that a blocking pop has taken is acknowledged, or requeued once."""

from __future__ import annotations

from itertools import pairwise

import pytest

from raftkv.machines.collections import operations as op
from raftkv.machines.results import LOCKED
from raftkv.machines.shardkv.keys.expiry import HELD_MS
from raftkv.machines.shardkv.keys.receipts import RECEIPT_MS, REPLY_MS, Requeued
from raftkv.machines.shardkv.last_leave import holds_data
from raftkv.protocol.limits import VALUE_BYTES_MAX
from raftkv.storage.engine import Overlay
from tests.machines.collections.group import KEY, OTHER, Kv, write_of
from tests.wire import PUT

A, B = (number.to_bytes(16) for number in (1, 2))


def taken(flags: int = op.LEFT) -> Kv:
    """Return a group with the list a, b, c, of which the outermost element has receipt A."""
    kv = Kv()
    kv.operate(KEY, [op.LIST_PUSH, 0, b"a", b"b", b"c"])
    assert kv.operate(KEY, [op.LIST_TAKE, flags, A]) == [[b"a" if flags else b"c"]]
    return kv


def test_an_acknowledged_element_never_returns() -> None:
    kv = taken()
    version = kv.get().version
    assert kv.operate(OTHER, [op.ACKNOWLEDGE, A]) == [0], "the receipt belongs to another key"
    assert kv.operate(KEY, [op.ACKNOWLEDGE, A], [op.REQUEUE, A]) == [1, 0]
    kv.pass_time(RECEIPT_MS)
    assert kv.elements() == [b"b", b"c"] and kv.get().version == version
    assert not kv.rows(b"qe") and not kv.machine.receipts.requeued


def test_a_requeued_element_returns_to_its_end_once() -> None:
    for flags in (op.LEFT, 0):
        kv = taken(flags)
        assert kv.operate(KEY, [op.REQUEUE, A], [op.LENGTH, op.LIST], [op.REQUEUE, A]) == [2, 1, 0]
        kv.pass_time(RECEIPT_MS)
        assert kv.elements() == [b"a", b"b", b"c"] and kv.machine.receipts.requeued == [Requeued(KEY, False, False)]


def test_overdue_elements_return_in_order_after_a_migration_and_a_restart() -> None:
    kv = taken()
    kv.group.tick(1)
    kv.operate(KEY, [op.LIST_TAKE, op.LEFT, B])
    kv.migrate()
    kv.restart()
    kv.pass_time(RECEIPT_MS - 2)
    assert kv.elements() == [b"c"]
    kv.pass_time(2)
    assert kv.elements() == [b"a", b"b", b"c"] and kv.machine.receipts.requeued == [Requeued(KEY, True, False)] * 2
    assert kv.operate(KEY, [op.ACKNOWLEDGE, A]) == [0]


def test_a_member_returns_with_its_score_unless_it_was_added_again() -> None:
    kv = Kv()
    kv.operate(KEY, [op.SORTED_ADD, 0, 1.5, b"a", 2.5, b"b"], [op.SORTED_TAKE, op.LEFT, A], [op.SORTED_TAKE, 0, B])
    kv.operate(KEY, [op.SORTED_ADD, 0, 9.0, b"b"])
    kv.pass_time(RECEIPT_MS)
    assert kv.query(KEY, [op.SORTED_SCORES, b"a", b"b"]) == [1.5, 9.0]


def test_an_element_is_reported_as_dropped_if_its_key_has_another_type() -> None:
    kv = taken()
    kv.run(PUT, KEY, b"v", None)
    kv.pass_time(RECEIPT_MS)
    assert kv.get().value == b"v" and kv.machine.receipts.requeued == [Requeued(KEY, True, True)]
    assert not kv.rows(b"q")


def test_requeueing_waits_for_a_prepared_transaction() -> None:
    kv = taken()
    txid = kv.prepare(write_of(KEY, [[op.LIST_POP, op.LEFT, 1]], [[b"b"]]))
    assert kv.group.run_one(kv.command(KEY, [op.REQUEUE, A])) == [LOCKED, txid]
    kv.pass_time(RECEIPT_MS)
    kv.decide(txid)
    assert kv.elements() == [b"c"]
    kv.pass_time(HELD_MS)
    assert kv.elements() == [b"a", b"c"]


def test_a_transaction_issues_its_receipt_at_the_commit() -> None:
    kv = Kv()
    kv.operate(KEY, [op.LIST_PUSH, 0, b"a"])
    take = write_of(KEY, [[op.LIST_TAKE, 0, A]], [[b"a"]])
    kv.decide(kv.prepare(take), commits=False)
    txid = kv.prepare(take)
    assert not kv.rows(b"q")
    kv.decide(txid)
    assert kv.get().value is None and holds_data(Overlay(kv.group.engine), kv.shard), "a last leave would lose it"
    assert kv.operate(KEY, [op.ACKNOWLEDGE, A]) == [1]
    assert not holds_data(Overlay(kv.group.engine), kv.shard)


def test_an_empty_queue_issues_no_receipt() -> None:
    kv = Kv()
    assert kv.operate(KEY, [op.LIST_TAKE, 0, A], [op.SORTED_TAKE, 0, B]) == [None, []]
    assert not kv.rows(b"kqe") and kv.shard.revision == 0


@pytest.mark.long
def test_one_entry_requeues_a_bounded_amount_and_the_rest_follows() -> None:
    kv, receipts = Kv(), [number.to_bytes(16) for number in range(80)]
    for receipt in receipts:
        kv.operate(KEY, [op.LIST_PUSH, 0, bytes(VALUE_BYTES_MAX)], [op.LIST_TAKE, 0, receipt])
    assert kv.operate(KEY, *[[op.REQUEUE, receipt] for receipt in receipts]) == [1] * 80
    lengths = [0, kv.query(KEY, [op.LENGTH, op.LIST])]
    for _ in range(6):
        kv.pass_time(HELD_MS)
        lengths.append(kv.query(KEY, [op.LENGTH, op.LIST]))
    assert lengths[-1] == 80 and not kv.rows(b"q")
    assert max(after - before for before, after in pairwise(lengths)) <= 32


def test_large_rows_are_read_before_their_deletion_so_that_the_engine_reclaims_them(monkeypatch) -> None:
    kv = Kv()
    kv.operate(KEY, [op.LIST_PUSH, 0, *[bytes(20_000)] * 10])
    kv.operate(KEY, [op.LIST_POP, 0, 1])
    engine, read = kv.group.engine, set()
    large, get = {key for key, row in engine.rows.items() if len(row) > 10_000}, engine.get
    monkeypatch.setattr(engine, "get", lambda key: read.add(key) or get(key))
    kv.operate(KEY, [op.DELETE])
    kv.reap_all()
    kv.pass_time(REPLY_MS + 1)
    assert len(large) == 10 and large.isdisjoint(engine.rows) and large <= read
