"""Values that expire, as the SDK writes and shows them: by the time of the groups' logs, which the test moves on."""

from __future__ import annotations

import copy
import math
import pickle

import pytest

from raftkv.client.values import ExpiringValue, Value
from raftkv.protocol.errors import BadRequest, Conflict, VersionMismatch
from tests.client.txn_fakes import A, B, C, TxnCluster, client, key_at, with_txn_cluster
from tests.wire import PURGE


def pass_by(cluster: TxnCluster, time_ms: int) -> None:
    for machine in cluster.machines.values():
        machine.tick(time_ms)


def test_a_value_says_how_long_it_has() -> None:
    async def run(cluster: TxnCluster) -> None:
        async with client(cluster) as kv:
            version = await kv.put(A, b"1", ttl_s=1.5)
            found = await kv.get(A)
            assert found == Value(b"1", version)
            assert found is not None and found.ttl_s == 1.5
            pass_by(cluster, 500)
            assert await kv.put(A, b"2", if_version=version, expires_ms=found.expires_ms) == version + 1
            found = await kv.get(A)
            assert found is not None and found.ttl_s == 1.0
            await kv.append(A, b"3")
            pass_by(cluster, 1_000)
            assert await kv.get(A) is None
            with pytest.raises(VersionMismatch):
                await kv.put(A, b"4", if_version=version + 2, ttl_s=1)
            await kv.put(A, b"4", if_version=0)
            found = await kv.get(A)
            assert found is not None and found.ttl_s is None and found.expires_ms is None

    with_txn_cluster(run)


def test_another_expiry_for_a_value_that_is_there() -> None:
    async def run(cluster: TxnCluster) -> None:
        async with client(cluster) as kv:
            version = await kv.put(A, b"1")
            assert await kv.expire(A, 1.5, if_version=version) == version + 1
            found = await kv.get(A)
            assert found is not None and (found.value, found.ttl_s) == (b"1", 1.5)
            assert await kv.expire(A, None) == version + 2
            found = await kv.get(A)
            assert found is not None and found.ttl_s is None
            for key, expected in ((A, version), (B, None)):
                with pytest.raises(VersionMismatch):
                    await kv.expire(key, 1, if_version=expected)
            with pytest.raises(BadRequest, match="more than 0"):
                await kv.expire(A, 0)

    with_txn_cluster(run)


def test_a_transaction_keeps_an_absent_key_while_others_expire() -> None:
    async def run(cluster: TxnCluster) -> None:
        async with client(cluster) as kv:
            other = key_at(0, 1)  # of the shard of A
            await kv.put(other, b"v", ttl_s=1)
            txn = await kv.transaction().begin()
            await txn.lock(A)
            pass_by(cluster, 1_000)
            for machine in cluster.machines.values():
                for shard in machine.machine.keyspace.expiry.due_shards(machine.timestamp_ms):
                    assert machine.run_one([PURGE, shard, 10]) == [0, 1]
            assert await txn.get(A) is None
            await txn.put(A, b"1")
            await txn.commit()
            assert cluster.value(other) is None and cluster.value(A) == b"1"

    with_txn_cluster(run)


def test_in_a_transaction() -> None:
    async def run(cluster: TxnCluster) -> None:
        async with client(cluster) as kv:
            await kv.put(A, b"1", ttl_s=1)
            async with kv.transaction() as txn:
                await txn.append(A, b"2")
                await txn.put(B, b"3", ttl_s=2)
                await txn.put(C, b"4", ttl_s=3)  # at the other group
                await txn.append(C, b"5")
                left = [found.ttl_s for found in [await txn.get(key) for key in (A, B, C)] if found]
                assert left == [1, 2, 3]
            pass_by(cluster, 400)
            found = [await kv.get(key) for key in (A, B, C)]
            assert [(it.value, it.ttl_s) for it in found if it] == [(b"12", 0.6), (b"3", 1.6), (b"45", 2.6)]
            txn = await kv.transaction().begin()
            await txn.get(A)
            await txn.put(B, b"x")
            pass_by(cluster, 600)
            with pytest.raises(Conflict):
                await txn.commit()

    with_txn_cluster(run)


def test_what_is_no_time() -> None:
    async def run(cluster: TxnCluster) -> None:
        async with client(cluster) as kv:
            for ttl_s in (0, -1, math.nan):
                with pytest.raises(BadRequest):
                    await kv.put(A, b"1", ttl_s=ttl_s)
            with pytest.raises(BadRequest):
                await kv.put(A, b"1", ttl_s=1, expires_ms=5)
            with pytest.raises(BadRequest):
                await kv.put(A, b"1", expires_ms=0)
            await kv.put(A, b"1", ttl_s=math.inf)
            await kv.put(A, b"1", ttl_s=1e-9)
            found = await kv.get(A)
            assert isinstance(found, ExpiringValue) and found.ttl_s == 0.001

    with_txn_cluster(run)


def test_a_value_that_expires_can_be_copied_and_sent() -> None:
    found = ExpiringValue(b"v", 7, 1.5, 123)
    for again in (copy.copy(found), copy.deepcopy(found), pickle.loads(pickle.dumps(found))):
        assert (again, again.ttl_s, again.expires_ms) == (found, 1.5, 123)
