"""SET: a PUT without a session, for the Redis gateway, which never sends a command twice."""

from __future__ import annotations

import random

import pytest

from raftkv.machines.commands.keys import ShardWrite
from raftkv.machines.rows import KIND_SESSION
from raftkv.machines.slots import shard_of
from raftkv.machines.txids import make_txid
from raftkv.protocol import errors
from raftkv.protocol.cluster_versions import PRESENT
from tests.machines.support import Client, kv_replica, one_group
from tests.wire import PUT, PUT_EXPIRING, SET, TXN_PREPARE

KEY = b"k"
SHARD = shard_of(KEY, 10)


@pytest.mark.parametrize("seed", range(5))
def test_set_writes_the_same_rows_as_put_except_the_session(seed: int) -> None:
    rng = random.Random(seed)
    by_set, by_put, client = kv_replica(), kv_replica(), Client(1)
    by_set.machine.set_cluster_version(PRESENT.highest)
    for step in range(60):
        key, value, ttl_ms = b"%d" % rng.randrange(9), b"%d" % step, rng.choice([0, 0, 50])
        shard = shard_of(key, 10)
        put = (
            client.command(PUT_EXPIRING, key, value, None, ttl_ms, 0)
            if ttl_ms
            else client.command(PUT, key, value, None)
        )
        assert by_set.run_one([SET, shard, key, value, ttl_ms, 0]) == by_put.run_one(put)
        if step % 7 == 0:
            by_set.tick(20)
            by_put.tick(20)
    sessions = {row for row in by_put.engine.rows if client.client_id in row}
    assert sessions
    assert all(KIND_SESSION in row for row in sessions)
    assert by_set.engine.rows == {key: row for key, row in by_put.engine.rows.items() if key not in sessions}


def test_set_is_refused_at_cluster_version_0_and_from_clients() -> None:
    replica = kv_replica()
    command = [SET, SHARD, KEY, b"v", 0, 0]
    assert replica.run_one(command)[0] == errors.BadRequest.code
    replica.machine.set_cluster_version(PRESENT.highest)
    with pytest.raises(errors.BadRequest, match="may not be sent"):
        replica.validate(command, ShardWrite)
    assert replica.run_one(command) == [0, 1]


def test_set_is_refused_for_a_locked_key_and_at_the_wrong_group() -> None:
    replica = kv_replica()
    replica.machine.set_cluster_version(PRESENT.highest)
    txid = make_txid(5, b"entropy8")
    assert replica.run_one([TXN_PREPARE, txid, 1, 1, [[SHARD, [], [[KEY, b"t"]]]]])[0] == 0
    assert replica.run_one([SET, SHARD, KEY, b"v", 0, 0]) == [errors.Locked.code, txid]
    elsewhere = kv_replica(2, config=one_group(1))
    elsewhere.machine.set_cluster_version(PRESENT.highest)
    assert elsewhere.run_one([SET, SHARD, KEY, b"v", 0, 0]) == [errors.WrongGroup.code, 1, 1]


@pytest.mark.parametrize(
    "malformed",
    [[SHARD, KEY, b"v", 0], [SHARD, KEY, b"v", 5, 5], [SHARD, KEY, b"v", None, 0], [SHARD, KEY, b"v", 0, -1],
     [SHARD, KEY, "v", 0, 0], [SHARD + 1, KEY, b"v", 0, 0], [None, KEY, b"v", 0, 0], [SHARD, None, b"v", 0, 0]],
)  # fmt: skip
def test_a_malformed_set_changes_nothing(malformed: list[object]) -> None:
    replica = kv_replica()
    replica.machine.set_cluster_version(PRESENT.highest)
    rows = dict(replica.engine.rows)
    assert replica.run_one([SET, *malformed])[0] == errors.BadRequest.code
    assert replica.engine.rows == rows
