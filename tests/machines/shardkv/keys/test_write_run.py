"""WRITE_RUN: a Redis pipeline's writes, which are applied all together or not at all."""

from __future__ import annotations

from typing import Any

import pytest

from raftkv.machines.commands.keys import CHECK, EXTEND, REMOVE, SET_TTL, STORE, ShardWrite
from raftkv.machines.slots import shard_of
from raftkv.machines.txids import make_txid
from raftkv.protocol import errors
from raftkv.protocol.cluster_versions import FLOOR, PRESENT
from tests.machines.support import Client, kv_replica, one_group
from tests.wire import APPEND, DELETE, EXPIRE_IF, RETAIN, SET, TXN_PREPARE, WRITE_RUN

TXID = make_txid(5, b"entropy8")


def step(key: bytes, action: int = STORE, if_version: int | None = None, ttl_ms: int = 0) -> list[Any]:
    return [shard_of(key, 10), key, if_version, action, b"v", ttl_ms, 0]


def current(**options: Any) -> Any:
    replica = kv_replica(**options)
    replica.machine.set_cluster_version(PRESENT.highest)
    return replica


def test_a_run_leaves_the_same_rows_and_journals_as_single_writes() -> None:
    by_run, singly, client = current(), current(), Client(1)
    rules = [client.command(RETAIN, b"", 1_000, False, shard=shard) for shard in range(10)]
    by_run.run(*rules)
    singly.run(*rules)
    steps = [step(b"a"), step(b"b", ttl_ms=70), step(b"a", EXTEND), step(b"a", SET_TTL, ttl_ms=50), step(b"c", CHECK)]
    assert by_run.run_one([WRITE_RUN, [*steps, step(b"c", REMOVE), step(b"b", REMOVE)]]) == [0, [6]]
    singly.run(
        [SET, shard_of(b"a", 10), b"a", b"v", 0, 0],
        [SET, shard_of(b"b", 10), b"b", b"v", 70, 0],
        client.command(APPEND, b"a", b"v"),
        client.command(EXPIRE_IF, b"a", None, 50),
        client.command(DELETE, b"b"),
    )
    found, expected = (
        {key: row for key, row in each.engine.rows.items() if client.client_id not in key} for each in (by_run, singly)
    )
    assert found == expected


@pytest.mark.parametrize(
    ("last", "refusal"),
    [
        (step(b"held"), errors.Locked),
        (step(b"held", CHECK, 0), errors.Locked),
        (step(b"b", STORE, 9), errors.VersionMismatch),
        (step(b"b", CHECK, 9), errors.VersionMismatch),
        (step(b"b", SET_TTL + 1), errors.BadRequest),
        ([shard_of(b"b", 10) ^ 1, b"b", None, STORE, b"v", 0, 0], errors.BadRequest),
        ([shard_of(b"b", 10), b"b", None, STORE, b"v", 5, 5], errors.BadRequest),
    ],
)
def test_a_refused_step_refuses_the_whole_run(last: list[Any], refusal: type[errors.RaftKVError]) -> None:
    replica = current()
    assert replica.run_one([TXN_PREPARE, TXID, 1, 1, [[shard_of(b"held", 10), [], [[b"held", b"t"]]]]])[0] == 0
    rows = dict(replica.engine.rows)
    assert replica.run_one([WRITE_RUN, [step(b"a"), last]])[0] == refusal.code
    assert replica.engine.rows == rows


def test_a_run_is_refused_at_the_wrong_group_below_its_cluster_version_and_from_clients() -> None:
    command = [WRITE_RUN, [step(b"a")]]
    assert current(gid=2, config=one_group(1)).run_one(command)[0] == errors.WrongGroup.code
    replica = current()
    with pytest.raises(errors.BadRequest, match="may not be sent"):
        replica.validate(command, ShardWrite)
    replica.machine.set_cluster_version(FLOOR.number)
    assert replica.run_one(command)[0] == errors.BadRequest.code
