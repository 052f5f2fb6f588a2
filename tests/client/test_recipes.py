"""Named locks, elections and kept keys, against the production daemons in the simulator."""

import asyncio
import itertools
import math
import os
from contextlib import aclosing

import pytest

from raftkv.client.collections import Collections
from raftkv.client.recipes.kept_key import LOST_AT, UNDO_S
from raftkv.client.recipes.lock import INSPECT_AFTER_S
from raftkv.machines.collections import operations as op
from raftkv.protocol.errors import BadRequest, LockLost, LockTimeout, OutcomeUnknown, Unavailable
from tests.client.lock_rig import TTL_S, Holder, replicated, rig, spy  # noqa: F401
from tests.virtual import now

pytestmark = pytest.mark.long

# ruff: noqa: F811


def test_holders_exclude_each_other_and_fences_rise(rig):
    inside, fences = [], []

    async def work(kv):
        for _ in range(5):
            async with kv.lock(rig.name) as held:
                inside.append(held)
                await asyncio.sleep(0.01)
                assert inside == [held]
                fences.append(inside.pop().fence)

    rig.finish_all([clerk.spawn(work(clerk.kv)) for clerk in rig.clerks_of(4)], 1)
    assert (len(fences), fences, rig.value(rig.name)) == (20, sorted(set(fences)), None)


def test_renewals_change_the_version_but_not_the_fence(rig):
    holder = rig.holder()
    fence, renewals = holder.held.fence, spy(holder.kv, "expire")
    rig.sleep(2.5 * TTL_S)
    assert [later - earlier for earlier, later in itertools.pairwise(renewals)] == pytest.approx([TTL_S / 3] * 6)
    assert rig.other.do(rig.other.kv.get(rig.name)).version == fence + 7
    assert (holder.held.fence, holder.held.remaining_s) == (fence, pytest.approx(TTL_S - 0.5, abs=0.02))
    holder.release()
    assert (holder.held.remaining_s, holder.held.lost.is_set(), rig.value(rig.name)) == (0, False, None)
    with pytest.raises(LockLost, match="has been released"):
        holder.held.check()


def test_misuse_is_refused(rig):
    kv = rig.other.kv
    for options in [{"ttl_s": bad} for bad in (0, 0.09, math.inf, math.nan)] + [{"wait_s": -1}, {"wait_s": math.nan}]:
        with pytest.raises(BadRequest, match="must be"):
            kv.lock(rig.name, **options)
    with pytest.raises(BadRequest, match="has not been acquired"):
        kv.lock(rig.name).check()
    holder = rig.holder()
    with pytest.raises(BadRequest, match="only once"):
        holder.clerk.do(holder.held.__aenter__())
    holder.held.check()


# ---- waiting


@pytest.mark.parametrize("wait_s", [0, 0.3, 4.6])
def test_a_wait_ends_on_time(rig, wait_s):
    holder, waiter = rig.holder(), rig.contender(wait_s=wait_s)
    with pytest.raises(LockTimeout, match=rf"is held by \S+ \(PID {os.getpid()}, .*; waited {wait_s} s"):
        rig.finish(waiter.task, 5)
    assert waiter.task.ended_s - waiter.task.started_s == pytest.approx(wait_s, abs=0.02)
    holder.release()


@pytest.mark.parametrize("wait_s", [0, None])
@pytest.mark.parametrize(("ttl_s", "why"), [(None, "it has no TTL"), (100, "its value was not written by a lock")])
def test_an_ordinary_key_is_not_a_lock(rig, wait_s, ttl_s, why):
    rig.other.do(rig.other.kv.put(rig.name, "data", ttl_s=ttl_s))
    with pytest.raises(BadRequest, match=f"is not a lock: {why}"):
        rig.finish(rig.contender(wait_s=wait_s).task, 0.1 if ttl_s is None else INSPECT_AFTER_S + 2)
    assert rig.value(rig.name) == b"data"


def make_list(rig, ttl_ms):
    operations = [[op.DELETE], [op.LIST_PUSH, 0, b"job"], [op.EXPIRE, ttl_ms]]
    rig.other.do(Collections(rig.other.kv).operate(rig.name, operations))


def elements(rig):
    return rig.other.do(Collections(rig.other.kv).query(rig.name, [[op.LIST_RANGE, 0, -1]]))[1][0]


@pytest.mark.parametrize("ttl_ms", [0, 100_000])
def test_a_collection_is_no_lock_election_or_kept_key(rig, ttl_ms):
    make_list(rig, ttl_ms)
    clerk = rig.clerk()
    kv, name = clerk.kv, rig.name
    for held in (kv.lock(name), kv.lock(name, wait_s=0), kv.campaign(name, "me"), kv.keep(name, "me")):
        with pytest.raises(BadRequest, match="holds a list; use another name"):
            rig.finish(Holder(clerk, held).task, 0.1)

    async def observe():
        async with aclosing(kv.observe(name)) as leaders:
            return await anext(leaders)

    with pytest.raises(BadRequest, match="is not an election; it holds a list"):
        clerk.do(observe())
    assert elements(rig) == [b"job"]


@pytest.mark.parametrize("held_s", [0, 1])
def test_a_lock_that_a_collection_replaces_is_lost(rig, held_s):
    holder, waiter = rig.holder(), rig.waiter()
    rig.sleep(held_s)
    make_list(rig, 0)
    with pytest.raises(LockLost, match="overwrote it"):
        holder.release()
    with pytest.raises(BadRequest, match="holds a list"):
        rig.finish(waiter.task, 1)
    assert elements(rig) == [b"job"]


def test_a_waiter_outlasts_an_outage_but_a_first_attempt_does_not(rig):
    holder, waiter = rig.holder(), rig.waiter(clerk=rig.clerk(timeout_s=1))
    leader = rig.leader_of(rig.name)
    rig.end(leader, "kill")
    with pytest.raises(Unavailable):
        rig.finish(rig.contender(clerk=rig.clerk(timeout_s=1)).task, 1.1)
    rig.sleep(5)
    rig.revive(leader)
    assert waiter.wait().held.fence > holder.held.fence


def test_closing_the_client_ends_a_wait_and_a_hold(rig):
    holder, waiter = rig.holder(), rig.waiter()
    waiter.clerk.do(waiter.kv.close())
    with pytest.raises(Unavailable, match="the client was closed"):
        rig.finish(waiter.task, 0.5)
    holder.clerk.do(holder.kv.close())
    assert holder.held.lost.is_set()
    with pytest.raises(LockLost, match="the client was closed"):
        holder.release()


# ---- unknown outcomes and late replies


def test_a_lock_that_expired_before_its_acquisition_returned_is_not_held_etcd_11456(rig):
    clerk = rig.clerk()
    spy(clerk.kv, "put", delay_s=TTL_S + 1)
    late = rig.contender(clerk=clerk)
    rig.sleep(0.1)
    second = rig.holder()
    rig.sleep(3)
    assert late.entered_s is None
    second.release()
    assert late.wait(0.1).held.fence > second.held.fence


def test_a_slow_acquisition_is_renewed_before_it_returns(rig):
    clerk = rig.clerk()
    spy(clerk.kv, "put", delay_s=0.9 * TTL_S)
    assert rig.holder(clerk=clerk).held.remaining_s == pytest.approx(TTL_S, abs=0.02)


def test_an_acquisition_that_is_too_slow_for_the_ttl_fails_and_frees_the_lock(rig):
    clerk = rig.clerk()
    spy(clerk.kv, "put", delay_s=0.5 * TTL_S)
    spy(clerk.kv, "expire", delay_s=0.8 * TTL_S)
    with pytest.raises(Unavailable, match="writes take too long for a TTL of 3 s"):
        rig.finish(rig.contender(clerk=clerk).task, 5)
    assert rig.value(rig.name) is None


def test_a_first_attempt_with_an_unknown_outcome_is_undone(rig):
    clerk = rig.clerk()
    spy(clerk.kv, "put", unknown=True)
    with pytest.raises(OutcomeUnknown):
        rig.finish(rig.contender(clerk=clerk).task, 0.1)
    assert rig.value(rig.name) is None


@pytest.mark.parametrize("applies", [False, True])
def test_a_waiter_resolves_an_unknown_acquisition(rig, applies):
    holder, waiter = rig.holder(), rig.waiter()
    spy(waiter.kv, "put", unknown=True, applies=applies)
    holder.release()
    assert waiter.wait(0.2).held.fence > holder.held.fence
    waiter.release()
    assert rig.value(rig.name) is None


@pytest.mark.parametrize("applies", [False, True])
@pytest.mark.parametrize("kind", ["lock", "keep"])
def test_an_unknown_renewal_is_resolved(rig, kind, applies):
    clerk = rig.clerk()
    spy(clerk.kv, "expire", unknown=True, applies=applies)
    holder = Holder(clerk, getattr(clerk.kv, kind)(*[rig.name, "v"][: 1 + (kind == "keep")], ttl_s=TTL_S)).wait()
    rig.sleep(2 * TTL_S)
    holder.release()
    assert rig.value(rig.name) is None


def test_a_release_during_a_renewal_deletes_the_key(rig):
    holder = rig.holder()
    renewals = spy(holder.kv, "expire", delay_s=0.5)
    rig.wait_until(lambda: renewals, "renewal")
    holder.release()
    assert rig.value(rig.name) is None


def test_a_late_renewal_counts_from_its_first_send(rig):
    holder = rig.holder()
    spy(holder.kv, "expire", delay_s=1)
    rig.sleep(1.9)
    rig.cut_off(holder.clerk)
    rig.sleep(0.2)
    assert holder.held.remaining_s == pytest.approx(TTL_S - 1.1, abs=0.03)


@pytest.mark.parametrize("applies", [False, True])
def test_an_unknown_release_is_no_error_and_is_repeated(rig, applies):
    holder, waiter = rig.holder(), rig.waiter()
    spy(holder.kv, "delete", unknown=True, applies=applies)
    holder.release()
    assert waiter.wait().entered_s - holder.entered_s == pytest.approx(0, abs=0.1)


# ---- cancellation


@pytest.mark.parametrize("is_contended", [False, True])
def test_cancellation_at_any_step_leaves_the_lock_free(rig, is_contended):
    kv, outcomes = rig.other.kv, set()

    async def use(steps):
        async with kv.lock(rig.name, ttl_s=100):
            steps.append("entered")
            await asyncio.sleep(0.001)
            steps.append("leaving")

    async def cancel_after(delay_s):
        steps, tasks = ["acquiring"], asyncio.all_tasks()
        first = await kv.lock(rig.name).__aenter__() if is_contended else None
        task = asyncio.create_task(use(steps))
        asyncio.get_running_loop().call_later(delay_s, task.cancel)
        if first:
            await asyncio.sleep(0.004)
            await first.__aexit__(None, None, None)
        await asyncio.wait([task])
        outcomes.add(steps[-1] if task.cancelled() else task.result())
        await asyncio.sleep(0.3)
        assert (await kv.get(rig.name), asyncio.all_tasks() - tasks) == (None, set()), delay_s

    for step in range(32):
        rig.other.do(cancel_after(step * 0.0004))
    assert outcomes == {"acquiring", "entered", "leaving", None}


def test_cancellation_before_the_release_is_sent_frees_the_lock(rig):
    async def leave(kv):
        with pytest.raises(asyncio.CancelledError):
            async with kv.lock(rig.name, ttl_s=100):
                await asyncio.sleep(1)
                asyncio.current_task().cancel()

    rig.other.do(leave(rig.other.kv))
    assert rig.value(rig.name) is None


def test_cancellation_during_an_outage_takes_a_bounded_time(rig):
    async def acquire():
        started_s = now()
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.5), rig.other.kv.lock(rig.name, ttl_s=100):
                pytest.fail("acquired")
        return now() - started_s

    rig.cut_off(rig.other)
    assert rig.other.do(acquire()) == pytest.approx(0.5 + UNDO_S, abs=0.01)


# ---- loss


@pytest.mark.parametrize("value", [None, b"other"])
def test_a_holder_notices_a_deletion_or_an_overwrite_at_once(rig, value):
    holder, kv = rig.holder(ttl_s=100), rig.other.kv
    rig.sleep(0.5)
    rig.other.do(kv.delete(rig.name) if value is None else kv.put(rig.name, value))
    rig.wait_until(holder.held.lost.is_set, "loss", 0.02)
    with pytest.raises(LockLost, match="another client deleted or overwrote it"):
        holder.release()
    assert (holder.held.remaining_s, rig.value(rig.name)) == (0, value)


def test_a_release_spares_the_successor_and_reports_the_loss(rig):
    holder = rig.holder()
    rig.other.do(rig.other.kv.put(rig.name, "successor"))
    assert not holder.held.lost.is_set()
    with pytest.raises(LockLost):
        holder.release()
    assert rig.value(rig.name) == b"successor"


def test_a_loss_does_not_replace_the_error_of_the_block(rig):
    async def fail(kv):
        with pytest.raises(ZeroDivisionError):
            async with kv.lock(rig.name) as held:
                await kv.delete(rig.name)
                await held.lost.wait()
                raise ZeroDivisionError

    rig.other.do(fail(rig.other.kv))


def test_a_partitioned_holder_stops_before_its_successor_starts(rig):
    holder, waiter = rig.holder(), rig.waiter()
    rig.cut_off(holder.clerk)
    rig.wait_until(holder.held.lost.is_set, "loss")
    assert rig.now - holder.entered_s == pytest.approx(LOST_AT * TTL_S, abs=0.02)
    assert waiter.wait().entered_s - holder.entered_s == pytest.approx(TTL_S, abs=0.1)
    with pytest.raises(LockLost, match=r"it was not renewed within 2\.1 s"):
        holder.release()


def test_check_fails_after_a_pause_before_any_timer_has_fired(rig):
    holder = rig.holder()
    holder.clerk.process.pause()
    rig.sleep(0.8 * TTL_S)
    with pytest.raises(LockLost, match="not renewed"):
        holder.held.check()
    holder.clerk.process.resume()
    rig.wait_until(holder.held.lost.is_set, "loss", 0.02)


@pytest.mark.release
def test_a_stalled_leader_revokes_nothing_early_etcd_15247(replicated):
    rig = replicated
    holder, waiter, leader = rig.holder(ttl_s=12), rig.waiter(), rig.leader_of(rig.name)
    rig.sleep(3.9)
    rig.end(leader, "pause")
    rig.sleep(13)
    rig.revive(leader)
    rig.sleep(2)
    assert (waiter.entered_s, holder.held.lost.is_set()) == (None, False)
    holder.release()
    waiter.wait(0.1)


@pytest.mark.release
def test_elections_do_not_renew_the_ttl_etcd_9888(replicated):
    rig = replicated
    holder, waiter = rig.holder(ttl_s=8), rig.waiter()
    holder.clerk.process.kill()
    lost_s = 0
    for _ in range(2):
        rig.sleep(3)
        leader, killed_s = rig.leader_of(rig.name), rig.now
        rig.end(leader, "kill")
        rig.leader_of(rig.name)
        lost_s += rig.now - killed_s + 1  # a new leader continues from the last tick in its log
        rig.revive(leader)
    assert 8 - 0.01 <= waiter.wait().entered_s - holder.entered_s <= 8 + lost_s + 0.1


# ---- elections and kept keys


def observer(rig, count):
    """Return a task that collects the first `count` leaders."""
    clerk = rig.clerk()

    async def observe():
        async with aclosing(clerk.kv.observe(rig.name)) as leaders:
            return [await anext(leaders) for _ in range(count)]

    task = clerk.spawn(observe())
    rig.sleep(0.1)
    return task


def candidate(rig, value):
    clerk = rig.clerk()
    return Holder(clerk, clerk.kv.campaign(rig.name, value, ttl_s=TTL_S))


def test_observers_see_each_leader_once_and_no_renewals(rig):
    early = observer(rig, 5)
    first = candidate(rig, "a b").wait()
    late, second = observer(rig, 4), candidate(rig, "")
    rig.sleep(TTL_S)
    first.release()
    second.wait().clerk.process.kill()
    rig.sleep(TTL_S + 0.2)
    assert [leader and leader.value for leader in early.result] == [None, b"a b", None, b"", None]
    assert late.result == early.result[1:]


def test_an_observer_recognises_a_new_leader_without_a_deletion(rig):
    first = candidate(rig, "same").wait()
    observing = observer(rig, 2)
    first.clerk.process.kill()
    rig.leader_of(rig.name).daemon.role.leader._purges.close()
    rig.sleep(TTL_S + 0.1)
    candidate(rig, "same").wait()
    seen = rig.finish(observing, 0.1)
    assert [leader.value for leader in seen] == [b"same", b"same"]
    assert seen[0].holder_id != seen[1].holder_id


def test_an_ordinary_key_is_not_an_election(rig):
    rig.other.do(rig.other.kv.put(rig.name, "data"))
    with pytest.raises(BadRequest, match="is not an election"):
        rig.finish(observer(rig, 1), 1)


def keeper(rig, value):
    clerk = rig.clerk()
    return Holder(clerk, clerk.kv.keep(rig.a, value, ttl_s=TTL_S)).wait()


def test_a_kept_key_overwrites_lives_on_and_expires_after_its_keeper(rig):
    kept = keeper(rig, "here")
    rig.sleep(2 * TTL_S + 0.1)
    kept.clerk.process.kill()
    rig.sleep(TTL_S - 0.2)
    assert rig.value(rig.a) == b"here"
    rig.sleep(0.2)
    assert rig.value(rig.a) is None


@pytest.mark.parametrize("value", ["old", "new"])
@pytest.mark.parametrize("overlap_s", [0, TTL_S])
def test_a_replaced_keeper_leaves_the_key_to_its_successor(rig, value, overlap_s):
    old, new = keeper(rig, "old"), keeper(rig, value)
    rig.sleep(overlap_s)
    with pytest.raises(LockLost, match="overwrote it"):
        old.release()
    assert rig.value(rig.a) == value.encode()
    new.release()
    assert rig.value(rig.a) is None
