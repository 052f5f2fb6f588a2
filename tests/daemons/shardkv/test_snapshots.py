"""Snapshots and scans in transactions, with real daemons and clients in the simulator."""

import asyncio
from contextlib import nullcontext, suppress

import pytest

from raftkv.cli.kv.exporting import expiry_in_files
from raftkv.client.txn.attempts import OPTIMISTIC_MAX
from raftkv.daemons.shardkv import pins
from raftkv.daemons.shardkv.transactions.requests import Transactions
from raftkv.machines.slots import shard_of
from raftkv.protocol.errors import Aborted, BadRequest, Busy, Conflict, Locked, SnapshotLost, Unavailable
from raftkv.protocol.limits import PIN_IDLE_S
from raftkv.protocol.messages import Verb
from raftkv.protocol.request_codec import encode
from raftkv.protocol.requests.pins import PinRequest
from raftkv.storage.memory import MemoryEngine
from tests.acceptance.kv_rig import Rig
from tests.wire import PinOp

PAIRS = {b"k%02d" % number: b"%d" % number for number in range(40)}


@pytest.fixture
def rig():
    with Rig(3, 1, groups=2, coordinators=1) as rig:
        rig.sleep(3)
        clerk = rig.clerk()
        clerk.do(clerk.kv.put_many(PAIRS))
        yield rig


def take(clerk):
    return clerk.do(clerk.kv.snapshot().__aenter__())


async def contents(reader, **options):
    return {key: found.value async for key, found in reader.scan(b"k", **options)}


async def refresh_map(cluster):
    await cluster.router.renew_cluster_time(cluster.call("refresh"))


def readers_at(rig):
    return sum(len(process.daemon.role.pins) for group in rig.cluster.serving_groups for process in group.processes)


@pytest.mark.release
def test_snapshot_outlasts_writes_migrations_a_new_leader_and_idleness(rig):
    clerk = rig.clerk()
    clerk.do(clerk.kv.put(b"brief", b"", ttl_s=5))
    snap = take(clerk)
    assert clerk.do(clerk.kv.delete_prefix(b"k")) == len(PAIRS)
    clerk.do(clerk.controllers.leave([1]))
    leader = rig.leader()
    rig.isolate(leader)
    rig.wait_until(lambda: rig.leader_now() not in (None, leader), "an election", 10)
    rig.heal()
    rig.sleep(1.5 * PIN_IDLE_S)
    assert clerk.do(contents(snap)) == PAIRS
    assert list(clerk.do(contents(snap, reverse=True, limit=3))) == sorted(PAIRS)[:-4:-1]
    assert clerk.do(snap.count(b"k", start=b"k10", end=b"k20")) == 10
    assert {key: found.value for key, found in clerk.do(snap.get_many([*PAIRS, b"absent"])).items()} == PAIRS
    assert clerk.do(snap.get(b"brief")) is not None
    clerk.do(snap.close())
    assert readers_at(rig) == 0
    with pytest.raises(BadRequest, match="closed"):
        clerk.do(snap.get(b"k00"))


@pytest.mark.long
def test_delayed_duplicates_do_not_change_a_snapshot(rig):
    requests, leader = [], rig.leader()
    handlers = leader.daemon._service._dispatcher._handlers

    def noted(client, request_id, request):
        requests.append(encode(request)[1])
        leader.daemon.role.pins.handle(client, request_id, request)

    handlers.update({kind: noted for kind in handlers if issubclass(kind, PinRequest)})
    clerk = rig.clerk()
    snap = take(clerk)
    clerk.do(clerk.kv.delete_prefix(b"k"))

    async def repeat(bodies):
        channel = await clerk.kv._cluster.pool.get(leader.options.address, timeout_s=1)
        for body in bodies:
            with suppress(Busy):
                await channel.request(Verb.PIN, body, timeout_s=1)

    clerk.do(repeat([*requests, [-1, PinOp.OPEN, snap._view.pins._cut.token]]))
    take(clerk)
    assert clerk.do(contents(snap)) == PAIRS


@pytest.mark.long
def test_exported_expiry_counts_from_the_snapshot(rig):
    clerk = rig.clerk()
    clerk.do(clerk.kv.put(b"brief", b"", ttl_s=60))
    snap = take(clerk)
    snap._view.pins._taken_s = 1_000.0
    assert expiry_in_files(clerk.do(snap.get(b"brief"))) == pytest.approx(1_060_000, abs=1_000)


@pytest.mark.long
def test_snapshot_is_lost_with_its_replica(rig):
    clerk = rig.clerk(timeout_s=8)
    snap = take(clerk)
    rig.crash(rig.leader())
    with pytest.raises(SnapshotLost, match="group 2"):
        clerk.do(contents(snap))
    assert clerk.do(contents(take(clerk))) == PAIRS


@pytest.mark.long
@pytest.mark.parametrize(
    ("how", "survivors", "later_maps"), [("kill", 0, 0), ("lose_power", 0, 0), ("kill", 1, 1), ("kill", 0, 20)]
)
def test_snapshot_is_lost_with_a_group_that_has_left(rig, how, survivors, later_maps):
    clerk = rig.clerk(timeout_s=8)
    snap = take(clerk)
    group = rig.cluster.serving_groups[1]
    leader = rig.leader(group)
    clerk.do(clerk.controllers.leave([group.gid]))
    rig.sleep(3)
    assert clerk.do(contents(snap)) == PAIRS
    for process in sorted(group.processes, key=lambda each: each is leader)[survivors:]:
        rig.end(process, how)
    for _ in range(later_maps):
        clerk.do(clerk.controllers.move(0, 1))
        clerk.do(refresh_map(clerk.kv._cluster))
    for _ in range(2):
        began_s = rig.now
        with pytest.raises(SnapshotLost, match="group 2"):
            clerk.do(contents(snap))
        assert how == "lose_power" or rig.now - began_s < 2
    for process in group.processes:
        rig.revive(process)


@pytest.mark.long
def test_snapshots_of_killed_readers_expire_or_make_room(rig, monkeypatch):
    monkeypatch.setattr(pins, "PINS_MAX", 1)
    reader, other = rig.clerk(), rig.clerk(timeout_s=2)
    take(reader)
    with pytest.raises(Busy, match="too many snapshots"):
        take(other)
    reader.process.kill()
    rig.sleep(pins.ABANDONED_S)
    take(other)
    other.process.kill()
    assert readers_at(rig) == 2
    rig.sleep(PIN_IDLE_S + 10)
    assert readers_at(rig) == 0


@pytest.mark.long
def test_low_disk_space_ends_snapshots(rig, monkeypatch):
    clerk = rig.clerk(timeout_s=2)
    snap = take(clerk)
    monkeypatch.setattr(rig.leader().daemon.store, "free_bytes", lambda: pins.FREE_BYTES_MIN - 1)
    rig.sleep(6)
    with pytest.raises(SnapshotLost):
        clerk.do(contents(snap))
    with pytest.raises(Busy, match="free disk space"):
        take(clerk)


@pytest.mark.long
def test_memory_limit_refuses_new_snapshots_but_keeps_open_ones(rig, monkeypatch):
    clerk = rig.clerk(timeout_s=2)
    snap = take(clerk)
    with monkeypatch.context() as patch:
        patch.setattr(MemoryEngine, "pinned_bytes", pins.PINNED_BYTES_MAX + 1)
        with pytest.raises(Busy, match="too many snapshots"):
            take(clerk)
        assert clerk.do(contents(snap)) == PAIRS
    assert clerk.do(contents(take(clerk))) == PAIRS


@pytest.mark.long
def test_dead_group_fails_snapshots_without_pausing_the_other(rig):
    clerk, reader = rig.clerk(), rig.clerk(timeout_s=5)
    shard_map = clerk.do(clerk.controllers.query())
    key = next(key for key in PAIRS if shard_map.owners[shard_of(key, rig.shards)] == 1)
    for process in rig.servers:
        rig.crash(process)
    taking = reader.spawn(reader.kv.snapshot().__aenter__())
    while not taking.done:
        began_s = rig.now
        clerk.do(clerk.kv.put(key, b""))
        assert rig.now - began_s < 0.05
        rig.sleep(0.02)
    assert type(taking.error) is Busy and "group 2" in str(taking.error)


@pytest.mark.long
def test_writes_resume_if_the_coordinator_dies_during_a_cut(rig):
    clerk, reader = rig.clerk(), rig.clerk(timeout_s=1)
    reader.spawn(reader.kv.snapshot().__aenter__())
    writes = rig.leader().daemon.replica.writes
    while not writes.is_holding:
        rig.sleep(0.0002)
    rig.crash(rig.cluster.groups[-1].processes[0])
    began_s = rig.now
    for key in PAIRS:
        clerk.do(clerk.kv.put(key, b""))
    assert 0.3 < rig.now - began_s < 1


@pytest.mark.release
def test_continuous_snapshots_leave_writers_most_of_their_rate(rig):
    async def transfer(kv, count, until_s):
        while rig.now < until_s:
            async with kv.transaction() as txn:
                for key in list(PAIRS)[:6]:
                    await txn.put(key, b"%d" % count[0])
            count[0] += 1
            await asyncio.sleep(0.012)

    async def read(kv, count, until_s):
        while rig.now < until_s:
            async with kv.snapshot() as snap:
                assert len(set((await contents(snap, limit=6)).values())) == 1
            count[0] += 1

    writer, reader = rig.clerks_of(2)
    alone, beside, snapshots = [0], [0], [0]
    writer.do(transfer(writer.kv, alone, rig.now + 4))
    until_s = rig.now + 4
    tasks = [writer.spawn(transfer(writer.kv, beside, until_s)), reader.spawn(read(reader.kv, snapshots, until_s))]
    rig.finish_all(tasks, 10)
    assert [task.error for task in tasks] == [None, None]
    assert beside[0] > 0.85 * alone[0] and snapshots[0] > 20


@pytest.mark.long
def test_one_group_needs_no_coordinators_but_several_do():
    with Rig(1, 1, groups=2, join=False) as rig:
        addresses = {gid: [group.processes[0].options.address] for gid, group in enumerate(rig.cluster.groups) if gid}
        rig.join({1: addresses[1]})
        clerk = rig.clerk()
        clerk.do(clerk.kv.put(b"k", b"v"))
        assert clerk.do(contents(take(clerk))) == {b"k": b"v"}
        rig.join({2: addresses[2]})
        rig.sleep(3)
        with pytest.raises(Unavailable, match="raftkv coordinator"):
            take(clerk)


# ---- transactions


@pytest.mark.long
@pytest.mark.parametrize("writes", [False, True])
@pytest.mark.parametrize(
    ("options", "inserted", "conflicts"),
    [
        ({}, b"k20x", True),
        ({}, b"l", False),
        ({"limit": 3}, b"k01x", True),
        ({"limit": 3}, b"k02x", False),
        ({"limit": 3, "reverse": True}, b"k37x", True),
        ({"limit": 3, "reverse": True}, b"k36x", False),
        ({"start": b"k5"}, b"k6", True),
    ],
)
def test_commit_depends_on_the_range_up_to_the_limit(rig, options, inserted, conflicts, writes):
    async def race(kv):
        async with kv.transaction() as txn:
            await contents(txn, **options)
            await kv.put(inserted, b"")
            await (txn.put(b"other", b"") if writes else txn.get(b"other"))

    clerk = rig.clerk()
    with pytest.raises(Conflict) if conflicts else nullcontext():
        clerk.do(race(clerk.kv))


@pytest.mark.long
def test_repeated_scans_count_as_one_range_and_must_agree(rig):
    async def consume(kv):
        async with kv.transaction() as txn:
            for _ in range(30):
                [key] = await contents(txn, limit=1)
                await txn.delete(key)
            assert len(txn._ranges) == 1
            await kv.put(b"k05x", b"")
            with pytest.raises(Conflict, match="k05x"):
                await txn.count(b"k")

    clerk = rig.clerk()
    with pytest.raises(Conflict):
        clerk.do(consume(clerk.kv))


@pytest.mark.long
def test_reader_falls_back_to_a_snapshot(rig):
    clerk, counts = rig.clerk(), []

    async def count(txn):
        counts.append(await txn.count(b"k"))
        await clerk.kv.put(b"k-%d" % len(counts), b"")
        return counts[-1]

    assert clerk.do(clerk.kv.run_transaction(count)) == len(PAIRS) + OPTIMISTIC_MAX
    assert readers_at(rig) == 0


@pytest.mark.release
@pytest.mark.parametrize("yields", [True, False])
def test_overlapping_range_locks_starve_an_insert_unless_votes_yield(rig, monkeypatch, yields):
    async def scan(kv, key):
        while not is_done:
            with suppress(Conflict, Aborted):
                async with kv.transaction() as txn:
                    await txn.count(b"empty/")
                    await txn.put(key, b"")

    if not yields:
        monkeypatch.setattr(Transactions, "_yield_to_writes", lambda *_: None)
    is_done, tasks = False, []
    for clerk in rig.clerks_of(6):
        tasks.append(clerk.spawn(scan(clerk.kv, clerk.host)))
        rig.sleep(0.003)
    rig.sleep(0.1)
    clerk = rig.clerk(timeout_s=1)
    with nullcontext() if yields else pytest.raises(Locked):
        clerk.do(clerk.kv.put(b"empty/key", b""))
    is_done = True
    rig.finish_all(tasks, 5)
