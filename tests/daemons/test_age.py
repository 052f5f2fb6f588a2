"""The work of a group doesn't grow without need with the number of configurations or of past clients."""

from __future__ import annotations

from collections import Counter

import pytest

from raftkv.client.tasks import gather_ordered
from raftkv.daemons.remote import map_follower
from raftkv.daemons.replica.proposals import submit
from raftkv.machines import sessions
from raftkv.machines.rows import prefix_end
from raftkv.machines.shardkv.past_owners import PastOwners
from raftkv.sim.cluster import Group, shards_of
from tests.acceptance.kv_rig import Rig
from tests.machines.support import Client, encode
from tests.wire import PUT

pytestmark = pytest.mark.long

CONFIGS = 100


def join(rig: Rig, group: Group) -> None:
    admin = rig.clerk()
    admin.do(admin.controllers.join({group.gid: list(group.addresses.values())}))


def add_configs(rig: Rig) -> None:
    """Groups that don't exist join and leave. With one shard, they get none."""
    admin = rig.clerk()

    async def join_and_leave(gid: int) -> None:
        await admin.controllers.join({gid: ["nowhere:1"]})
        await admin.controllers.leave([gid])

    admin.do(gather_ordered(map(join_and_leave, range(10, 10 + CONFIGS // 2)), 20))


def test_a_new_group_logs_old_configurations_in_batches() -> None:
    with Rig(1, 1, shards=1, groups=2, join=False) as rig:
        old, new = rig.cluster.serving_groups
        join(rig, old)
        late = rig.leader(new)
        rig.crash(late)
        add_configs(rig)
        rig.start(late)
        rig.leader(new)
        before = new.applied_index
        rig.wait_until(lambda: shards_of(late).config_num == CONFIGS + 1, "the last configuration")
        assert new.applied_index - before < 10


def test_search_for_a_holder_reads_each_configuration_once_and_yields(monkeypatch: pytest.MonkeyPatch) -> None:
    """While the source is down, the destination looks for earlier owners again and again."""
    with Rig(1, 1, shards=1, groups=2, join=False) as rig:
        old, new = rig.cluster.serving_groups
        join(rig, old)
        add_configs(rig)
        join(rig, new)
        source, target = rig.leader(old), rig.leader(new)
        rig.wait_until(lambda: shards_of(target).config_num == CONFIGS + 2, "the last configuration")
        flushed = target.loop.create_task(target.daemon.store.flush())  # or the restart would replay them
        rig.wait_until(flushed.done, "the flush")
        rig.crash(source)
        rig.crash(target)
        admin = rig.clerk()
        admin.do(admin.controllers.move(0, new.gid))
        add, reads_by_turn = PastOwners.add, Counter()

        def counted(self: PastOwners, config) -> None:
            if config.num < self.oldest:
                reads_by_turn[turns[0]] += 1
                target.loop.call_soon(turns.__setitem__, 0, turns[0] + 1)
            add(self, config)

        turns = [0]
        monkeypatch.setattr(PastOwners, "add", counted)
        rig.start(target)
        rig.sleep(10.0)
        assert reads_by_turn.total() == CONFIGS + 1 and max(reads_by_turn.values()) == 1
        rig.start(source)
        rig.wait_until(lambda: shards_of(target).serves(0), "the migration")


@pytest.mark.parametrize("expire", [False, True])
def test_sweeps_are_repeated_only_while_they_find_expired_sessions(
    monkeypatch: pytest.MonkeyPatch, expire: bool
) -> None:
    monkeypatch.setattr(sessions.SessionTable.sweep, "__defaults__", (10,))
    monkeypatch.setattr(map_follower, "CLUSTER_TIME_STEP_MS", 5_000)
    with Rig(1, 1, shards=1) as rig:
        leader = rig.leader()
        daemon, machine = leader.daemon, shards_of(leader)
        prefix = machine.shards.serving[0].session_prefix

        def stored() -> int:
            return len(list(daemon.store.engine.scan(prefix, prefix_end(prefix))))

        for number in range(300):
            command = machine.codec.decode(encode(Client(number).command(PUT, b"k", b"v", None, shard=0)))
            leader.loop.call_soon(submit, daemon.replica, command)
        rig.wait_until(lambda: stored() == 300, "the sessions")
        if expire:
            machine._session_lifetime_ms = 1
        rig.wait_until(lambda: machine.sweep_pending, "the first sweep")
        before = rig.group.applied_index
        rig.sleep(5.0)
        assert stored() == (0 if expire else 300)
        assert expire or rig.group.applied_index - before <= 6
