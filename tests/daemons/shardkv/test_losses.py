"""One of several groups loses all its disks and is declared lost. The production daemons run in the simulator."""

from __future__ import annotations

import random

import pytest

from raftkv.client.losses import Forecast
from raftkv.machines.shard_states import ShardState
from raftkv.machines.slots import shard_of
from raftkv.protocol.errors import BadRequest, LastGroup, OutcomeUnknown, Unavailable
from raftkv.sim.cluster import Group, shards_of
from raftkv.sim.invariants import GroupInvariants
from raftkv.storage.memory import MemoryBacking
from tests.acceptance.kv_rig import Clerk, Rig
from tests.acceptance.rigs import NO_LIMIT

SHARDS = 10
KEYS = [next(key for key in (b"key-%d" % n for n in range(999)) if shard_of(key, SHARDS) == s) for s in range(SHARDS)]
"""A key of each shard."""


class LossRig(Rig):
    """Three groups, and a clerk that has written all KEYS."""

    def __init__(self, seed: int = 0, *, groups: int = 3, max_raft_state: int = NO_LIMIT) -> None:
        super().__init__(3, seed, groups=groups, shards=SHARDS, max_raft_state=max_raft_state)
        self.admin: Clerk = self.clerk(timeout_s=10.0)
        for key in KEYS:
            self.admin.do(self.admin.kv.put(key, b"old"))

    def group_of(self, gid: int) -> Group:
        return next(group for group in self.cluster.serving_groups if group.gid == gid)

    def lose(self, gid: int) -> None:
        """Kill all of the group's daemons."""
        for process in self.group_of(gid).processes:
            process.kill()

    def found_anew(self, gid: int) -> None:
        """Restart the group's daemons with empty disks, so that they bootstrap it again."""
        group = self.group_of(gid)
        for process in group.processes:
            process.media.replace(None)
            process.backing = MemoryBacking(process.world.rng(f"{process.host}/new engine"))
            process.start()
        processes = {process.options.replica: process for process in group.processes}
        self.cluster._invariants[group] = GroupInvariants(group.name, processes, self._probes)
        self.cluster._shards.forget(gid)
        group.applied_index = 0
        self.wait_until(lambda: group.leader() is not None, "it is formed")

    def foresee(self, *gids: int) -> Forecast:
        return self.admin.do(self.admin.controllers.foresee_loss(gids))

    def give_up(self, forecast: Forecast) -> int:
        return self.admin.do(self.admin.controllers.give_up_lost(forecast))

    def moving(self, *gids: int) -> list[list[int]]:
        """Return a row for each shard that is migrating to or from these groups."""
        machines = [shards_of(rig_leader) for rig_leader in (self.leader(self.group_of(gid)) for gid in gids)]
        rows = [row for machine in machines for row in machine.placement.held_shards() if row[1] != ShardState.SERVING]
        return rows + [[shard] for machine in machines for shard in machine.placement.awaited_shards()]

    def owned_by(self, gid: int) -> tuple[int, ...]:
        return tuple(self.admin.do(self.admin.controllers.query()).shards_of(gid))

    def values(self) -> list[bytes | None]:
        found = [self.admin.do(self.admin.kv.get(key)) for key in KEYS]
        return [None if value is None else value.value for value in found]

    def check_values(self, lost: tuple[int, ...]) -> None:
        assert self.values() == [None if shard in lost else b"old" for shard in range(SHARDS)]


@pytest.mark.long
def test_the_shards_of_a_lost_group_are_recreated_empty_and_others_are_kept() -> None:
    with LossRig() as rig:
        lost = rig.owned_by(2)
        rig.lose(2)
        forecast = rig.foresee(2)
        assert forecast == Forecast("shardkv", (2,), 1, lost)
        assert rig.give_up(forecast) == 2
        rig.check_values(lost)
        for key in KEYS:
            rig.admin.do(rig.admin.kv.put(key, b"new"))
        rig.found_anew(2)
        addresses = list(rig.group_of(2).addresses.values())
        rig.admin.do(rig.admin.controllers.join({2: addresses}))
        rig.wait_until(lambda: len(shards_of(rig.leader(rig.group_of(2))).shards.states()) == 3, "it has its share")
        assert rig.values() == [b"new"] * SHARDS, "it gets its shards from their holders"


@pytest.mark.long
def test_a_dead_group_can_be_declared_lost_after_it_has_left() -> None:
    """The shard map assigns its shards to other groups, which are waiting for the data."""
    with LossRig(1) as rig:
        lost = rig.owned_by(2)
        rig.lose(2)
        rig.admin.do(rig.admin.controllers.leave([2]))
        forecast = rig.foresee(2)
        assert forecast == Forecast("shardkv", (2,), 2, lost)
        rig.give_up(forecast)
        rig.check_values(lost)


@pytest.mark.long
def test_a_shard_that_has_not_yet_migrated_to_the_lost_group_is_kept() -> None:
    with LossRig(2) as rig:
        lost = rig.owned_by(2)
        rig.lose(2)
        mine = rig.owned_by(1)[0]
        rig.admin.do(rig.admin.controllers.move(mine, 2))
        forecast = rig.foresee(2)
        assert forecast.shards == lost and forecast.kept == ()
        rig.give_up(forecast)
        rig.check_values(lost)


@pytest.mark.long
def test_a_shard_that_was_frozen_for_the_lost_group_is_served_again() -> None:
    with LossRig(3) as rig:
        lost = rig.owned_by(2)
        mine = rig.owned_by(1)[0]
        source = rig.leader(rig.group_of(1))
        rig.admin.do(rig.admin.controllers.move(mine, 2))
        while shards_of(source).shards.state(mine) is not ShardState.EXPORTING:
            assert shards_of(source).serves(mine)
            rig.scheduler.run_until(rig.now + 0.0001)
        rig.lose(2)
        forecast = rig.foresee(2)
        assert (forecast.shards, forecast.kept) == (lost, ((mine, 1),))
        rig.give_up(forecast)
        rig.check_values(lost)


@pytest.mark.long
def test_unsafe_declarations_of_loss_are_refused() -> None:
    with LossRig(4, groups=2) as rig:
        with pytest.raises(BadRequest, match=r"group 2 responds at .*, so its disks are not all lost"):
            rig.foresee(2)
        rig.lose(2)
        before = rig.foresee(2)
        rig.admin.do(rig.admin.controllers.move(rig.owned_by(1)[0], 2))
        with pytest.raises(BadRequest, match="the shard map changed"):
            rig.give_up(before)
        rig.lose(1)
        with pytest.raises(Unavailable, match=r"or run `raftkv-ctl Leave 2,1 --lost` if it is lost too"):
            rig.foresee(2)
        with pytest.raises(LastGroup):
            rig.foresee(2, 1)


@pytest.mark.long
def test_an_unformed_daemon_does_not_prevent_declaring_its_group_lost() -> None:
    with LossRig(5) as rig:
        rig.lose(2)
        process = rig.group_of(2).processes[0]
        process.media.replace(None)
        process.backing = MemoryBacking(process.world.rng("new engine"))
        process.start()
        rig.sleep(1.0)
        assert process.daemon is not None and process.daemon.status()["state"] == "unformed"
        rig.give_up(rig.foresee(2))


@pytest.mark.long
def test_a_write_from_before_the_loss_is_refused() -> None:
    with LossRig(6) as rig:
        lost = rig.owned_by(2)
        key = KEYS[lost[0]]
        late = rig.clerk(timeout_s=60.0)
        late.do(late.kv.put(b"any", b"v"))
        rig.lose(2)
        task = late.spawn(late.kv.append(key, b"late"))
        rig.sleep(15.0)
        rig.give_up(rig.foresee(2))
        with pytest.raises(OutcomeUnknown):
            rig.finish(task, 60.0)
        assert rig.admin.do(rig.admin.kv.get(key)) is None


@pytest.mark.long
@pytest.mark.parametrize("seed", range(100, 106))
def test_the_loss_forecast_is_right_during_migrations(seed: int) -> None:
    """At any stage of the migrations, every shard that the forecast doesn't list as lost keeps its data."""
    with LossRig(seed) as rig:
        rng = random.Random(seed)
        for _ in range(rng.randint(1, 12)):
            rig.admin.do(rig.admin.controllers.move(rng.randrange(SHARDS), rng.choice((1, 2, 2, 3))))
            rig.sleep(rng.choice((0.0, 0.005, 0.02, 0.1)))
        if rng.random() < 0.3:
            rig.admin.do(rig.admin.controllers.leave([2]))
            rig.sleep(rng.choice((0.0, 0.01)))
        rig.lose(2)
        forecast = rig.foresee(2)
        rig.give_up(forecast)
        rig.check_values(forecast.shards)
        rig.wait_until(lambda: not rig.moving(1, 3), "all has arrived")
