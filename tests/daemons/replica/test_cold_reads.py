"""On a cold engine, no path blocks the event loop with a read, and parked requests are bounded, fair and rechecked."""

from __future__ import annotations

import asyncio
from contextlib import contextmanager

import pytest

import raftkv
from raftkv.client.admin.inspection import inspect
from raftkv.client.collections import Collections
from raftkv.daemons.monitoring.inspection import sizes
from raftkv.daemons.replica import prefetch
from raftkv.daemons.replica.turns import Turns
from raftkv.machines.collections import operations as op
from raftkv.machines.slots import shard_of
from raftkv.protocol.cluster_versions import PRESENT
from raftkv.protocol.errors import Busy
from raftkv.protocol.requests.inspection import InspectSizes
from raftkv.protocol.requests.reads import Get
from raftkv.sim import cold_reads
from raftkv.sim.cold_reads import ColdReads
from raftkv.storage.disk_waits import DiskWaits
from raftkv.storage.read_plan import ReadPlan
from tests.daemons.coordinator.rig import TxnRig

pytestmark = pytest.mark.long

KEYS = [b"key%03d" % number for number in range(200)]
FIELDS = [b"field%04d" % number for number in range(2_000)]


class Cold:
    """A loaded cluster whose groups have forgotten their caches. `blocked` has the rows that a loop has waited for."""

    def __init__(self, rig, patch, read_s):
        self.rig, self.clerk, self.blocked = rig, rig.clerk(), []
        self.replicas = [process for group in rig.cluster.serving_groups for process in group.processes]
        self.clerk.do(self._load(self.clerk.kv))
        rig.wait_equal()

        def record(cache, start, end, waits):
            if start.startswith(b"s") and start < end and cache._loop.is_running() and not cache.has(start, end):
                self.blocked.append(start)
            cache._cached.append((start, end))

        patch.setattr(ColdReads, "read", record)
        patch.setattr(DiskWaits, "may_block", lambda _: False)
        for process in self.replicas:
            process.read_s, process.replica.store.waits.is_cold = read_s, True

    @staticmethod
    async def _load(kv):
        await kv.put_many(dict.fromkeys(KEYS, b"1"))
        await kv.put_many({b"ttl" + key: b"1" for key in KEYS}, ttl_s=5)
        pairs = [each for field in FIELDS for each in (field, bytes(100))]
        await Collections(kv).operate(b"hash", [[op.HASH_PUT, 0, *pairs]])

    @property
    def fetches(self):
        return sum(process.replica.prefetcher.fetches.count for process in self.replicas)


@contextmanager
def cold(patch, groups=1, read_s=0.002):
    patch.setattr(cold_reads, "CAPACITIES", (100_000,))
    patch.setattr(cold_reads, "STRAGGLERS", 0)
    with TxnRig(groups=groups, shards=4, cluster_version=PRESENT.highest) as rig:
        yield Cold(rig, patch, read_s)


async def scan(source, **options):
    return [key async for key, _ in source.scan(b"key", **options)]


async def names(kv):
    return [name async for name in kv.ls(b"key", delimiter="0")][:3]


async def swap(kv):
    async with kv.transaction() as txn:
        for key in KEYS[:6]:
            await txn.put(key, (await txn.get(key)).value + b"!")
        await txn.delete(KEYS[7])
        await txn.put(KEYS[8], b"2", ttl_s=100)
        await scan(txn, start=KEYS[100], limit=3)
    return (await kv.get(KEYS[0])).value


async def queue_for(kv):
    async with kv.transaction() as txn:
        await txn._queue_for(KEYS[:3])
        return (await txn.get(KEYS[2])).value


async def in_snapshot(kv):
    async with kv.snapshot() as snapshot:
        return (await snapshot.get(KEYS[0])).value, await scan(snapshot, start=KEYS[50], limit=2)


async def listing(kv):
    keys = []
    async with kv.watch(b"key", initial=True) as watch:
        async for event in watch:
            if isinstance(event, raftkv.Synced):
                return sorted(keys)
            keys += [change.key for change in getattr(event, "changes", ())]


async def expiry(kv):
    await asyncio.sleep(8)
    return await kv.count(b"ttl")


async def then(work, read):
    return read(await work)


async def reap(kv):
    is_deleted = await kv.delete(b"hash")
    await asyncio.sleep(5)
    return is_deleted


PATHS = {
    "get": (lambda kv: then(kv.get(KEYS[0]), lambda found: found.value), b"1"),
    "get_many": (lambda kv: then(kv.get_many(KEYS), len), len(KEYS)),
    "existing": (lambda kv: kv.existing([KEYS[0], b"absent"]), {KEYS[0]}),
    "scan": (scan, KEYS),
    "reverse scan": (lambda kv: scan(kv, reverse=True, limit=2), KEYS[:-3:-1]),
    "ls": (names, [b"key0", b"key10", b"key110"]),
    "count": (lambda kv: kv.count(b"key"), len(KEYS)),
    "put with a TTL": (lambda kv: then(kv.put(KEYS[0], b"2", ttl_s=100), bool), True),
    "incr": (lambda kv: kv.incr(KEYS[0]), 2),
    "cas": (lambda kv: then(kv.cas(KEYS[0], b"1", b"2"), bool), True),
    "delete": (lambda kv: kv.delete(KEYS[0]), True),
    "delete_prefix": (lambda kv: kv.delete_prefix(b"key"), len(KEYS)),
    "transaction": (swap, b"1!"),
    "advisory locks": (queue_for, b"1"),
    "snapshot": (in_snapshot, (b"1", KEYS[50:52])),
    "watch": (listing, KEYS),
    "expiry": (expiry, 0),
    "collection read": (
        lambda kv: then(Collections(kv).query(b"hash", [[op.HASH_GET, *FIELDS[::100]]]), lambda reply: reply[1]),
        [[bytes(100)] * 20],
    ),
    "collection write": (lambda kv: Collections(kv).operate(b"hash", [[op.HASH_PUT, 0, FIELDS[7], b"new"]]), [0]),
    "reaping": (reap, True),
}


@pytest.mark.parametrize(("path", "groups"), [*((path, 1) for path in PATHS), ("transaction", 2), ("snapshot", 2)])
def test_no_replica_reads_the_disk_on_its_loop(path, groups, monkeypatch):
    work, expected = PATHS[path]
    with cold(monkeypatch, groups) as world:
        assert world.clerk.do(work(world.clerk.kv), 60) == expected
        world.rig.sleep(0.5)
        assert world.fetches > 0 and world.blocked == []


@pytest.mark.parametrize("path", ["get_many", "count", "snapshot"])
def test_fetched_rows_do_not_wait_for_a_turn(path, monkeypatch):
    """They would be evicted meanwhile, and then be read on the loop."""
    work, expected = PATHS[path]
    with cold(monkeypatch) as world:
        add, fetches_before = Turns.add, []
        monkeypatch.setattr(Turns, "add", lambda *args: fetches_before.append(world.fetches) or add(*args))
        assert world.clerk.do(work(world.clerk.kv), 60) == expected
        assert fetches_before[-1] < world.fetches


def test_the_source_of_a_migration_prefetches_its_pages(monkeypatch):
    with cold(monkeypatch, 2) as world:
        source = world.rig.cluster.serving_groups[0]
        world.clerk.do(world.clerk.controllers.leave([source.gid]))
        world.rig.wait_until(lambda: not source.leader().replica.machine.shards.here, "all shards have left", 60)
        value_rows = [row for row in world.blocked if row[15:16] in (b"", b"k")]
        assert source.leader().replica.prefetcher.fetches.count > 0 and value_rows == []
        assert world.clerk.do(scan(world.clerk.kv)) == KEYS


def test_a_census_prefetches_its_steps_and_does_not_rest_at_a_collection(monkeypatch):
    for name in ("REST_S", "BUSY_REST_S", "REST_S_MAX"):
        monkeypatch.setattr(sizes, name, 1)
    monkeypatch.setattr(sizes, "PAGE_S", 10)
    with cold(monkeypatch) as world:
        address, began_s = world.rig.leader().options.listen, world.rig.now
        reply = world.clerk.do(inspect(world.clerk.controllers, address, InspectSizes(0, 0, 0), timeout_s=10))
        assert reply["done"] and reply["keys"] > 0 and world.fetches > 1 and world.blocked == []
        assert 1 < world.rig.now - began_s < 2


def test_followers_prefetch_before_the_commit(monkeypatch):
    with cold(monkeypatch) as world:
        for process in world.replicas:
            process.media.stalled = True
        task = world.clerk.spawn(world.clerk.kv.incr(KEYS[0]))
        world.rig.sleep(0.2)
        assert not task.done and all(process.replica.prefetcher.fetches.count for process in world.replicas)
        for process in world.replicas:
            process.media.heal()
        assert world.rig.finish(task, 10) == 2


def test_slow_names_the_time_spent_reading(monkeypatch):
    with cold(monkeypatch, read_s=0.4) as world:
        for work in (world.clerk.kv.get(KEYS[0]), world.clerk.kv.incr(KEYS[1]), world.clerk.kv.get_many(KEYS[2:4])):
            world.clerk.do(work)
            [record, *_] = world.rig.leader().daemon.slow_log.records
            assert 0.19 < record.read_s <= record.phases.disk and record.read_s > 0.95 * sum(record.phases)


def park(world, plans):
    """Add (owner, rows) to the leader's prefetcher. The result gets (position, refusal) in the order of delivery."""
    leader, delivered = world.rig.leader(), []
    for position, (owner, count) in enumerate(plans):
        plan = ReadPlan([b"s%d/%d" % (position, row) for row in range(count)])
        leader.loop.post(
            leader.replica.prefetcher.add, plan, owner, 0, lambda *result: delivered.append(result), position
        )
    return delivered


def test_a_client_with_a_backlog_does_not_delay_the_others(monkeypatch):
    monkeypatch.setattr(prefetch, "THREADS_MAX", 2)
    with cold(monkeypatch) as world:
        delivered = park(world, [("bulk", 50)] * 10 + [("other", 1), ("other", 50)])
        world.rig.wait_until(lambda: len(delivered) == 12, "all are delivered")
        order = [position for position, _ in delivered]
        assert order[0] == 10 and order.index(11) <= 3


@pytest.mark.parametrize(("read_s", "rows"), [(0.0001, 4), (0.001, 3), (0.004, 1)])
def test_a_slow_disk_gets_more_reads_at_once(monkeypatch, read_s, rows):
    with cold(monkeypatch) as world:
        replica, calls = world.rig.leader().replica, []
        for _ in range(30):
            replica.prefetcher._note_wait(read_s)
        fetch = replica.prefetcher._store.engine.fetch
        monkeypatch.setattr(replica.store.engine, "fetch", lambda keys, *more: calls.append(keys) or fetch(keys, *more))
        delivered = park(world, [("client", 12)])
        world.rig.wait_until(lambda: delivered, "it is delivered")
        assert [len(keys) for keys in calls] == [rows] * (12 // rows)


@pytest.mark.parametrize(("read_s", "threads"), [(0.001, 48), (0.004, 96)])
def test_only_a_slow_disk_gets_all_threads(monkeypatch, read_s, threads):
    with cold(monkeypatch, read_s=1) as world:
        prefetcher = world.rig.leader().replica.prefetcher
        for _ in range(30):
            prefetcher._note_wait(read_s)
        park(world, [("client", 100)] * 20)
        world.rig.sleep(0.2)
        assert len(prefetcher._began_s) == threads


def test_one_client_gets_half_of_the_room(monkeypatch):
    monkeypatch.setattr(prefetch, "PARKED_MAX", 10)
    with cold(monkeypatch) as world:
        delivered = park(world, [("bulk", 1)] * 8 + [("other", 1)])
        world.rig.wait_until(lambda: len(delivered) == 9, "all are delivered")
        assert [position for position, refusal in delivered if isinstance(refusal, Busy)] == [5, 6, 7]


def test_a_leader_whose_reads_hang_is_replaced(monkeypatch):
    with cold(monkeypatch) as world:
        rig, leader = world.rig, world.rig.leader()
        leader.reads_hang_until = rig.now + 1_000
        delivered = park(world, [("client", 1)])
        rig.sleep(8)
        assert rig.leader() is leader and not delivered
        rig.wait_until(lambda: rig.leader() is not leader, "another one leads", 10)
        assert [str(refusal) for _, refusal in delivered] == [str(prefetch._stalled())]
        assert "a read from the disk has been pending" in str(leader.daemon.readiness())
        assert world.clerk.do(world.clerk.kv.incr(KEYS[0])) == 2
        leader.reads_hang_until = 0
        rig.wait_equal()
        rig.sleep(2)
        assert all(check.problem is None for check in leader.daemon.readiness())


def test_a_client_is_told_why_its_read_is_refused(monkeypatch):
    def refusal_of(key):
        request = Get(0, shard_of(key, 4), key)
        with pytest.raises(Busy) as refusal:
            world.clerk.do(inspect(world.clerk.controllers, leader.options.listen, request, timeout_s=60), 60)
        return str(refusal.value)

    with cold(monkeypatch) as world:
        leader = world.rig.leader()
        with monkeypatch.context() as patch:
            patch.setattr(prefetch, "PARKED_MAX", 0)
            assert "too many requests are waiting for the disk" in refusal_of(KEYS[0])
        leader.reads_hang_until = world.rig.now + 1_000
        assert "its reads don't complete" in refusal_of(KEYS[1])


def test_a_paused_process_does_not_blame_its_disk(monkeypatch):
    with cold(monkeypatch, read_s=2) as world:
        leader = world.rig.leader()
        delivered = park(world, [("client", 1)])
        world.rig.sleep(0.1)
        leader.pause()
        world.rig.sleep(30)
        leader.resume()
        world.rig.wait_until(lambda: delivered, "it is delivered")
        assert delivered == [(0, None)]
