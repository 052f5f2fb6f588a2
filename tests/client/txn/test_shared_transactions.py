"""Several tasks or threads in one transaction or snapshot."""

import asyncio
import sys
import threading
from contextlib import nullcontext, suppress

import pytest

from raftkv.client.blocking.clients import SyncRaftKV
from raftkv.client.kv import RaftKV
from raftkv.client.txn.core import TxnPhase
from raftkv.client.txn.transaction import Transaction
from raftkv.protocol.errors import Aborted, BadRequest, Conflict, RaftKVError
from raftkv.protocol.messages import Verb
from tests.acceptance.kv_rig import Rig
from tests.client.fakes import drop
from tests.client.served import Held
from tests.client.threads import start as in_thread
from tests.client.txn_fakes import key_at, with_txn_cluster
from tests.waiting import HANG_S, wait_until

A, B, C = key_at(0), key_at(2), key_at(1)


@pytest.fixture
def run():
    with Rig(1, 1, groups=2, shards=4, coordinators=1) as rig:
        rig.sleep(3)
        clerk = rig.clerk()
        yield lambda test: clerk.do(test(clerk.kv))


def on_fakes(test):
    async def run(cluster):
        async with RaftKV(cluster.addresses) as kv:
            await test(cluster, kv)

    with_txn_cluster(run)


async def overtaken(txn, call, meanwhile):
    """Run `meanwhile` after the servers have answered `call`, and before it gets their replies."""
    read, may_return = txn._read_at, asyncio.Event()

    async def late(*arguments):
        reply = await read(*arguments)
        await may_return.wait()
        return reply

    txn._read_at = late
    task = asyncio.create_task(call)
    await asyncio.sleep(0.5)
    txn._read_at = read
    try:
        await meanwhile()
    finally:
        may_return.set()
    return await task


# ---- ranges


@pytest.mark.long
@pytest.mark.parametrize("writes", [False, True])
@pytest.mark.parametrize(("start", "end"), [("k5", "k6"), ("j", "k0"), ("k5", "m"), ("k", "l"), ("a", "z")])
def test_insert_is_noticed_although_a_later_scan_ends_first(run, start, end, writes):
    async def test(kv):
        async def meanwhile():
            await kv.put("k1", "")
            await txn.count(start=start, end=end)

        with pytest.raises(Conflict):
            async with kv.transaction() as txn:
                assert await overtaken(txn, txn.count("k"), meanwhile) == 0
                if writes:
                    await txn.put("other", "")

    run(test)


@pytest.mark.long
def test_prefix_deletion_is_atomic(run):
    async def test(kv):
        async def meanwhile():
            await txn.delete("k1")
            await txn.put("k3", "")
            await txn.put("k4", "")

        await kv.put_many({"k1": "", "k2": ""})
        async with kv.transaction() as txn:
            assert await overtaken(txn, txn.delete_prefix("k"), meanwhile) == 3
        assert await kv.count("k") == 0

    run(test)


# ---- the end of a transaction


@pytest.mark.parametrize("end", ["commit", "abort"])
def test_pending_calls_fail_and_leave_the_outcome_alone(end):
    async def test(cluster, kv):
        holder, txn = await kv.transaction().begin(), await kv.transaction().begin()
        await holder.lock(C)
        cluster.tick(5_000)
        await kv._cluster.router.renew_cluster_time(kv._cluster.call("cluster time"))
        await txn.put(A, b"1")
        waiting = asyncio.create_task(txn.lock(C))
        await asyncio.sleep(0.1)
        calls = [waiting, txn.incr(B), txn.lock(A), txn.get(C), getattr(txn, end)()]
        *late, ended = await asyncio.gather(*calls, return_exceptions=True)
        assert ended is None and [type(error) for error in late] == [BadRequest] * 4
        assert txn.phase is (TxnPhase.COMMITTED if end == "commit" else TxnPhase.ABORTED) and txn.heartbeat is None
        await holder.abort()
        assert (cluster.value(A), cluster.value(B), cluster.locks()) == (b"1" if end == "commit" else None, None, 0)

    on_fakes(test)


@pytest.mark.parametrize("conflicts", [False, True])
def test_block_ends_with_the_outcome_of_another_tasks_commit(conflicts):
    async def test(cluster, kv):
        with pytest.raises(Conflict) if conflicts else nullcontext():
            async with kv.transaction() as txn:
                await txn.incr(A)
                await kv.put(A if conflicts else B, b"5")
                committing = asyncio.create_task(txn.commit())
                await asyncio.sleep(0)
        assert committing.done() and isinstance(committing.exception(), Conflict) == conflicts

    on_fakes(test)


def test_block_that_raises_waits_for_another_tasks_commit():
    async def test(cluster, kv):
        with pytest.raises(BadRequest, match="being committed"):
            async with kv.transaction() as txn:
                await txn.put(A, b"1")
                await asyncio.gather(txn.commit(), txn.put(B, b"2"))
        assert txn.phase is TxnPhase.COMMITTED

    on_fakes(test)


def test_task_cannot_commit_after_the_block_has_raised():
    async def test(cluster, kv):
        late = []

        async def body(txn):
            await txn.incr(A)
            late.append(asyncio.create_task(txn.commit()))
            raise ValueError

        with pytest.raises(ValueError):
            await kv.run_transaction(body)
        with pytest.raises(BadRequest, match="aborted"):
            await late[0]
        assert cluster.value(A) is None

    on_fakes(test)


def test_end_of_the_block_finishes_a_release_that_was_cancelled():
    async def test(cluster, kv):
        async with kv.transaction() as txn:
            await txn.lock(A, C)
            aborting = asyncio.create_task(txn.abort())
            await asyncio.sleep(0)
            cluster.everywhere(1, drop)
            aborting.cancel()
            await asyncio.sleep(0.1)
            for server in cluster.groups[1]:
                server.rules.clear()
        assert cluster.locks() == 0

    on_fakes(test)


@pytest.mark.parametrize("others", [[], [ValueError()]])
def test_exception_group_is_retried_only_if_it_has_no_other_error(others):
    async def test(cluster, kv):
        async def body(txn):
            if attempts.pop():
                txn._lost(error := Aborted("it lost its locks"))
                raise ExceptionGroup("tasks", [error, *others])

        attempts = [False, True]
        with pytest.raises(ExceptionGroup) if others else nullcontext():
            await kv.run_transaction(body)

    on_fakes(test)


def test_end_of_the_block_releases_the_locks_that_remain_after_one_was_lost():
    async def test(cluster, kv):
        with pytest.raises(Aborted):
            async with kv.transaction() as txn:
                await txn.lock(A, C)
                txn._lost(Aborted("it lost its locks"))
        assert cluster.locks() == 0

    on_fakes(test)


def test_transaction_begins_once():
    async def test(cluster, kv):
        txn = kv.transaction()
        results = await asyncio.gather(txn.begin(), txn.begin(), return_exceptions=True)
        assert {type(result) for result in results} == {Transaction, BadRequest}

    on_fakes(test)


@pytest.mark.long
def test_guarded_commit_accepts_no_calls_while_it_waits_for_a_renewal(run):
    async def test(kv):
        async with kv.keep("a", "", ttl_s=60) as held, kv.keep("b", "", ttl_s=60) as other, kv.transaction() as txn:
            txn.guard(held)
            async with held._renewing():
                committing = asyncio.create_task(txn.commit())
                await asyncio.sleep(0.1)
                with pytest.raises(BadRequest, match="being committed"):
                    txn.guard(other)
            await committing

    run(test)


# ---- snapshots


@pytest.mark.long
def test_snapshot_is_taken_once(run):
    async def test(kv):
        snap = kv.snapshot()
        first, second = await asyncio.gather(snap.__aenter__(), snap.__aenter__(), return_exceptions=True)
        assert first is snap and type(second) is BadRequest

    run(test)


@pytest.mark.long
def test_read_that_arrives_after_the_close_says_so(run):
    async def test(kv):
        async def late(call, gid):
            await asyncio.sleep(1 if call.name == "get" else 0)
            return await route(call, gid)

        async with kv.snapshot() as snap:
            route, kv._cluster.router.group_route = kv._cluster.router.group_route, late
            with pytest.raises(BadRequest, match="closed"):
                await asyncio.gather(snap.get("k"), snap.close())

    run(test)


# ---- threads


@pytest.fixture
def kv(transactions, path):
    with SyncRaftKV(transactions.cluster.addresses) as made:
        made.put(A, b"0")
        yield made


@pytest.mark.parametrize("call", ["incr", "commit"])
def test_thread_waits_for_the_step_of_another(transactions, kv, monkeypatch, call):
    """The first thread stops between the read and the write of its increment."""
    txn, is_stopped, may_go_on = kv.transaction().begin(), threading.Event(), threading.Event()
    write = txn._txn._write

    def stopping(*arguments):
        if not is_stopped.is_set():
            is_stopped.set()
            may_go_on.wait(HANG_S)
        write(*arguments)

    monkeypatch.setattr(txn._txn, "_write", stopping)
    first = in_thread(lambda: txn.incr(A))
    assert is_stopped.wait(HANG_S)
    second = in_thread(txn.commit if call == "commit" else lambda: txn.incr(A))
    wait_until(lambda: second.done() or txn._loop_callers)
    may_go_on.set()
    assert (first.result(HANG_S), second.result(HANG_S)) == (1, None if call == "commit" else 2)


def test_conflict_between_two_threads_releases_the_locks(transactions, kv):
    txn, reads = kv.transaction().begin(), Held(transactions, Verb.READ)
    reading = in_thread(lambda: txn.get(A))
    reads.wait_for(1)
    txn.lock(A)
    transactions.cluster.tick(20_000)
    txn.lock(C)
    kv.put(A, b"1")
    reads.answer()
    assert type(reading.exception(HANG_S)) is Conflict
    assert transactions.cluster.locks() == 0


@pytest.mark.long
def test_commit_has_exactly_the_increments_that_threads_were_told_of(transactions, kv):
    def increment():
        with suppress(RaftKVError):
            while True:
                sums.append(txn.incr(A))

    txn, sums, interval_s = kv.transaction().begin(), [], sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    try:
        threads = [in_thread(increment) for _ in range(3)]
        wait_until(lambda: len(sums) > 500)
        txn.commit()
        for thread in threads:
            thread.result(HANG_S)
    finally:
        sys.setswitchinterval(interval_s)
    assert sorted(sums) == list(range(1, int(kv.get(A).value) + 1))
