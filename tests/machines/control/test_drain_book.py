"""Drains at the controllers: how they start and end."""

from __future__ import annotations

from raftkv.machines.control.drain_book import DRAIN_MAX_MS
from tests.machines.support import Controllers, check_config

DRAIN_OVER = 30


def test_the_last_groups_leave_by_a_drain() -> None:
    controllers = Controllers()
    controllers.join(1, 2)
    controllers.tick(7_000)
    assert controllers.drain(2, 1) == [0, 1]
    assert controllers.machine.drains_over == 0
    assert controllers.leave_drained(1, 2, 1) == [0, 2]
    check_config(controllers.latest, [])
    assert controllers.latest.given_up_ms == 7_000
    assert controllers.machine.drains_over == 1
    assert controllers.leave_drained(1, 2, 1) == [DRAIN_OVER]


def test_clients_that_drain_the_same_groups_share_one_drain() -> None:
    controllers = Controllers()
    controllers.join(1)
    assert controllers.drain(1) == controllers.drain(1) == [0, 1]
    assert controllers.lift(1) == [0, 1]
    assert controllers.leave_drained(1, 1) == [DRAIN_OVER]
    assert controllers.drain(1) == [0, 2]
    assert controllers.machine.drains_over == 1
    controllers.lift(1)
    assert controllers.machine.drains_over == 1, "a delayed cancellation of an earlier drain"
    assert controllers.leave_drained(2, 1) == [0, 2]


def test_a_shard_map_change_ends_a_drain() -> None:
    controllers = Controllers()
    controllers.join(1)
    assert controllers.drain(1) == [0, 1]
    controllers.join(2)
    assert controllers.machine.drains_over == 1
    assert controllers.leave_drained(1, 1) == [DRAIN_OVER]


def test_a_drain_must_name_all_groups_of_the_latest_configuration() -> None:
    controllers = Controllers()
    controllers.join(1, 2)
    assert controllers.drain(1) == [DRAIN_OVER], "it isn't the last one"
    assert controllers.drain(1, 2, config_num=0) == [DRAIN_OVER]
    assert controllers.drain(1, 9) == [18, 9]
    for arguments in ([[1, 2], "1"], [[], 1], [[1, 2]], [7, 7]):
        assert controllers.run_one(controllers.client.command(69, *arguments, shard=-1))[0] == 8
    assert controllers.run_one(controllers.client.command(70, None, shard=-1))[0] == 8
    assert controllers.machine.drains_over == 0


def test_an_abandoned_drain_times_out() -> None:
    controllers = Controllers()
    controllers.join(1)
    controllers.tick(5_000)
    controllers.drain(1)
    controllers.tick(DRAIN_MAX_MS - 1)
    assert controllers.machine.drains_over == 0
    controllers.machine.load(controllers.engine)
    assert controllers.machine.drains_over == 0
    controllers.tick(1)
    assert controllers.machine.drains_over == 1
    controllers.machine.load(controllers.engine)
    assert controllers.machine.drains_over == 1
