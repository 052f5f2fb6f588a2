"""Locks and snapshots whose release fails at first, because their group is unreachable."""

import asyncio
import subprocess
import sys
from contextlib import contextmanager

import pytest

from raftkv.client.blocking.clients import SyncRaftKV
from raftkv.client.kv import RaftKV
from raftkv.client.txn import locking
from tests.client.fakes import drop, reset
from tests.client.lock_rig import Holder, rig  # noqa: F401
from tests.client.txn_fakes import key_at, with_txn_cluster
from tests.virtual import now
from tests.waiting import HANG_S, wait_until

# ruff: noqa: F811

A = key_at(0)
ABORT_AND_EXIT = f"""
import sys, raftkv
from raftkv.client.txn import locking
locking.RELEASE_S, locking.RELEASE_RETRIES_S = 0.01, {HANG_S}
txn = raftkv.SyncRaftKV(sys.argv[1:], timeout_s={HANG_S}).transaction().begin()
txn.lock({A!r})
input("locked\\n")
txn.abort()
print("aborted", flush=True)
"""


@contextmanager
def outage(rig, clerk):
    """The clerk can't connect to the group, for much less than a snapshot's idle time."""

    async def disconnect():
        for channel in list(clerk.kv._cluster.pool._channels.values()):
            channel.abort()

    hosts = rig.group_of_key(rig.name).hosts
    rig.network.wrong_names |= dict.fromkeys(hosts)
    clerk.do(disconnect())
    yield
    rig.sleep(5)
    rig.network.wrong_names.clear()
    rig.sleep(10)


def test_blocking_client_retries_the_release_and_then_has_no_thread(transactions, monkeypatch):
    monkeypatch.setattr(locking, "RELEASE_S", 0.01)
    with SyncRaftKV(transactions.cluster.addresses) as kv:
        txn = kv.transaction().begin()
        txn.lock(A)
        transactions.cluster.everywhere(1, reset)
        txn.abort()
        assert transactions.cluster.locks() == 1
        transactions.clear_rules()
        wait_until(lambda: transactions.cluster.locks() == 0 and not kv._runner._serving.locked())


def test_process_releases_its_locks_before_it_exits(transactions):
    command = [sys.executable, "-c", ABORT_AND_EXIT, *transactions.cluster.addresses]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout.readline() == "locked\n"
        transactions.cluster.everywhere(1, reset)
        print(file=process.stdin, flush=True)
        assert process.stdout.readline() == "aborted\n"
        with pytest.raises(subprocess.TimeoutExpired):
            process.wait(0.3)
        transactions.clear_rules()
        assert (process.wait(HANG_S), transactions.cluster.locks()) == (0, 0)


@pytest.mark.parametrize("is_cancelled", [False, True])
@pytest.mark.parametrize(("outage_s", "locks"), [(3, 0), (60, 1)])
def test_close_waits_for_the_release_until_the_locks_expire(outage_s, locks, is_cancelled):
    async def test(cluster):
        async with RaftKV(cluster.addresses) as kv:
            txn = await kv.transaction().begin()
            await txn.lock(A)
            cluster.everywhere(1, drop)
            began_s = now()
            for server in cluster.groups[1]:
                asyncio.get_running_loop().call_later(outage_s, server.rules.clear)
            aborting = asyncio.create_task(txn.abort())
            await asyncio.sleep(0.1)
            if is_cancelled:
                aborting.cancel()
            await asyncio.wait([aborting])
        assert cluster.locks() == locks
        assert now() - began_s < 6.1

    with_txn_cluster(test)


@pytest.mark.long
def test_named_lock_is_released_after_an_outage_that_outlasts_the_timeout(rig):
    clerk = rig.clerk()
    holder = Holder(clerk, clerk.kv.with_timeout(2).lock(rig.name, ttl_s=1000)).wait()
    with outage(rig, clerk):
        holder.release()
        assert rig.value(rig.name) is not None
    assert rig.value(rig.name) is None
    assert not holder.held.lost.is_set()


@pytest.mark.long
def test_late_release_spares_a_successor_with_the_same_value(rig):
    clerk = rig.clerk()
    holder = Holder(clerk, clerk.kv.with_timeout(2).keep(rig.name, "same", ttl_s=1000)).wait()
    with outage(rig, clerk):
        holder.held._is_unsure = True
        holder.release()
        rig.other.do(rig.other.kv.put(rig.name, "same"))
    assert rig.value(rig.name) == b"same"


@pytest.mark.long
def test_snapshot_is_released_after_an_outage(rig):
    clerk, pins = rig.clerk(), rig.leader_of(rig.name).daemon.role.pins
    snapshot = clerk.do(clerk.kv.snapshot().__aenter__())
    with outage(rig, clerk):
        clerk.do(snapshot.close())
        assert len(pins) == 1
    assert len(pins) == 0
