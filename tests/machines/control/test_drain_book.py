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


def test_one_drain_at_a_time_shared_by_whoever_wants_the_same() -> None:
    controllers = Controllers()
    controllers.join(1)
    assert controllers.drain(1) == controllers.drain(1) == [0, 1]
    assert controllers.lift(1) == [0, 1]
    assert controllers.leave_drained(1, 1) == [DRAIN_OVER]
    assert controllers.drain(1) == [0, 2]
    assert controllers.machine.drains_over == 1
    controllers.lift(1)
    assert controllers.machine.drains_over == 1, "somebody late, about another drain"
    assert controllers.leave_drained(2, 1) == [0, 2]


def test_every_change_of_the_map_ends_a_drain() -> None:
    controllers = Controllers()
    controllers.join(1)
    assert controllers.drain(1) == [0, 1]
    controllers.join(2)
    assert controllers.machine.drains_over == 1
    assert controllers.leave_drained(1, 1) == [DRAIN_OVER]


def test_only_all_groups_of_the_latest_map_are_drained() -> None:
    controllers = Controllers()
    controllers.join(1, 2)
    assert controllers.drain(1) == [DRAIN_OVER], "it isn't the last one"
    assert controllers.drain(1, 2, config_num=0) == [DRAIN_OVER]
    assert controllers.drain(1, 9) == [18, 9]
    for arguments in ([[1, 2], "1"], [[], 1], [[1, 2]], [7, 7]):
        assert controllers.run_one(controllers.client.command(69, *arguments, shard=-1))[0] == 8
    assert controllers.run_one(controllers.client.command(70, None, shard=-1))[0] == 8
    assert controllers.machine.drains_over == 0


def test_a_forgotten_drain_ends() -> None:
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
