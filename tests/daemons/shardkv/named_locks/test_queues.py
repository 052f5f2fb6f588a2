"""The leader's queues of lock waiters, in the simulator."""

import pytest

from raftkv.daemons.shardkv.watches.requests import TICK_S
from raftkv.machines.slots import shard_of
from raftkv.protocol.errors import LockTimeout, VersionMismatch
from tests.client.lock_rig import TTL_S, replicated, rig, spy  # noqa: F401

# ruff: noqa: F811


@pytest.mark.long
def test_each_release_wakes_only_the_first_waiter(rig):
    holder, waiters = rig.holder(), [rig.waiter() for _ in range(4)]
    puts = [spy(waiter.kv, "put") for waiter in waiters]
    for done, waiter in enumerate(waiters, 1):
        holder.release()
        holder = waiter.wait(0.02)
        assert ([len(calls) for calls in puts], rig.waiting()) == ([1] * done + [0] * (4 - done), 4 - done)


@pytest.mark.long
@pytest.mark.parametrize("how", ["delete", "expiry"])
def test_a_deletion_or_an_expiry_wakes_one_waiter(rig, how):
    holder, first, second = rig.holder(ttl_s=1.1), rig.waiter(), rig.waiter()
    puts = spy(second.kv, "put")
    holder.clerk.process.kill()
    if how == "delete":
        rig.other.do(rig.other.kv.delete(rig.name))
    assert first.wait().entered_s - holder.entered_s == pytest.approx(1.1 if how == "expiry" else 0.03, abs=0.03)
    rig.sleep(2 * TICK_S)
    assert puts == []


@pytest.mark.long
@pytest.mark.parametrize(("how", "within_s"), [("kill", 0.02), ("pause", TICK_S + 0.02)])
def test_a_dead_waiter_does_not_hold_up_the_next(rig, how, within_s):
    holder, dead, second = rig.holder(), rig.waiter(), rig.waiter()
    getattr(dead.clerk.process, how)()
    rig.sleep(0.01)
    holder.release()
    second.wait(within_s)
    assert rig.waiting() == 0


@pytest.mark.long
def test_a_failed_conditional_delete_hands_nothing_over(rig):
    holder, waiters = rig.holder(), [rig.waiter(), rig.waiter()]
    with pytest.raises(VersionMismatch):
        rig.other.do(rig.other.kv.delete(rig.name, if_version=holder.held.fence + 100))
    rig.sleep(0.02)
    assert ([waiter.entered_s for waiter in waiters], rig.waiting()) == ([None, None], 2)
    holder.release()
    waiters[1].wait(0.02)


@pytest.mark.long
def test_a_timed_out_waiter_is_removed_with_its_queue(rig):
    rig.holder()
    waiter = rig.waiter(wait_s=0.6)
    with pytest.raises(LockTimeout):
        rig.finish(waiter.task, 1)
    rig.sleep(TICK_S)
    assert (rig.waiting(), rig.leader_of(rig.name).daemon.role.watches.lock_queues.queues) == (0, {})


def pass_lock_to_each(rig, holder, waiters):
    while waiters:
        fence = holder.held.fence
        holder.release()
        rig.sleep(0.02)
        [holder] = [waiter for waiter in waiters if waiter.entered_s]
        waiters.remove(holder)
        assert holder.held.fence > fence


@pytest.mark.release
@pytest.mark.parametrize("how", ["kill", "stop", "isolate"])
def test_waiters_follow_a_new_leader(replicated, how):
    rig = replicated
    holder, waiters, old = rig.holder(ttl_s=20), [rig.waiter() for _ in range(3)], rig.leader_of(rig.name)
    rig.isolate(old) if how == "isolate" else rig.end(old, how)
    rig.wait_until(lambda: rig.leader_of(rig.name) is not old and rig.waiting() == 3, "waiters at the new leader", 6)
    pass_lock_to_each(rig, holder, waiters)


@pytest.mark.long
def test_the_holder_and_the_waiters_follow_a_moved_shard(rig):
    holder, waiters, old = rig.holder(), [rig.waiter() for _ in range(3)], rig.leader_of(rig.name)
    rig.other.do(rig.other.controllers.move(shard_of(rig.name, rig.shards), rig.group_of_key(rig.b).gid))
    rig.sleep(TTL_S)
    assert (rig.waiting(), len(old.daemon.role.watches.lock_queues)) == (3, 0)
    pass_lock_to_each(rig, holder, waiters)
