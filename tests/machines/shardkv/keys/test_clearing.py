"""CLEAR and DELETE_IF."""

from __future__ import annotations

import random
from typing import Any

import pytest

from raftkv.machines.shardkv.keys import clearing
from raftkv.machines.txids import make_txid
from raftkv.protocol import errors
from tests.machines.shardkv.move_rig import KEYS, LIST_LOST, SHARD, Group
from tests.machines.support import Client
from tests.wire import CLEAR, DELETE_IF, PUT, TXN_COMMIT, TXN_LOCK, TXN_PREPARE

TXID = make_txid(0, b"12345678")


class Filled(Group):
    """A group at cluster version 1 that has all KEYS, in a shard that group 2 may import."""

    def __init__(self) -> None:
        super().__init__(1, 1, 2)
        self.machine.set_cluster_version(1)
        self.client = Client(1)
        self.run(*(self.client.command(PUT, key, b"v", None) for key in KEYS))

    def clear(self, prefix: Any = b"", spared: Any = b"") -> list[Any]:
        return self.run_one(self.client.command(CLEAR, prefix, spared, shard=SHARD))

    def left(self) -> list[bytes]:
        return [key for key in KEYS if any(row[15:] == b"k" + key for row in self.engine.rows)]


@pytest.fixture(params=["one by one", "as a range"])
def group(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Filled:
    if request.param == "as a range":
        monkeypatch.setattr(clearing, "FEW_KEYS_MAX", 0)
    return Filled()


@pytest.mark.parametrize(("prefix", "spared"), [(b"", b""), (b"key-1", b""), (b"", b"key-2"), (b"key-3", b"key-3")])
def test_clear_deletes_keys_with_the_prefix_except_spared_ones(group: Filled, prefix: bytes, spared: bytes) -> None:
    assert group.clear(prefix, spared)[:2] == [0, []]
    assert group.left() == [key for key in KEYS if not key.startswith(prefix) or (spared and key.startswith(spared))]


def test_a_retried_clear_keeps_later_writes(group: Filled) -> None:
    command = group.client.command(CLEAR, b"", b"", shard=SHARD)
    before, after = (Client(number).command(PUT, KEYS[number], b"new", None) for number in (2, 3))
    _, first, _ = group.run(before, command, after)
    group.machine.load(group.engine)
    assert group.run_one(command) == first
    assert group.left() == [KEYS[3]]


def test_locked_keys_are_kept_and_reported(group: Filled) -> None:
    read, written, locked = random.Random(1).sample(KEYS, 3)
    parts = [[SHARD, [[read, KEYS.index(read) + 1]], [[written, b"w"]]]]
    assert group.run_one([TXN_PREPARE, TXID, 9, 1, parts])[0] == 0
    other = make_txid(0, b"87654321")
    assert group.run_one([TXN_LOCK, other, other, SHARD, [locked]])[0] == 0
    assert group.clear()[1] == sorted(group.left()) == sorted((read, written, locked))


def test_clear_is_refused_if_too_many_keys_are_locked(group: Filled, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(clearing, "HELD_BYTES_MAX", 10)
    group.run_one([TXN_LOCK, TXID, TXID, SHARD, sorted(KEYS[:5])])
    assert group.clear() == [errors.Locked.code, TXID]
    assert group.left() == KEYS


def test_transactions_and_watchers_detect_a_clear(group: Filled) -> None:
    trace = group.machine.shards.serving[SHARD].last_delete_revision
    group.clear()
    assert group.machine.reads.get(group.engine, SHARD, KEYS[0]).trace != trace
    assert group.run_one([TXN_COMMIT, TXID, [[SHARD, [[KEYS[0], 1]], [[KEYS[1], b"w"]]]]])[0] == errors.Conflict.code


def test_a_clear_is_recorded_in_the_change_list_or_drops_it(group: Filled) -> None:
    _, list_id = group.start_list(2, 2)
    group.clear()
    if clearing.FEW_KEYS_MAX:
        (rows, _), _ = group.machine.exports.changed_rows(group.engine, SHARD, (2, 2, 1, list_id), list_id, b"")
        assert {suffix for suffix, row in rows if row is None} == {b"k" + key for key in KEYS}
    else:
        assert group.freeze(2, 2, list_id) == [LIST_LOST, 1]


@pytest.mark.parametrize(
    ("prefix", "spared"), [("k", b""), (b"", None), (b"a", b"b"), (b"k" * 9000, b"")], ids=range(4)
)
def test_a_malformed_clear_deletes_nothing(prefix: Any, spared: Any) -> None:
    group = Filled()
    assert group.clear(prefix, spared)[0] in (errors.BadRequest.code, errors.TooLarge.code)
    assert group.left() == KEYS


def test_delete_if_requires_the_expected_version() -> None:
    group = Filled()
    results = [group.run_one(group.client.command(DELETE_IF, KEYS[0], version))[:2] for version in (2, 0, 1, 1, 0)]
    mismatch = errors.VersionMismatch.code
    assert results == [[mismatch, 1], [mismatch, 1], [0, True], [mismatch, 0], [0, False]]
    assert group.run_one(group.client.command(DELETE_IF, KEYS[1], None))[0] == errors.BadRequest.code
    assert group.left() == KEYS[1:]
