"""What the controllers know of groups beside the map: a group is founded once, and shown where its members live."""

from __future__ import annotations

from typing import Any

import pytest

from raftkv.machines.commands import FOUND, JOIN, LOCATE, REGISTER
from raftkv.machines.control.directory import LISTINGS_MAX
from raftkv.machines.controller import COORDINATORS_MAX, ShardMapMachine
from raftkv.machines.results import BAD_REQUEST, GROUP_EXISTS, OK
from tests.machines.support import Controllers, addresses_of

STORES = [[0, b"A" * 16], [1, b"B" * 16], [2, b"C" * 16]]
OTHERS = [[0, b"D" * 16], [1, b"E" * 16], [2, b"F" * 16]]


class Directory(Controllers):
    """The controllers at level 1. After each command what a restart reads from the rows must be the same."""

    def __init__(self) -> None:
        super().__init__()
        self.machine.set_level(1)

    def send(self, op: int, *fields: Any) -> list[Any]:
        result = self.run_one(self.client.command(op, *fields, shard=-1))
        again = ShardMapMachine()
        again.load(self.engine)
        assert (again.present, again.moved_away, again.coordinators) == (
            self.machine.present,
            self.machine.moved_away,
            self.machine.coordinators,
        )
        return result

    def found(self, stores: list[Any], gid: int = 1, role: str = "shardkv") -> list[Any]:
        return self.send(FOUND, role, gid, stores)

    def locate(self, index: int, *addresses: str | None, gid: int = 1, role: str = "shardkv") -> None:
        """Report the members' addresses by place; None for a place that nobody has."""
        seats = [[place, address] for place, address in enumerate(addresses) if address is not None]
        assert self.send(LOCATE, role, gid, index, seats) == [OK, gid]

    def join_at(self, *addresses: str, gid: int = 1) -> None:
        assert self.send(JOIN, [[gid, list(addresses)]])[0] == OK

    def shown(self, gid: int = 1) -> tuple[str, ...]:
        assert self.machine.present is not None
        return self.machine.present.groups[gid]


@pytest.fixture
def controllers() -> Directory:
    return Directory()


def test_a_group_is_founded_once(controllers: Directory) -> None:
    assert controllers.found(STORES) == [OK, 1]
    assert controllers.found(OTHERS) == [GROUP_EXISTS, 1]
    assert controllers.found(STORES) == [OK, 1], "it heard no answer"
    assert controllers.found(OTHERS, role="coordinator") == [OK, 1], "that is another group"
    assert controllers.found(OTHERS, gid=2) == [OK, 2]


def test_a_group_from_before_the_records_is_not_founded_again(controllers: Directory) -> None:
    controllers.locate(7, "a:1", "a:2", "a:3")
    assert controllers.found(STORES) == [GROUP_EXISTS, 1]


def test_groups_are_founded_again_when_all_data_was_given_up(controllers: Directory) -> None:
    controllers.found(STORES)
    controllers.found(STORES, role="coordinator")
    controllers.join(1)
    controllers.join(2)
    controllers.leave(1)
    assert controllers.found(OTHERS) == [GROUP_EXISTS, 1], "it may still hold what hasn't moved yet"
    controllers.leave(2, force=True)
    assert controllers.found(OTHERS, role="coordinator") == [GROUP_EXISTS, 1]
    assert controllers.found(OTHERS) == [OK, 1]
    assert controllers.found(STORES) == [GROUP_EXISTS, 1]


def test_a_group_that_comes_back_with_its_stores_is_not_founded_again(controllers: Directory) -> None:
    """It was drained, so it left without data, and its directories are still there."""
    controllers.found(STORES)
    controllers.join(1)
    controllers.leave(1, force=True)
    controllers.locate(5, "a:1")
    controllers.join(1)
    controllers.locate(5, "a:1")
    assert controllers.found(OTHERS) == [GROUP_EXISTS, 1]


def test_members_that_move_are_shown_where_they_live(controllers: Directory) -> None:
    controllers.locate(5, "a:1", "a:2", "a:3")
    controllers.join_at("a:1", "a:2", "a:3")
    assert controllers.shown() == ("a:1", "a:2", "a:3")
    controllers.locate(9, "a:1", "b:2", "a:3")
    assert controllers.shown() == ("a:1", "b:2", "a:3")
    controllers.locate(7, "a:1", "a:2", "a:3")
    assert controllers.shown() == ("a:1", "b:2", "a:3"), "that came from an earlier leader"
    controllers.locate(10, "b:2", "a:1", "a:3")
    assert controllers.shown() == ("b:2", "a:1", "a:3"), "two have changed places"
    controllers.locate(11, "b:2", None, "a:3")
    controllers.locate(12, "b:2", None, "a:3", "a:4")
    assert controllers.shown() == ("b:2", "a:3", "a:4")
    assert controllers.latest.groups[1] == ("a:1", "a:2", "a:3"), "a configuration never changes"


def test_an_address_that_no_member_has_reported_stays(controllers: Directory) -> None:
    """Clients outside of a container network know published ports."""
    controllers.join_at("host:1", "host:2", "host:3")
    controllers.locate(5, "a:1", "a:2", "a:3")
    controllers.locate(6, "a:1", "a:2", "b:3")
    assert controllers.shown() == ("host:1", "host:2", "host:3")


def test_a_member_that_moved_before_the_first_report_is_shown_where_it_lives(controllers: Directory) -> None:
    controllers.join_at("a:1", "a:2", "a:3")
    controllers.locate(5, "a:1", "b:2", "a:3")
    assert controllers.shown() == ("a:1", "b:2", "a:3")
    controllers.locate(6, "a:1", "b:2", "b:3")
    assert controllers.shown() == ("a:1", "b:2", "b:3")


def test_a_group_that_joins_with_an_address_that_a_member_has_left(controllers: Directory) -> None:
    controllers.locate(5, "a:1", "b:2", "a:3", gid=2)
    controllers.join_at("a:1", "a:2", gid=2)
    assert controllers.shown(gid=2) == ("a:1", "b:2")


def test_a_group_that_left_and_moved(controllers: Directory) -> None:
    """It may still hold shards, so the others have to find it."""
    controllers.join(1, 2)
    controllers.locate(5, *addresses_of(1))
    controllers.leave(1)
    assert controllers.machine.moved_away == {}
    controllers.locate(6, "b:1", *addresses_of(1)[1:])
    assert controllers.machine.moved_away == {1: ("b:1", *addresses_of(1)[1:])}
    controllers.join_at("c:1")
    assert controllers.machine.moved_away == {}
    assert controllers.shown() == ("c:1",), "who joins it knows best"


def test_coordinators_are_where_they_report(controllers: Directory) -> None:
    assert controllers.send(REGISTER, 3, ["t:1", "t:2"]) == [OK, 3]
    controllers.locate(5, "t:1", "u:2", gid=3, role="coordinator")
    assert controllers.machine.coordinators == {3: ("t:1", "u:2")}
    assert controllers.send(REGISTER, 3, ["t:1", "t:2"]) == [OK, 3], "from a leader that is behind"
    assert controllers.machine.coordinators == {3: ("t:1", "u:2")}


def test_there_is_a_limit() -> None:
    controllers = Controllers()
    controllers.machine.set_level(1)
    for gid in range(1, LISTINGS_MAX + 1):
        assert controllers.run_one(controllers.client.command(FOUND, "shardkv", gid, STORES, shard=-1)) == [OK, gid]
    for role in ("shardkv", "coordinator"):
        refused = controllers.run_one(controllers.client.command(FOUND, role, LISTINGS_MAX + 1, STORES, shard=-1))
        assert refused[0] == BAD_REQUEST


def test_a_group_of_coordinators_too_many(controllers: Directory) -> None:
    for gid in range(1, COORDINATORS_MAX + 1):
        controllers.locate(1, "t:1", gid=gid, role="coordinator")
    assert controllers.send(LOCATE, "coordinator", 99, 1, [[0, "t:1"]])[0] == BAD_REQUEST


@pytest.mark.parametrize(
    "fields",
    [
        [FOUND, "controller", 1, STORES],
        [FOUND, "shardkv", 0, STORES],
        [FOUND, "shardkv", "1", STORES],
        [FOUND, "shardkv", 1, []],
        [FOUND, "shardkv", 1, [[0, b"short"]]],
        [FOUND, "shardkv", 1, [[0]]],
        [FOUND, "shardkv", 1, [[0, b"A" * 16], [0, b"B" * 16]]],
        [FOUND, "shardkv", 1, [[-1, b"A" * 16]]],
        [FOUND, ["shardkv"], 1, STORES],
        [LOCATE, "shardkv", 1, 0, [[0, "a:1"]]],
        [LOCATE, "shardkv", 1, 5, [[0, "no port"]]],
        [LOCATE, "shardkv", 1, 5, [[0, "a:1"], [1, "a:1"]]],
        [LOCATE, "shardkv", 1, 5, [[1, "a:1"], [0, "a:2"]]],
        [LOCATE, "shardkv", 1, 5, [[place, f"a:{place + 1}"] for place in range(17)]],
    ],
)
def test_malformed_reports(controllers: Directory, fields: list[Any]) -> None:
    assert controllers.send(*fields)[0] == BAD_REQUEST


def test_earlier_levels_have_none_of_this() -> None:
    controllers = Controllers()
    for op, *fields in ((FOUND, "shardkv", 1, STORES), (LOCATE, "shardkv", 1, 5, [[0, "a:1"]])):
        assert controllers.run_one(controllers.client.command(op, *fields, shard=-1))[0] == BAD_REQUEST
