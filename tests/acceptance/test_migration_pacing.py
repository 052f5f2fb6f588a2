"""The speed, convergence and pauses of migrations, in the simulator's virtual time."""

from __future__ import annotations

import asyncio
import itertools

import pytest

from raftkv.daemons.replica.replica import Replica
from raftkv.daemons.shardkv.migration.moves import Moves
from raftkv.machines.commands.migration import ImportChunk
from raftkv.machines.shardkv.migration import exports
from raftkv.machines.slots import shard_of
from raftkv.protocol.requests.migration import ShardChanges, ShardPages, ShardPull
from tests.acceptance.sharded_rig import ShardedRig

MB = 1_000_000
SHARD = 0
TAG = next(b"{%d}" % n for n in itertools.count() if shard_of(b"{%d}" % n, 10) == SHARD)


class MovingRig(ShardedRig):
    """SHARD is at group 1 and holds `megabytes`. `move` gives it to group 2."""

    def __init__(self, megabytes, *, round_trip_s=0.001, value_bytes=20_000, log_bytes=-1):
        super().__init__(1, max_raft_state=log_bytes)
        self.join_gids(1, 2)
        self.admin.do(self.admin.controllers.move(SHARD, 1))
        self.settle()
        self.values = {TAG + b"%05d" % n: self.rng.randbytes(value_bytes) for n in range(megabytes * MB // value_bytes)}
        self.admin.do(self.admin.kv.put_many(self.values))
        self.network.profile.latency_s = round_trip_s / 2
        self.sleep(31 if round_trip_s > 0.001 else 0)  # until the replicas have forgotten the old base latency

    def role(self, gid):
        return self.leader(self.group_of(gid)).daemon.role

    def move(self):
        self.admin.do(self.admin.controllers.move(SHARD, 2))

    def wait_arrived(self, within_s=60):
        return self.wait_until(lambda: self.machine(2).serves(SHARD), "the shard's arrival", within_s)

    def report(self):
        return next(iter(self.role(2).status(False)["migrations"]), {})

    def check_values(self):
        async def read():
            return {key: found.value async for key, found in self.admin.kv.scan(TAG)}

        assert self.admin.do(read()) == self.values

    def writers(self, count, keys, value_bytes, pause_s=0.0):
        """Start writers on one new client. Return their acknowledgement times, and a function that stops them."""
        clerk, times, is_stopped, numbers = self.clerk(), [], [], itertools.count()

        async def write(own_keys):
            for key in itertools.cycle(own_keys):
                if is_stopped:
                    return
                value = (b"%d" % next(numbers)).ljust(value_bytes)
                await clerk.kv.put(key, value)
                self.values[key] = value
                times.append(self.now)
                await asyncio.sleep(pause_s)

        def stop():
            is_stopped.append(True)
            self.finish_all(tasks, 30)
            assert not [task.error for task in tasks if task.error]

        tasks = [clerk.spawn(write(keys[number::count])) for number in range(count)]
        return times, stop


def longest_gap_s(times):
    return max(later - earlier for earlier, later in itertools.pairwise(times))


@pytest.mark.release
def test_network_latency_is_not_mistaken_for_load():
    """One page at a time would take 15 s, and the simulated link needs 1.3 s. The writer sees a short freeze."""
    with MovingRig(16, round_trip_s=0.02) as rig:
        times, stop = rig.writers(1, [TAG + b"other"], 10)
        rig.move()
        assert rig.wait_arrived() < 3.0
        rig.sleep(0.5)
        stop()
        assert longest_gap_s(times) < 0.3
        rig.check_values()


@pytest.mark.release
@pytest.mark.parametrize("gid", [1, 2], ids=["at the source", "at the destination"])
def test_the_copy_yields_to_queueing_clients_but_finishes(monkeypatch, gid):
    with MovingRig(24) as rig:
        monkeypatch.setattr(rig.role(gid).replica, "client_pressure", lambda: 2.0)
        rig.move()
        rig.sleep(1.0)
        report = rig.report()
        assert report["slowed_by"] == "clients' requests, which take priority" and report["waits_for"] is None
        assert MB < report["bytes_per_s"] < 4 * MB
        assert rig.wait_arrived() < 6, "a delay that persists without the copy is tolerated after five seconds"
        rig.check_values()


@pytest.mark.release
def test_writes_that_outrun_the_copy_are_throttled_and_the_freeze_stays_short():
    with MovingRig(3, round_trip_s=0.02) as rig:
        rig.role(2).totals.copies.bytes_per_s = MB  # a slow link between the groups
        _, stop_heavy = rig.writers(4, list(rig.values), 20_000)
        light_times, stop_light = rig.writers(1, [TAG + b"other"], 10, pause_s=0.02)
        rig.move()
        rig.wait_until(lambda: rig.role(1).throttled_shards, "the throttle", 30)
        assert "heavy writes" in rig.report()["slowed_by"]
        rig.wait_arrived(15)
        assert rig.machine(2).imports.import_of(SHARD) is None
        rig.sleep(0.5)
        assert not rig.role(1).throttled_shards
        stop_heavy()
        stop_light()
        assert longest_gap_s(light_times) < 1.0
        rig.check_values()


@pytest.mark.release
def test_large_throttled_writes_do_not_delay_a_light_client():
    with MovingRig(6, round_trip_s=0.02, value_bytes=500_000) as rig:
        rig.role(2).totals.copies.bytes_per_s = MB // 2
        _, stop_heavy = rig.writers(2, list(rig.values), 500_000, pause_s=0.5)
        light_times, stop_light = rig.writers(1, [TAG + b"other"], 10, pause_s=0.2)
        rig.move()
        rig.wait_until(lambda: rig.role(1).throttled_shards, "the throttle", 60)
        rig.wait_arrived()
        stop_heavy()
        stop_light()
        assert longest_gap_s(light_times) < 1.0


@pytest.mark.long
def test_slow_fetches_rarely_overlap(monkeypatch):
    """A fetch takes 2 s, and four at once would all exceed the timeout of 3 s."""
    ask, link, queued = Moves._ask, asyncio.Lock(), []

    async def ask_slowly(self, gid, body):
        reply = await ask(self, gid, body)
        if type(body) is ShardPages and not body.since:
            queued.append(link.locked())
            async with link:
                await asyncio.sleep(2)
        return reply

    with ShardedRig(1) as rig:
        rig.join_gids(1)
        rig.put_keys(rig.admin, 30, 70_000)
        monkeypatch.setattr(Moves, "_ask", ask_slowly)
        rig.join_gids(2)
        rig.settle(120)
        rig.round(rig.admin, append=False)
    assert len(queued) > 8 and sum(queued) < len(queued) / 4


@pytest.mark.release
def test_a_throttle_ends_when_the_destination_fails():
    with MovingRig(2, round_trip_s=0.01) as rig:
        rig.role(2).totals.copies.bytes_per_s = MB
        _, stop = rig.writers(2, list(rig.values), 20_000)
        rig.move()
        rig.wait_until(lambda: rig.role(1).throttled_shards, "the throttle", 30)
        rig.stop_groups(2)
        rig.wait_until(lambda: not rig.role(1).throttled_shards, "the throttle's end", 2.5)
        stop()
        rig.start_groups(2)
        rig.wait_arrived()
        rig.check_values()


@pytest.mark.release
@pytest.mark.parametrize("is_leader", [True, False], ids=["leader", "follower"])
def test_the_copy_pauses_before_a_disk_is_full(is_leader):
    with MovingRig(8, log_bytes=MB // 4) as rig:
        leader = rig.leader(rig.group_of(2))
        process = next(each for each in rig.group_of(2).processes if (each is leader) == is_leader)
        process.media.capacity_bytes = process.media.used_bytes() + 5 * MB
        rig.move()
        rig.sleep(5)
        report = rig.report()
        assert f"the disk of replica 2/{process.options.replica} is nearly full" in report["waits_for"]
        assert MB < report["bytes"] < 4 * MB and report["bytes_per_s"] == 0
        assert process.running and process.media.capacity_bytes - process.media.used_bytes() > MB / 2
        rig.check_values()
        process.media.capacity_bytes = None
        rig.wait_arrived()
        rig.check_values()


@pytest.mark.long
def test_a_destination_of_0_6_0_gets_single_pages(monkeypatch):
    ask, sent = Moves._ask, set()

    async def ask_for_one_page(self, gid, body):
        if type(body) is not ShardPages:
            return await ask(self, gid, body)
        copy = body.shard, body.to_gid, body.config_num, body.attempt, body.list_id
        body = ShardChanges(*copy, body.since, body.cursor) if body.since else ShardPull(*copy, body.cursor)
        sent.add(type(body))
        return [[await ask(self, gid, body)], 0]

    monkeypatch.setattr(Moves, "_ask", ask_for_one_page)
    with MovingRig(1) as rig:
        rig.move()
        rig.wait_arrived()
        rig.check_values()
    assert sent == {ShardPull, ShardChanges}


@pytest.mark.long
def test_a_new_leader_proposes_no_page_before_it_has_applied_those_of_the_old_one(monkeypatch):
    """Its pages would reuse their numbers for other rows, and a later one would be accepted after a gap."""
    monkeypatch.setattr(exports, "PAGE_ROWS_MAX", 1)
    submit, first_pages = Replica.submit, {}

    def recording(self, raw, *others):
        if isinstance(command := self.machine.codec.decode(raw), ImportChunk):
            first_pages.setdefault(self.raft.term, command.chunk)
        submit(self, raw, *others)

    monkeypatch.setattr(Replica, "submit", recording)
    with MovingRig(4) as rig:
        group = rig.group_of(2)
        old = rig.leader(group)
        rig.move()
        while not old.daemon.replica.writes.pending > 8:
            rig.sleep(0.0002)
        rig.sleep(0.001)  # the followers have these pages, and don't know that they are committed
        term, heir = old.daemon.replica.raft.term, next(each for each in group.processes if each is not old)
        old.kill()
        rig.sleep(0.1)
        applied = heir.daemon.machine.imports.progress[SHARD].chunks
        rig.wait_until(lambda: max(first_pages) > term, "the new leader's first page")
        assert first_pages[max(first_pages)] > applied
        old.start()
        rig.wait_arrived()
        rig.check_values()
