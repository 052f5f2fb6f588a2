"""Bulk writes that fail or are cancelled halfway, on a scripted cluster in virtual time; and `BatchWriter`'s window."""

import asyncio

import pytest

import raftkv
from raftkv.client import batches
from raftkv.protocol.messages import Verb
from tests.client.fakes import drop, refusing, with_cluster
from tests.client.txn_fakes import SHARDS, TxnCluster, key_at
from tests.virtual import run_virtual

A, B = key_at(0), key_at(1)  # at groups 1 and 2
BULK_CALLS = pytest.mark.parametrize(
    ("name", "argument", "result"),
    [("put_many", {A: b"new", B: b"new"}, b"new"), ("delete_prefix", b"k", None)],
)


def on_writes(rule):
    return lambda asked: asked.verb in (Verb.TXN, Verb.WRITE) and rule(asked)


def with_old_values(test):
    async def run(cluster):
        async with raftkv.connect_async(cluster.addresses) as kv:
            await kv.put_many({A: b"old", B: b"old"})
            await test(cluster, kv)

    with_cluster(run, TxnCluster, shards=SHARDS, with_coordinators=False)


@BULK_CALLS
@pytest.mark.parametrize("rule", [drop, refusing(raftkv.Unavailable("no quorum")), refusing(raftkv.Locked(bytes(16)))])
def test_failure_halfway_is_an_unknown_outcome(name, argument, result, rule):
    async def run(cluster, kv):
        cluster.everywhere(2, on_writes(rule))
        with pytest.raises(raftkv.OutcomeUnknown, match=f"part of {name} ") as raised:
            await getattr(kv, name)(argument)
        assert raised.type is raftkv.OutcomeUnknown and isinstance(raised.value.__cause__, raftkv.RaftKVError)
        assert (cluster.value(A), cluster.value(B)) == (result, b"old")
        for server in cluster.groups[2]:
            server.rules.clear()
        await getattr(kv, name)(argument)
        assert cluster.value(B) == result

    with_old_values(run)


@pytest.mark.parametrize("error", [raftkv.Conflict([B]), raftkv.Aborted("why"), raftkv.CommitUnknown(bytes(16), "why")])
def test_advice_for_one_batch_is_not_passed_on(error):
    with pytest.raises(raftkv.OutcomeUnknown) as raised, batches.BulkWrite("put_many") as bulk:
        bulk.has_begun = True
        raise error
    assert "nothing was written" not in str(raised.value) and "to determine the outcome" not in str(raised.value)


@BULK_CALLS
def test_failure_before_the_first_write_is_a_timeout(name, argument, result):
    async def run(cluster):
        cluster.everywhere(0, drop)
        async with raftkv.connect_async(cluster.addresses) as kv:
            with pytest.raises(raftkv.Timeout):
                await getattr(kv, name)(argument)

    with_cluster(run)


@BULK_CALLS
def test_cancellation_is_reported_and_leaves_no_task(name, argument, result):
    async def run(cluster, kv):
        cluster.everywhere(2, on_writes(drop))
        task = asyncio.create_task(getattr(kv, name)(argument))
        await asyncio.sleep(1)
        assert kv.unsettled_writes(task) == [name]
        task.cancel()
        await asyncio.wait([task])
        sent = cluster.asked(Verb.TXN) + cluster.asked(Verb.WRITE)
        await asyncio.sleep(60)
        assert (
            task.cancelled()
            and not kv.unsettled_writes()
            and cluster.asked(Verb.TXN) + cluster.asked(Verb.WRITE) == sent
        )
        assert cluster.value(A) == result

    with_old_values(run)


@BULK_CALLS
def test_locked_key_is_written_once_it_is_released(name, argument, result):
    async def run(cluster, kv):
        async with kv.transaction() as txn:
            await txn.lock(B)
            await asyncio.sleep(2)  # so that this transaction is the older one, which keeps its lock
            cluster.tick(2000)
            task = asyncio.create_task(getattr(kv, name)(argument))
            await asyncio.sleep(1)
            assert not task.done() and cluster.value(B) == b"old"
        await task
        assert cluster.value(B) == result

    with_old_values(run)


def test_chunks_read_a_bounded_amount_ahead(monkeypatch):
    monkeypatch.setattr(batches, "CHUNK_BYTES", 100)
    pairs = iter([(b"k", b"v" * 49)] * 5)
    assert len(next(batches.chunks(pairs))) == 2
    assert len(list(pairs)) == 3


def test_batches_of_many_shards_are_stored_concurrently(monkeypatch):
    monkeypatch.setattr(batches, "IN_FLIGHT", 100)

    async def run():
        writer = batches.BatchWriter(lambda records: asyncio.sleep(1), shards=1024)
        started = asyncio.get_running_loop().time()
        for number in range(300):
            await writer.add(number, b"%d" % number, 1)
        await writer.finish()
        assert writer.last == 299
        assert asyncio.get_running_loop().time() - started < 10  # round trips

    run_virtual(run())
