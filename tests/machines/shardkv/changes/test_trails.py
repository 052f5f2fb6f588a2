"""Trails name every changed value, page and receipt, or else end. Reading one gives the rows' present state."""

from __future__ import annotations

from typing import Any

import msgpack
import msgspec
import pytest

from raftkv.machines.collections import operations as op
from raftkv.machines.results import BAD_REQUEST, OK
from raftkv.machines.rows import pack_value
from raftkv.machines.shardkv.changes import trail_reads
from raftkv.machines.shardkv.changes.trail_reads import items_from, read_trails
from raftkv.machines.shardkv.keys import clearing
from raftkv.machines.shardkv.keys.receipts import RECEIPT_MS
from raftkv.protocol import typed
from raftkv.protocol.cluster_versions import TRAILS_VERSION
from raftkv.protocol.replies.trails import Changes, TrailPages, chain_id
from raftkv.protocol.requests.reads import TRAIL_PAGE_BYTES_MAX, ReadTrails
from raftkv.salvage.holes import Holes
from raftkv.salvage.uncertainty import UncertainMachine
from tests import wire
from tests.machines.collections.group import KEY, MANY, OTHER, THIRD, Kv
from tests.machines.shardkv.move_rig import KEYS, SHARD, Group, owned_by
from tests.machines.streams import SHARDS, known_commands, kv_entries, new_kv
from tests.machines.support import Client, config_command, one_group

EARLIER, CHAIN, LATER = map(chain_id, (1, 2, 3))
RECEIPT = b"r" * 16
ITEM_BYTES = 2 + 1 + len(KEY)


class Recording(Kv):
    """A shard whose trail begins at position 1."""

    def __init__(self, bytes_max: int = 1 << 20) -> None:
        super().__init__(TRAILS_VERSION)
        assert self.set(CHAIN, bytes_max) == [OK, 1]

    def set(self, chain: bytes, bytes_max: int = 1 << 20) -> list[Any]:
        return self.run(wire.SET_TRAIL, chain, bytes_max, shard=SHARD)

    def trim(self, position: int, chain: bytes = CHAIN) -> list[Any]:
        return self.run(wire.TRIM_TRAIL, chain, position, shard=SHARD)

    def put(self, key: bytes = KEY, value: bytes = b"v") -> bytes:
        """Return the key's row."""
        return pack_value(self.run(wire.PUT, key, value, None)[1], value, 0)

    def items(self, position: int = 1) -> list[bytes]:
        return list(items_from(self.group.engine, self.shard, position))

    def read(self, position: int = 1, budget: int = TRAIL_PAGE_BYTES_MAX, chain: bytes = CHAIN) -> Any:
        """Return the next position and the changes; None if the trail doesn't continue from there."""
        request, machine = ReadTrails(0, SHARD, chain, [(SHARD, position)], budget), self.machine
        reply = typed.decode(TrailPages, read_trails(machine.shards, machine.collections, self.group.engine, request))
        if reply.broken:
            assert (reply.broken, reply.pages) == ([SHARD], [])
            return None
        (page,) = reply.pages
        return page.position, msgspec.msgpack.decode(page.changes, type=Changes) if page.changes else Changes()


def test_the_stored_rows() -> None:
    kv = Recording(1000)
    kv.group.run(*(kv.client.command(wire.PUT, key, b"v", None) for key in (OTHER, KEY, OTHER)))
    items = b"".join((1 + len(key)).to_bytes(2) + b"k" + key for key in sorted([KEY, OTHER]))
    assert kv.rows(b"w") == {b"w": msgpack.packb([CHAIN, 1, 1000]), b"w" + (1 + len(items)).to_bytes(8): items}


def test_a_read_returns_the_present_state_of_the_named_rows() -> None:
    kv = Recording()
    kv.put(KEY)
    kv.put(OTHER, b"old")
    row = kv.put(OTHER, b"new")
    kv.run(wire.DELETE, KEY)
    kv.run(wire.DELETE, THIRD)
    assert kv.items() == [b"k" + key for key in (KEY, OTHER, OTHER, KEY)]
    end = 1 + sum(2 + len(item) for item in kv.items())
    assert kv.read() == (end, Changes(values={KEY: None, OTHER: row}))
    assert kv.read(end) == (end, Changes())
    assert kv.read(end + 1) is kv.read(0) is kv.read(chain=LATER) is None


def test_commits_expiry_and_requeued_receipts_are_recorded() -> None:
    kv = Recording()
    txid = kv.prepare([KEY, [b"v", 5, 0]])
    assert kv.items() == []
    kv.decide(txid)
    kv.operate(OTHER, [op.LIST_PUSH, 0, b"a"], [op.LIST_TAKE, 0, RECEIPT])
    position, changes = kv.read()
    assert changes.values[KEY] == kv.rows(b"k")[b"k" + KEY]
    assert changes.receipts == {RECEIPT + OTHER: msgpack.packb([OTHER, [op.LIST_PUSH, 0, b"a"]])}
    kv.pass_time(RECEIPT_MS)
    assert kv.read(position)[1] == Changes(
        [], {KEY: None, OTHER: kv.rows(b"k")[b"k" + OTHER]}, {}, {RECEIPT + OTHER: None}
    )


def test_pages_come_with_their_key_unless_their_collection_is_gone() -> None:
    kv = Recording()
    kv.operate(KEY, [op.LIST_PUSH, 0, *MANY])
    stored = {int.from_bytes(suffix[-8:]): page for suffix, page in kv.rows(b"x").items()}
    assert len(stored) > 1 and kv.read()[1].pages[KEY].rows == stored
    kv.operate(KEY, [op.DELETE])
    assert kv.read()[1] == Changes(values={KEY: None})
    kv.reap_all()
    assert kv.read()[1] == Changes(values={KEY: None})


@pytest.mark.parametrize(("prefix", "span"), [(b"key-", (b"key-", b"key.")), (b"", (b"", None))])
def test_a_range_delete_is_one_item(prefix: bytes, span: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(clearing, "FEW_KEYS_MAX", 1)
    kv = Recording()
    kv.put(KEY)
    kv.put(OTHER)
    position, _ = kv.read()
    clear = kv.client.command(wire.CLEAR, prefix, b"", shard=SHARD)
    kv.group.run(clear, kv.client.command(wire.PUT, THIRD, b"v", None))
    assert kv.read(position)[1] == Changes([span], {THIRD: kv.rows(b"k")[b"k" + THIRD]})


def test_a_read_resumes_within_a_row(monkeypatch: pytest.MonkeyPatch) -> None:
    kv, keys = Recording(), sorted(KEY + b"{%s}" % KEY + bytes([number]) * 1000 for number in range(20))
    kv.commit(*([key, b"v"] for key in keys))
    assert len(kv.rows(b"w")) == 1 + 3
    for budget, reply_bytes in ((1, 1 << 20), (TRAIL_PAGE_BYTES_MAX, 1)):
        monkeypatch.setattr(trail_reads, "REPLY_BYTES_MAX", reply_bytes)
        position = 1
        for key in keys:
            assert kv.trim(position if reply_bytes == 1 else 1)[0] == OK
            position, changes = kv.read(position, budget)
            assert list(changes.values) == [key]
        assert position == kv.shard.trail.end


def test_positions_survive_restarts_and_migrations() -> None:
    kv = Recording()
    for count, event in enumerate([kv.restart, kv.migrate, kv.restart, lambda: kv.trim(kv.shard.trail.end)], 1):
        position = kv.shard.trail.end
        row = kv.put(KEY, b"%d" % count)
        event()
        kv.restart()
        assert kv.shard.trail.end >= position + ITEM_BYTES
        assert kv.read(position) == (None if count == 4 else (kv.shard.trail.end, Changes(values={KEY: row})))
    assert list(kv.rows(b"w")) == [b"w"]


def test_the_entry_that_freezes_a_shard_is_recorded_and_reaches_the_change_list() -> None:
    kv = Recording()
    kv.put()
    kv.group.take(2, 2)
    list_id = kv.group.start_list(2, 2)[1]
    kv.trim(1 + ITEM_BYTES)
    results = kv.group.run(kv.client.command(wire.PUT, KEY, b"w", None), [wire.EXPORT_ASK, SHARD, 2, 2, 1, list_id, 99])
    end = 1 + 2 * ITEM_BYTES
    assert [result[0] for result in results] == [OK, OK] and kv.machine.shards.trails.positions() == [
        (SHARD, CHAIN, end)
    ]
    assert {suffix[9:] for suffix in kv.rows(b"d")} >= {b"w", b"w" + end.to_bytes(8), b"k" + KEY}
    kv.group.release(2, 2)
    assert kv.machine.shards.trails.positions() == []


def test_a_trail_that_outgrows_its_limit_deletes_itself_and_writes_go_on() -> None:
    kv = Recording(2 * ITEM_BYTES)
    for _ in range(2):
        kv.put()
    assert kv.trim(1 + ITEM_BYTES) == [OK, 1 + ITEM_BYTES]
    kv.put()
    assert kv.read(1) is None and kv.read(1 + ITEM_BYTES)[0] == 1 + 3 * ITEM_BYTES
    for value in (b"overflows", b"later"):
        kv.put(KEY, value)
        assert kv.get().value == value and list(kv.rows(b"w")) == [b"w"]
        assert not any(kv.read(position) for position in range(6 * ITEM_BYTES))
        kv.restart()
    kv.set(CHAIN)
    assert kv.machine.shards.trails.positions() == [], "a repeated command must not revive the chain"
    assert kv.set(LATER) == [OK, 3 + 4 * ITEM_BYTES]


def test_delayed_commands_have_no_effect() -> None:
    kv = Recording()
    kv.put()
    kv.put()
    kv.trim(1 + ITEM_BYTES)
    rows, end = kv.rows(b"w"), kv.shard.trail.end
    assert kv.set(EARLIER)[0] == kv.set(EARLIER, 0)[0] == BAD_REQUEST
    for result in (kv.set(CHAIN), kv.trim(1), kv.trim(end + 1), kv.trim(end, EARLIER), kv.trim(end, LATER)):
        assert result == [OK, 1 + ITEM_BYTES]
    assert kv.rows(b"w") == rows
    assert kv.set(LATER, 0) == [OK, end + 1] and kv.set(CHAIN)[0] == BAD_REQUEST and list(kv.rows(b"w")) == [b"w"]


def test_a_thawed_shard_ends_its_trail_and_refuses_the_chains_from_before_the_loss() -> None:
    kv = Recording()
    kv.put()
    kv.group.take(2, 2)
    assert kv.group.freeze(2, 2, kv.group.start_list(2, 2)[1]) == [OK]
    assert kv.group.run_one([wire.CONFIG_LOST, owned_by(3, 1).encode(), 50, [2], [], [[SHARD, 1]]])[0] == OK
    assert kv.get().value == b"v" and kv.read() is None and list(kv.rows(b"w")) == [b"w"]
    assert kv.run(wire.SET_TRAIL, chain_id(50, b"\xff" * 8), 99, shard=SHARD, timestamp_ms=50)[0] == BAD_REQUEST
    assert kv.run(wire.SET_TRAIL, chain_id(51, b"\x01" * 8), 99, shard=SHARD, timestamp_ms=50)[0] == OK


def test_a_restore_ends_the_trail() -> None:
    kv = Recording()
    kv.group.run([wire.RESTORE_CLOSE, 1, 1, 99], [wire.RESTORE_FILL, 1, [[KEY, b"v", 0]]], [wire.RESTORE_OPEN, 1, True])
    assert kv.get().value == b"v" and kv.read() is None and kv.machine.shards.trails.positions() == []


def test_salvage_records_nothing() -> None:
    kv = Recording()
    kv.group.machine = UncertainMachine(1, kv.group.engine, Holes(), False)
    kv.machine.set_cluster_version(TRAILS_VERSION)
    kv.run(wire.PUT, KEY, b"v", None)
    kv.set(LATER)
    kv.run(wire.PUT, OTHER, b"v", None)
    assert len(kv.rows(b"k")) == 2 and list(kv.rows(b"w")) == [b"w"] and kv.machine.shards.trails.positions() == []


def test_the_commands_need_cluster_version_6() -> None:
    group, client = Group(1, 1), Client(1)
    group.machine.set_cluster_version(TRAILS_VERSION - 1)
    group.run([wire.RESTORE_CLOSE, 1, 1, 99])
    rows = dict(group.engine.rows)
    results = group.run(
        client.command(wire.SET_TRAIL, CHAIN, 99, shard=SHARD),
        client.command(wire.TRIM_TRAIL, CHAIN, 1, shard=SHARD),
        [wire.RESTORE_ROWS, 1, 1, 99, 1, [[KEYS[0], b"v", 0, 0]], [], []],
        [wire.RESTORE_CLEAR, 1, 1, SHARD, b"", None, 1, [0]],
    )
    assert all("requires cluster version 6" in text for _, text in results) and group.engine.rows == rows


@pytest.mark.parametrize("bytes_max", [300, 1 << 20])
def test_trails_change_no_result_and_no_other_row(bytes_max: int) -> None:
    plain, followed = new_kv(), new_kv()
    for replica, limit in ((plain, 0), (followed, bytes_max)):
        replica.machine.set_cluster_version(TRAILS_VERSION)
        replica.run(config_command(one_group()))
        replica.run(*(Client(99).command(wire.SET_TRAIL, CHAIN, limit, shard=shard) for shard in range(SHARDS)))
    for entry in kv_entries(1, 60, TRAILS_VERSION):
        results = [each.apply(entry, known_commands(each.machine, entry)) for each in (plain, followed)]
        assert results[0] == results[1]
    differing = {key for key, _ in plain.engine.rows.items() ^ followed.engine.rows.items()}
    assert {key[15:16] for key in differing if key.startswith(b"s")} - {b"d"} == {b"w"}
    assert all(key.endswith(b"x") for key in differing if not key.startswith(b"s")), "only the sizes of change lists"


def test_no_row_is_written_while_no_trail_is_set() -> None:
    replica = new_kv()
    replica.machine.set_cluster_version(TRAILS_VERSION)
    for entry in kv_entries(2, 60, TRAILS_VERSION):
        replica.apply(entry, known_commands(replica.machine, entry))
    kinds = {key[15:16] for key in replica.engine.rows if key.startswith(b"s")}
    assert b"k" in kinds and b"w" not in kinds
