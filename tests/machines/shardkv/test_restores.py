"""A restore closes empty shards, fills them, and reopens them with all of its keys or none."""

from __future__ import annotations

import random
from typing import Any

import pytest

from raftkv.machines.results import BAD_REQUEST, EXPIRED, OK, UNAVAILABLE, WRONG_GROUP
from raftkv.machines.revisions import revision_after
from raftkv.machines.shard_map import ShardMap
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.machines.slots import shard_of
from raftkv.machines.txids import make_txid
from raftkv.protocol.errors import WrongGroup
from tests import wire as op
from tests.machines.controller.restore_rig import BACKUP, FLOOR_MS, Restoring
from tests.machines.streams import spoil
from tests.machines.support import Client, Replica, config_command, kv_replica, one_group, read_key

VERSION = 1 << 41
CLOSE = [op.RESTORE_CLOSE, 1, 1, FLOOR_MS]
FILL = [op.RESTORE_FILL, 1, [[b"stays", b"s", 0], [b"goes", b"g", 5_000]]]
OPEN = [op.RESTORE_OPEN, 1, True]


def group(*commands: list[Any], config: ShardMap | None = None) -> Replica[KvMachine]:
    """A group that has applied the commands, and has been restarted after each."""
    replica = kv_replica(config=config)
    replica.machine.set_cluster_version(1)
    for command in commands:
        assert replica.run_one(command)[0] == OK
        replica.machine.load(replica.engine)
    return replica


def get(replica: Replica[KvMachine], key: bytes) -> tuple[Any, ...]:
    return read_key(replica.machine, replica.engine, shard_of(key, 10), key)


def test_shards_are_not_served_during_a_restore() -> None:
    replica = group(CLOSE, FILL, CLOSE, FILL)
    assert replica.run_one(Client(1).command(op.PUT, b"k", b"v", None))[0] == WRONG_GROUP
    assert replica.run_one(config_command(one_group(num=2)))[0] == UNAVAILABLE
    assert replica.machine.placement.awaited_shards() == []
    with pytest.raises(WrongGroup):
        get(replica, b"stays")
    replica.run(OPEN)
    assert get(replica, b"stays") == (b"s", VERSION)


def test_a_group_is_loading_only_while_it_is_closed() -> None:
    histories = [[], [CLOSE], [CLOSE, FILL], [CLOSE, FILL, OPEN], [CLOSE, FILL, [op.RESTORE_OPEN, 1, False]]]
    assert [group(*commands).machine.is_loading() for commands in histories] == [False, True, True, False, False]


def test_a_restore_does_not_consume_the_time_to_live_of_keys() -> None:
    replica = group(CLOSE, FILL)
    replica.tick(7_200_000)
    replica.run(OPEN)
    replica.tick(4_999)
    assert get(replica, b"goes")[:3] == (b"g", VERSION, 1)
    replica.tick(1)
    assert get(replica, b"goes")[0] is None
    assert replica.run_one([op.PURGE, shard_of(b"goes", 10), 10]) == [OK, 1]


def test_requests_and_txids_from_before_the_restore_are_expired() -> None:
    replica = group(CLOSE, FILL, OPEN)
    assert replica.run_one(Client(1, timestamp_ms=FLOOR_MS - 1).command(op.PUT, b"k", b"v", None))[0] == EXPIRED
    assert replica.machine.participants.is_expired(replica.machine.shards.serving[0], make_txid(FLOOR_MS - 1, bytes(8)))
    _, version = replica.run_one(Client(2, timestamp_ms=FLOOR_MS).command(op.PUT, b"k", b"v", None))
    assert VERSION < version < revision_after(FLOOR_MS + 1)


def test_delayed_restore_commands_have_no_effect() -> None:
    replica = group(CLOSE, FILL, OPEN)
    rows = dict(replica.engine.rows)
    assert [code for code, _ in replica.run(CLOSE, FILL, [op.RESTORE_OPEN, 1, False])] == [BAD_REQUEST, BAD_REQUEST, OK]
    assert replica.engine.rows == rows


def test_a_cancelled_restore_leaves_no_rows() -> None:
    replica = group(CLOSE, FILL, [op.RESTORE_OPEN, 1, False])
    assert not [key for key in replica.engine.rows if key.startswith(b"s")]
    assert replica.machine.keyspace.expiry.next_due() is None
    assert replica.run_one(CLOSE)[0] == BAD_REQUEST
    assert replica.run_one(Client(1).command(op.PUT, b"k", b"v", None)) == [OK, 1]


def test_a_group_with_a_key_stays_open() -> None:
    replica = group(Client(1).command(op.PUT, b"k", b"v", None))
    assert replica.run_one(CLOSE) == [OK, False]
    assert get(replica, b"k") == (b"v", 1)


def test_a_group_waits_for_its_migrations_and_rejects_other_groups_keys() -> None:
    elsewhere = ShardMap(1, (2,) * 10, {1: ("a:1",), 2: ("b:1",)})
    awaiting = group(config_command(one_group(num=2)), config=elsewhere)
    assert awaiting.run_one([op.RESTORE_CLOSE, 1, 2, FLOOR_MS])[0] == UNAVAILABLE
    assert group(CLOSE, config=elsewhere).run_one(FILL) == [BAD_REQUEST, "a key does not belong to this group"]


@pytest.mark.long
def test_malformed_restore_commands_never_raise() -> None:
    rng = random.Random(1)
    for _ in range(150):
        replica, controllers = group(CLOSE), Restoring()
        commands = [spoil(rng, command) for command in (CLOSE, FILL, OPEN)]
        results = replica.run(*(each for each in commands if _is_still(each, CLOSE[0], FILL[0], OPEN[0])))
        for fields in ((op.RESTORE_MARK, 1, b""), (op.RESTORE_END, 1, True), (op.RESTORE_BEGIN, BACKUP, 1)):
            command = spoil(rng, controllers.client.command(*fields, shard=-1))
            results += controllers.run(command) if _is_still(command, fields[0]) else []
        assert all(type(result[0]) is int for result in results)


def _is_still(command: Any, *numbers: Any) -> bool:
    return type(command) is list and bool(command) and command[0] in numbers
