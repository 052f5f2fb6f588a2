"""A group's side of the restore of a continuous backup: numbered steps that replace rows in closed shards."""

from __future__ import annotations

import random
from contextlib import suppress
from typing import Any

import msgpack
import pytest

from raftkv.machines.collections import operations as op
from raftkv.machines.collections.editor import generation_of
from raftkv.machines.results import BAD_REQUEST, OK
from raftkv.machines.revisions import revision_after
from raftkv.machines.shardkv.keys import replayed_rows
from raftkv.machines.slots import shard_of
from raftkv.protocol.cluster_versions import TRAILS_VERSION
from raftkv.protocol.errors import RaftKVError
from raftkv.protocol.replies.restores import LATER_STEP, RESTORE_IS_OVER
from tests import wire
from tests.machines.collections.group import KEY, MANY, OTHER, THIRD, Kv
from tests.machines.shardkv.move_rig import KEYS, SHARD
from tests.machines.streams import junk, spoil

FLOOR_MS = 1 << 31
RECEIPT = b"r" * 16
UNDO = op.encode_operations([[op.LIST_PUSH, op.LEFT, b"taken"]])


class Closed(Kv):
    """A group that is closed for restore 1. With `restarts`, it restarts after each command."""

    def __init__(self, restarts: bool = False) -> None:
        super().__init__(TRAILS_VERSION)
        self.restore, self._restarts = 0, restarts
        self.close()

    def send(self, number: int, *fields: Any) -> list[Any]:
        result = self.group.run_one([number, self.restore, *fields])
        if self._restarts:
            self.restart()
        return result

    def close(self) -> None:
        self.restore += 1
        assert self.send(wire.RESTORE_CLOSE, 1, FLOOR_MS) == [OK, True]

    def store(self, step: int, *values: Any, pages: Any = (), receipts: Any = (), clock_ms: int = 1) -> list[Any]:
        return self.send(wire.RESTORE_ROWS, step, FLOOR_MS + step, clock_ms, values, pages, receipts)

    def clear(self, step: int, low: bytes = b"", high: bytes | None = None, sources: Any = (1, [0])) -> list[Any]:
        return self.send(wire.RESTORE_CLEAR, step, SHARD, low, high, *sources)

    def open(self, is_complete: bool = True) -> None:
        assert self.send(wire.RESTORE_OPEN, is_complete) == [OK, 0]
        self.client.timestamp_ms = 2 * FLOOR_MS


@pytest.fixture(params=[False, True], ids=["running", "restarted"])
def kv(request: pytest.FixtureRequest) -> Closed:
    return Closed(request.param)


def string(key: bytes, value: bytes | None = b"v", expires_ms: int = 0) -> list[Any]:
    return [key, value, 0, expires_ms]


def long_list(writes_before: int = 0, elements: list[bytes] = MANY) -> tuple[list[Any], list[Any]]:
    """Return the value and the pages of a list at KEY. Its generation depends on `writes_before`."""
    source = Kv(TRAILS_VERSION)
    for _ in range(writes_before):
        source.run(wire.PUT, OTHER, b"v", None)
    source.operate(KEY, [op.LIST_PUSH, 0, *elements])
    root, pages = source.get().value, [[int.from_bytes(key[-8:]), page] for key, page in source.rows(b"x").items()]
    return [KEY, root, op.LIST, 0], [[KEY, generation_of(root), pages]]


def test_a_delayed_duplicate_cannot_bring_an_old_value_back(kv: Closed) -> None:
    assert kv.store(0, string(KEY, b"base"), string(OTHER)) == [OK, 0]
    assert kv.store(1, string(KEY, b"first")) == [OK, 1]
    assert kv.store(3, string(KEY, b"last"), string(OTHER, None)) == kv.store(3, string(KEY, b"last")) == [OK, 3]
    delayed = [kv.store(0, string(OTHER)), kv.store(1, string(KEY, b"first")), kv.clear(2)]
    delayed += [kv.send(wire.RESTORE_FILL, [[OTHER, b"v", 0]]), kv.send(wire.RESTORE_PIECES, [])]
    assert delayed == [[BAD_REQUEST, LATER_STEP]] * 5
    kv.open()
    assert kv.store(4, string(OTHER)) == kv.clear(4) == [BAD_REQUEST, RESTORE_IS_OVER]
    assert (kv.get().value, kv.get().version, kv.get(OTHER).value) == (b"last", revision_after(FLOOR_MS + 3), None)
    assert kv.run(wire.PUT, OTHER, b"v", None)[1] > revision_after(FLOOR_MS + 3)


def test_deadlines_are_absolute_and_the_last_step_sets_the_clock(kv: Closed) -> None:
    kv.store(0, string(KEY, b"v", 1_000), string(OTHER, b"v", 2_000), string(THIRD, b"v", 3_000))
    kv.store(1, string(KEY, b"v", 9_000), string(THIRD), clock_ms=500)
    assert len(kv.rows(b"e")) == 2
    kv.store(2, clock_ms=4_000)
    kv.group.tick(1_000_000)
    kv.open()
    assert (kv.get().ttl_ms, kv.get(OTHER).value) == (5_000, None)
    kv.pass_time(5_000)
    assert list(kv.rows(b"ke")) == [b"k" + THIRD]


@pytest.mark.parametrize("pages_max", [2, 1000])
@pytest.mark.parametrize("are_pages_first", [False, True])
def test_a_new_generation_replaces_the_pages_of_the_old_one(
    kv: Closed, are_pages_first: bool, pages_max: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(replayed_rows, "REAPED_PAGES_MAX", pages_max)
    (old, old_pages), (new, new_pages) = long_list(), long_list(1, MANY[::-1])
    kv.store(0, old, pages=old_pages)
    for sends_pages in (are_pages_first, not are_pages_first, False):
        kv.store(1, pages=new_pages) if sends_pages else kv.store(1, new)
    kv.open()
    assert kv.elements() == MANY[::-1] and kv.orphans() == [] and len(kv.rows(b"x")) == len(new_pages[0][2])


def test_a_clear_deletes_the_keys_of_its_source_shards_in_slices(kv: Closed, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replayed_rows, "CLEARED_ROWS_MAX", 4)
    value, pages = long_list()
    kv.store(0, value, *(string(key, b"v", 99) for key in KEYS[1:]), pages=pages)
    low, commands = b"key-1", 0
    while low:
        (_, low), commands = kv.clear(1, low, b"key-3", (20, [2 * SHARD])), commands + 1
    inside = [key for key in KEYS if b"key-1" <= key < b"key-3"]
    left = set(KEYS) - {key for key in inside if shard_of(key, 20) == 2 * SHARD}
    assert {key[1:] for key in kv.rows(b"k")} == left and commands == -(-len(inside) // 4) > 1
    assert set(inside) & left and set(inside) - left
    monkeypatch.undo()
    assert kv.clear(2) == [OK, b""] and not kv.rows(b"kexy")


def test_the_elements_of_remaining_receipts_return_once_the_shard_opens(kv: Closed) -> None:
    kv.store(0, receipts=[[KEY, RECEIPT, UNDO], [OTHER, RECEIPT, UNDO]])
    kv.store(1, receipts=[[OTHER, RECEIPT, None]])
    kv.open()
    kv.pass_time(0)
    assert kv.elements() == [b"taken"] and kv.get(OTHER).value is None and not kv.rows(b"qe")


def test_a_cancelled_restore_leaves_nothing_and_another_one_can_follow(kv: Closed) -> None:
    value, pages = long_list()
    kv.store(5, value, string(OTHER, b"v", 1 << 41), pages=pages, receipts=[[KEY, RECEIPT, UNDO]], clock_ms=1 << 40)
    kv.open(is_complete=False)
    assert not kv.rows(bytes(range(256))) and kv.machine.keyspace.expiry.next_due() is None
    kv.close()
    assert kv.send(wire.RESTORE_FILL, [[KEY, b"v", 700]]) == [OK, 1]
    kv.open()
    assert (kv.get().ttl_ms, kv.get().version) == (700, revision_after(FLOOR_MS))


def test_the_engine_is_loading_only_until_the_first_step(kv: Closed) -> None:
    kv.store(0, string(KEY))
    assert kv.machine.is_loading()
    kv.store(1)
    assert not kv.machine.is_loading()


@pytest.mark.parametrize(
    "undo",
    [
        b"",
        msgpack.packb([]),
        msgpack.packb([[op.LIST_PUSH, 0]]),
        msgpack.packb([[op.LIST_PUSH, 0, 7]]),
        msgpack.packb([[op.SORTED_ADD, 0, b"member"]]),
        msgpack.packb([[op.DELETE]]),
        msgpack.packb([[op.LIST_PUSH, 0, b"a"]] * 2),
    ],
)
def test_a_receipt_that_puts_no_element_back_is_refused(undo: bytes) -> None:
    kv = Closed()
    assert kv.store(1, string(KEY), receipts=[[KEY, RECEIPT, undo]])[0] == BAD_REQUEST and not kv.rows(b"kq")


def changed(rng: random.Random, item: Any) -> Any:
    """Change one item at any depth, often within its type, so that it passes the decoder."""
    if type(item) is list and item:
        if rng.random() < 0.1:
            return spoil(rng, item)
        at = rng.randrange(len(item))
        return [*item[:at], changed(rng, item[at]), *item[at + 1 :]]
    if type(item) is int:
        return rng.choice([0, 1, 2, 3, 4, 5, 1 << 48, 1 << 62])
    if type(item) is bytes and len(item) > 8:
        start = rng.choice([0, 8])
        with suppress(ValueError, msgpack.UnpackException):
            return item[:start] + msgpack.packb(changed(rng, msgpack.unpackb(item[start:])))
        return item[:8] + rng.randbytes(rng.randrange(9))
    return junk(rng)


def test_malformed_steps_never_raise_even_after_the_shards_have_opened() -> None:
    rng, (value, pages), accepted = random.Random(1), long_list(elements=[bytes(900)] * 12), 0
    receipts = [[KEY, RECEIPT, UNDO], [THIRD, RECEIPT, op.encode_operations([[op.SORTED_ADD, 0, 1.5, b"member"]])]]
    rows = [1, FLOOR_MS, 5, [value, string(OTHER, b"v", 9)], pages, receipts]
    for _ in range(100):
        kv = Closed()
        for _ in range(rng.choice([1, 2])):
            accepted += (
                kv.send(wire.RESTORE_ROWS, *(fields if type(fields := changed(rng, rows)) is list else []))[0] == OK
            )
        clear = changed(rng, [1, SHARD, b"z", b"a", 1, [0]])
        kv.send(wire.RESTORE_CLEAR, *(clear if type(clear) is list else []))
        kv.open()
        kv.pass_time(10)
        with suppress(RaftKVError):
            kv.elements()
        for operation in ([op.LIST_POP, 0, 3], [op.LIST_PUSH, 0, b"x"], [op.LIST_TRIM, 0, 1], [op.DELETE]):
            kv.group.run(kv.command(KEY, operation))
        kv.reap_all()
    assert accepted > 40
