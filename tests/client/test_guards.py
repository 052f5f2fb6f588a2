"""Transactions that a named lock guards, against the production daemons in the simulator."""

import asyncio

import pytest

from raftkv.client.blocking.clients import SyncRaftKV
from raftkv.client.kv import RaftKV
from raftkv.client.txn.attempts import OPTIMISTIC_MAX
from raftkv.client.txn.core import TxnPhase
from raftkv.protocol.errors import BadRequest, LockLost, Unavailable
from raftkv.sim.cluster import shards_of
from tests.client.contention import increment
from tests.client.lock_rig import TTL_S, Holder, replicated, rig, spy  # noqa: F401
from tests.nobody import NOBODY
from tests.virtual import now

pytestmark = pytest.mark.long

# ruff: noqa: F811

SHAPES = {"nothing": "", "read-only": "", "single-group": "a", "cross-group": "ab", "explicit locks": "ab"}
"""The keys that each kind of transaction increments."""
shapes = pytest.mark.parametrize("shape", SHAPES)


async def begin(rig, holder, shape):
    txn = await holder.kv.transaction().begin()
    txn.guard(holder.held)
    if shape == "explicit locks":
        await txn.lock(rig.a, rig.b)
    if shape != "nothing":
        await txn.get(rig.b if shape == "read-only" else rig.a)
    for key in SHAPES[shape]:
        await txn.incr(getattr(rig, key))
    return txn


def written(rig):
    return "".join(key for key in "ab" if rig.value(getattr(rig, key)) != b"0")


@shapes
def test_renewals_during_a_transaction_cause_no_conflict(rig, shape):
    holder = rig.holder()
    txn = holder.clerk.do(begin(rig, holder, shape))
    rig.sleep(TTL_S)
    holder.clerk.do(txn.commit())
    assert written(rig) == SHAPES[shape]


@shapes
@pytest.mark.parametrize("has_successor", [False, True])
def test_the_servers_refuse_a_holder_that_has_not_noticed_its_loss(rig, shape, has_successor):
    holder = rig.holder(ttl_s=1)
    holder.clerk.process.set_clock_rate(0.001)
    rig.sleep(1.1)
    if has_successor:
        rig.holder()
    txn = holder.clerk.do(begin(rig, holder, shape))
    with pytest.raises(LockLost, match="it expired, or another client"):
        holder.clerk.do(txn.commit())
    assert (txn.phase, holder.held.lost.is_set(), written(rig)) == (TxnPhase.ABORTED, True, "")
    rig.other.do(rig.other.kv.put(rig.b, "not locked"), 0.1)


@shapes
def test_a_lock_that_is_released_before_the_commit_aborts_it(rig, shape):
    holder = rig.holder()
    txn = holder.clerk.do(begin(rig, holder, shape))
    holder.release()
    with pytest.raises(LockLost, match="has been released"):
        holder.clerk.do(txn.commit())
    assert (txn.phase, written(rig)) == (TxnPhase.ABORTED, "")
    rig.other.do(rig.other.kv.put(rig.b, "not locked"), 0.1)


def test_a_guard_needs_a_lock_of_the_same_client(rig):
    txn = rig.other.do(rig.other.kv.transaction().begin())
    with pytest.raises(BadRequest, match="belongs to another client"):
        txn.guard(rig.holder().held)
    with pytest.raises(BadRequest, match="has not been acquired"):
        txn.guard(rig.other.kv.lock("other"))


def test_each_of_several_guards_counts(rig):
    holder = rig.holder()
    kept = Holder(holder.clerk, holder.kv.keep("kept", "v")).wait()
    txn = holder.clerk.do(begin(rig, holder, "single-group"))
    txn.guard(kept.held)
    rig.other.do(rig.other.kv.put("kept", "v"))
    with pytest.raises(LockLost, match="key 'kept' was lost"):
        holder.clerk.do(txn.commit())
    assert (written(rig), holder.held.lost.is_set()) == ("", False)


def run_guarded(holder, body):
    async def guarded(txn):
        txn.guard(holder.held)
        return await body(txn)

    return holder.kv.run_transaction(guarded)


def test_a_retry_with_explicit_locks_does_not_block_renewals(rig):
    holder, runs = rig.holder(), []

    async def body(txn):
        runs.append(list(txn._locked))
        await increment(txn, rig.a, rig.b)
        await (asyncio.sleep(2 * TTL_S) if runs[-1] else holder.kv.append(rig.a, b""))

    holder.clerk.do(run_guarded(holder, body))
    assert [sorted(locked) for locked in runs] == [[]] * OPTIMISTIC_MAX + [sorted([rig.a, rig.b])]
    assert (rig.value(rig.a), rig.value(rig.b)) == (b"1", b"1")
    holder.release()


def test_a_commit_does_not_wait_for_a_renewal_that_its_explicit_lock_blocks(rig):
    holder = rig.holder()
    txn = holder.clerk.do(begin(rig, holder, "single-group"))
    holder.clerk.do(txn.lock(rig.name))
    rig.sleep(0.4 * TTL_S)
    holder.clerk.do(txn.commit())
    rig.sleep(TTL_S)
    assert written(rig) == "a"
    holder.release()


def test_a_loss_is_not_retried(rig):
    holder, runs = rig.holder(), []

    async def body(txn):
        runs.append(await increment(txn, rig.b))
        await holder.kv.delete(rig.name)

    with pytest.raises(LockLost):
        holder.clerk.do(run_guarded(holder, body))
    assert (runs, written(rig)) == ([1], "")


def test_a_commit_right_after_an_unknown_renewal_succeeds(rig):
    holder = rig.holder()
    renewals = spy(holder.kv, "expire", unknown=True)
    rig.wait_until(lambda: renewals, "renewal")
    assert holder.clerk.do(run_guarded(holder, lambda txn: increment(txn, rig.b))) == 1
    holder.release()


def test_a_commit_that_is_cancelled_while_it_waits_for_a_renewal_is_aborted(rig):
    holder = rig.holder()
    txn = holder.clerk.do(begin(rig, holder, "explicit locks"))
    renewals = spy(holder.kv, "expire", delay_s=0.5)
    rig.wait_until(lambda: renewals, "renewal")

    async def commit():
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(txn.commit(), 0.1)

    holder.clerk.do(commit())
    assert (txn.phase, written(rig)) == (TxnPhase.ABORTED, "")
    rig.other.do(rig.other.kv.put(rig.b, "not locked"), 0.1)


def test_a_stuck_commit_does_not_cost_the_lock(rig):
    holder = rig.holder()
    blocker = rig.other.do(rig.other.kv.transaction().begin())
    rig.other.do(blocker.lock(rig.a))
    task = holder.clerk.spawn(run_guarded(holder, lambda txn: increment(txn, rig.a)))
    rig.sleep(2 * TTL_S)
    rig.other.do(blocker.abort())
    assert rig.finish(task, 5) == 1
    holder.release()


def test_a_leader_that_hangs_during_a_commit_does_not_cost_the_lock(replicated):
    """The prepared transaction blocks renewals until the coordinator has found the new leader."""
    rig = replicated
    holder, leader = rig.holder(ttl_s=10), rig.leader_of(rig.name)
    holder.clerk.do(run_guarded(holder, lambda txn: increment(txn, rig.b)))
    rig.sleep(3.2)
    task = holder.clerk.spawn(run_guarded(holder, lambda txn: increment(txn, rig.b)))
    while not shards_of(leader).participants.in_doubt():
        assert not task.done
        rig.sleep(0.0002)
    rig.end(leader, "pause")
    rig.sleep(4)
    rig.revive(leader)
    assert task.result == 2
    holder.release()


@pytest.mark.parametrize("groups", [1, 2])
def test_concurrent_commits_neither_conflict_nor_starve_renewals(rig, groups):
    holder = rig.holder(ttl_s=0.3)
    renewals = spy(holder.kv, "expire")

    async def work(key):
        for count in range(1, 1000):
            async with holder.kv.transaction() as txn:
                txn.guard(holder.held)
                await txn.put(key, str(count))
            if len(renewals) >= 4:
                return b"%d" % count
            await asyncio.sleep(now() % 0.004)

    keys = rig.keys(12, b"w")[groups - 1 :: 2]
    tasks = [holder.clerk.spawn(work(key)) for key in keys]
    rig.finish_all(tasks, 1)
    assert [rig.value(key) for key in keys] == [task.result for task in tasks]
    holder.release()


def test_a_guard_must_be_a_lock_of_the_same_kind_of_client():
    with SyncRaftKV([NOBODY]) as blocking:
        for kv, other in ((blocking, RaftKV([NOBODY])), (RaftKV([NOBODY]), blocking)):
            for held in (other.lock("name"), "name"):
                with pytest.raises(TypeError, match=f"client, not {type(held).__name__}$"):
                    kv.transaction().guard(held)


@pytest.mark.parametrize("kind", ["watch", "lock"])
def test_a_client_that_begins_to_close_ends_the_start_of_a_watch_or_lock(rig, kind):
    clerk = rig.holder().clerk
    starting = getattr(clerk.kv, kind)("another")
    owner, name = (starting, "_acquire") if kind == "lock" else (starting._polls, "locate")
    last_request, closing = getattr(owner, name), []

    async def then_close(*args):
        result = await last_request(*args)
        clerk.kv._cluster.router._freshening = asyncio.ensure_future(asyncio.sleep(1))  # `close` waits for it
        closing.append(asyncio.ensure_future(clerk.kv.close()))
        await asyncio.sleep(0)
        return result

    setattr(owner, name, then_close)
    with pytest.raises(Unavailable, match="the client was closed"):
        clerk.do(starting.__aenter__())
