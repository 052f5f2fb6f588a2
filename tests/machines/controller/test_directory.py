"""The group directory: a group is bootstrapped only once, and is published with its members' current addresses."""

from __future__ import annotations

from typing import Any

import pytest

from raftkv.machines.controller.directory import LISTINGS_MAX
from raftkv.machines.controller.machine import COORDINATORS_MAX, ShardMapMachine
from raftkv.machines.results import BAD_REQUEST, GROUP_EXISTS, OK
from tests.machines.support import Controllers, addresses_of
from tests.wire import CORRECT_JOIN, FOUND, JOIN, LOCATE, REGISTER

STORES = [[0, b"A" * 16], [1, b"B" * 16], [2, b"C" * 16]]
OTHERS = [[0, b"D" * 16], [1, b"E" * 16], [2, b"F" * 16]]


class Directory(Controllers):
    """Controllers at cluster version 1. After each command, a restart must load the same state from the rows."""

    def __init__(self) -> None:
        super().__init__()
        self.machine.set_cluster_version(1)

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

    def bootstrap(self, stores: list[Any], gid: int = 1, role: str = "shardkv") -> list[Any]:
        return self.send(FOUND, role, gid, stores)

    def locate(self, index: int, *addresses: str | None, gid: int = 1, role: str = "shardkv") -> None:
        """Report the members' addresses by replica ID; None for an unused ID."""
        members = [[replica_id, address] for replica_id, address in enumerate(addresses) if address is not None]
        assert self.send(LOCATE, role, gid, index, members) == [OK, gid]

    def join_at(self, *addresses: str, gid: int = 1) -> None:
        assert self.send(JOIN, [[gid, list(addresses)]])[0] == OK

    def published(self, gid: int = 1) -> tuple[str, ...]:
        assert self.machine.present is not None
        return self.machine.present.groups[gid]


@pytest.fixture
def controllers() -> Directory:
    return Directory()


def test_a_group_is_bootstrapped_only_once(controllers: Directory) -> None:
    assert controllers.bootstrap(STORES) == [OK, 1]
    assert controllers.bootstrap(OTHERS) == [GROUP_EXISTS, 1]
    assert controllers.bootstrap(STORES) == [OK, 1], "a retry after a lost reply"
    assert controllers.bootstrap(OTHERS, role="coordinator") == [OK, 1], "that is another group"
    assert controllers.bootstrap(OTHERS, gid=2) == [OK, 2]


def test_a_group_that_predates_the_directory_is_not_bootstrapped_again(controllers: Directory) -> None:
    controllers.locate(7, "a:1", "a:2", "a:3")
    assert controllers.bootstrap(STORES) == [GROUP_EXISTS, 1]


def test_groups_may_be_bootstrapped_again_after_all_data_was_discarded(controllers: Directory) -> None:
    controllers.bootstrap(STORES)
    controllers.bootstrap(STORES, role="coordinator")
    controllers.join(1)
    controllers.join(2)
    controllers.leave(1)
    assert controllers.bootstrap(OTHERS) == [GROUP_EXISTS, 1], "it may still hold shards that haven't migrated"
    controllers.leave(2, force=True)
    assert controllers.bootstrap(OTHERS, role="coordinator") == [GROUP_EXISTS, 1]
    assert controllers.bootstrap(OTHERS) == [OK, 1]
    assert controllers.bootstrap(STORES) == [GROUP_EXISTS, 1]


def test_a_group_that_rejoins_with_its_stores_is_not_bootstrapped_again(controllers: Directory) -> None:
    """It was the last group, so it left without data, and its directories are still there."""
    controllers.bootstrap(STORES)
    controllers.join(1)
    controllers.leave(1, force=True)
    controllers.locate(5, "a:1")
    controllers.join(1)
    controllers.locate(5, "a:1")
    assert controllers.bootstrap(OTHERS) == [GROUP_EXISTS, 1]


def test_the_current_addresses_of_members_are_published(controllers: Directory) -> None:
    controllers.locate(5, "a:1", "a:2", "a:3")
    controllers.join_at("a:1", "a:2", "a:3")
    assert controllers.published() == ("a:1", "a:2", "a:3")
    controllers.locate(9, "a:1", "b:2", "a:3")
    assert controllers.published() == ("a:1", "b:2", "a:3")
    controllers.locate(7, "a:1", "a:2", "a:3")
    assert controllers.published() == ("a:1", "b:2", "a:3"), "that came from an earlier leader"
    controllers.locate(10, "b:2", "a:1", "a:3")
    assert controllers.published() == ("b:2", "a:1", "a:3"), "two members have swapped addresses"
    controllers.locate(11, "b:2", None, "a:3")
    controllers.locate(12, "b:2", None, "a:3", "a:4")
    assert controllers.published() == ("b:2", "a:3", "a:4")
    assert controllers.latest.groups[1] == ("a:1", "a:2", "a:3"), "a configuration never changes"


def test_an_address_that_no_member_has_reported_is_kept(controllers: Directory) -> None:
    """Clients outside of a container network know published ports."""
    controllers.join_at("host:1", "host:2", "host:3")
    controllers.locate(5, "a:1", "a:2", "a:3")
    controllers.locate(6, "a:1", "a:2", "b:3")
    assert controllers.published() == ("host:1", "host:2", "host:3")


def test_the_first_report_corrects_an_outdated_address(controllers: Directory) -> None:
    controllers.join_at("a:1", "a:2", "a:3")
    controllers.locate(5, "a:1", "b:2", "a:3")
    assert controllers.published() == ("a:1", "b:2", "a:3")
    controllers.locate(6, "a:1", "b:2", "b:3")
    assert controllers.published() == ("a:1", "b:2", "b:3")


def test_a_join_with_an_outdated_address_is_corrected(controllers: Directory) -> None:
    controllers.locate(5, "a:1", "b:2", "a:3", gid=2)
    controllers.join_at("a:1", "a:2", gid=2)
    assert controllers.published(gid=2) == ("a:1", "b:2")


def test_new_addresses_of_a_former_group_are_published(controllers: Directory) -> None:
    """It may still hold shards, so the others have to find it."""
    controllers.join(1, 2)
    controllers.locate(5, *addresses_of(1))
    controllers.leave(1)
    assert controllers.machine.moved_away == {}
    controllers.locate(6, "b:1", *addresses_of(1)[1:])
    assert controllers.machine.moved_away == {1: ("b:1", *addresses_of(1)[1:])}
    controllers.join_at("c:1")
    assert controllers.machine.moved_away == {}
    assert controllers.published() == ("c:1",), "the operator's addresses take precedence"


def test_a_coordinators_report_overrides_its_registration(controllers: Directory) -> None:
    assert controllers.send(REGISTER, 3, ["t:1", "t:2"]) == [OK, 3]
    controllers.locate(5, "t:1", "u:2", gid=3, role="coordinator")
    assert controllers.machine.coordinators == {3: ("t:1", "u:2")}
    assert controllers.send(REGISTER, 3, ["t:1", "t:2"]) == [OK, 3], "from a stale leader"
    assert controllers.machine.coordinators == {3: ("t:1", "u:2")}


@pytest.mark.long
def test_the_number_of_listings_is_limited() -> None:
    controllers = Controllers()
    controllers.machine.set_cluster_version(1)
    for gid in range(1, LISTINGS_MAX + 1):
        assert controllers.run_one(controllers.client.command(FOUND, "shardkv", gid, STORES, shard=-1)) == [OK, gid]
    for role in ("shardkv", "coordinator"):
        refused = controllers.run_one(controllers.client.command(FOUND, role, LISTINGS_MAX + 1, STORES, shard=-1))
        assert refused[0] == BAD_REQUEST


def test_the_number_of_coordinator_groups_is_limited(controllers: Directory) -> None:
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
        [LOCATE, "shardkv", 1, 5, [[replica_id, f"a:{replica_id + 1}"] for replica_id in range(17)]],
    ],
)
def test_malformed_reports_are_rejected(controllers: Directory, fields: list[Any]) -> None:
    assert controllers.send(*fields)[0] == BAD_REQUEST


def test_cluster_version_0_rejects_directory_commands() -> None:
    controllers = Controllers()
    for op, *fields in ((FOUND, "shardkv", 1, STORES), (LOCATE, "shardkv", 1, 5, [[0, "a:1"]])):
        assert controllers.run_one(controllers.client.command(op, *fields, shard=-1))[0] == BAD_REQUEST


@pytest.mark.parametrize(
    ("joined", "new", "reached", "config_num", "code"),
    [
        ("x:1 x:2", "a:1 a:2", [], 1, OK),
        ("x:1 x:2", "p:1 p:2", [[1, "a:2"]], 1, OK),
        ("x:1 x:2", "p:1 p:2", [], 1, GROUP_EXISTS),
        ("x:1 x:2", "b:1 b:2", [[1, "b:1"]], 1, GROUP_EXISTS),
        ("a:1 a:2", "a:1 x:2", [[1, "a:1"]], 1, GROUP_EXISTS),
        ("x:1 x:2", "a:1 a:2", [], 0, BAD_REQUEST),
    ],
)
def test_a_correction_must_lead_to_the_same_members(controllers, joined, new, reached, config_num, code):
    controllers.machine.set_cluster_version(5)
    controllers.bootstrap(STORES)
    controllers.locate(7, "a:1", "a:2")
    controllers.join_at(*joined.split())
    assert controllers.send(CORRECT_JOIN, [[1, new.split()]], config_num, reached)[0] == code
    assert " ".join(controllers.published()) == (new if code == OK else joined)
    assert controllers.bootstrap(OTHERS) == [GROUP_EXISTS, 1]
