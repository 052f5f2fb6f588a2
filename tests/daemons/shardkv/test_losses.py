"""One of several groups loses all its disks and is declared lost. The production daemons run in the simulator."""

from __future__ import annotations

import random

import pytest

from raftkv.client.admin.losses import Forecast
from raftkv.machines.shard_states import ShardState
from raftkv.protocol.errors import BadRequest, LastGroup, OutcomeUnknown, Unavailable
from raftkv.sim.cluster import shards_of
from raftkv.storage.memory import MemoryBacking
from tests.daemons.shardkv.loss_rig import KEYS, SHARDS, LossRig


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
