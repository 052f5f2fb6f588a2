"""The last leave at the controllers: how it starts and ends."""

from __future__ import annotations

from raftkv.machines.controller.last_leave_book import LAST_LEAVE_MAX_MS
from tests.machines.support import Controllers, check_config

DRAIN_OVER = 30


def test_a_finished_last_leave_discards_all_shards() -> None:
    controllers = Controllers()
    controllers.join(1, 2)
    controllers.tick(7_000)
    assert controllers.begin_last_leave(2, 1) == [0, 1]
    assert controllers.machine.last_ended_leave == 0
    assert controllers.finish_last_leave(1, 2, 1) == [0, 2]
    check_config(controllers.latest, [])
    assert controllers.latest.given_up_ms == 7_000
    assert controllers.machine.last_ended_leave == 1
    assert controllers.finish_last_leave(1, 2, 1) == [DRAIN_OVER]


def test_clients_that_remove_the_same_groups_share_one_last_leave() -> None:
    controllers = Controllers()
    controllers.join(1)
    assert controllers.begin_last_leave(1) == controllers.begin_last_leave(1) == [0, 1]
    assert controllers.cancel_last_leave(1) == [0, 1]
    assert controllers.finish_last_leave(1, 1) == [DRAIN_OVER]
    assert controllers.begin_last_leave(1) == [0, 2]
    assert controllers.machine.last_ended_leave == 1
    controllers.cancel_last_leave(1)
    assert controllers.machine.last_ended_leave == 1, "a delayed cancellation of an earlier one"
    assert controllers.finish_last_leave(2, 1) == [0, 2]


def test_a_shard_map_change_ends_a_last_leave() -> None:
    controllers = Controllers()
    controllers.join(1)
    assert controllers.begin_last_leave(1) == [0, 1]
    controllers.join(2)
    assert controllers.machine.last_ended_leave == 1
    assert controllers.finish_last_leave(1, 1) == [DRAIN_OVER]


def test_a_last_leave_must_name_all_groups_of_the_latest_configuration() -> None:
    controllers = Controllers()
    controllers.join(1, 2)
    assert controllers.begin_last_leave(1) == [DRAIN_OVER], "it isn't the last one"
    assert controllers.begin_last_leave(1, 2, config_num=0) == [DRAIN_OVER]
    assert controllers.begin_last_leave(1, 9) == [18, 9]
    for arguments in ([[1, 2], "1"], [[], 1], [[1, 2]], [7, 7]):
        assert controllers.run_one(controllers.client.command(69, *arguments, shard=-1))[0] == 8
    assert controllers.run_one(controllers.client.command(70, None, shard=-1))[0] == 8
    assert controllers.machine.last_ended_leave == 0


def test_an_abandoned_last_leave_times_out() -> None:
    controllers = Controllers()
    controllers.join(1)
    controllers.tick(5_000)
    controllers.begin_last_leave(1)
    controllers.tick(LAST_LEAVE_MAX_MS - 1)
    assert controllers.machine.last_ended_leave == 0
    controllers.machine.load(controllers.engine)
    assert controllers.machine.last_ended_leave == 0
    controllers.tick(1)
    assert controllers.machine.last_ended_leave == 1
    controllers.machine.load(controllers.engine)
    assert controllers.machine.last_ended_leave == 1
