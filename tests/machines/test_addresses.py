"""What a group's log says of where others live."""

from __future__ import annotations

from typing import Any

import pytest

from raftkv.machines.coordinator import CoordinatorMachine
from raftkv.machines.results import BAD_REQUEST, OK
from raftkv.machines.shard_map import ShardMap
from raftkv.machines.shardkv.machine import KvMachine
from tests.machines.support import ADDRESSES, Replica, addresses_of, config_command, kv_replica
from tests.wire import LOCATED


def at_cluster_version_1() -> Replica[KvMachine]:
    """Return a replica of group 1 that knows a map of groups 1 and 2, and that group 3 has left."""
    groups = {gid: tuple(addresses_of(gid)) for gid in (1, 2, 3)}
    replica = kv_replica(config=ShardMap(1, (1,) * 10, groups))
    replica.machine.set_cluster_version(1)
    del groups[3]
    assert replica.run_one(config_command(ShardMap(2, (1,) * 10, groups)))[0] == OK
    return replica


def test_groups_that_have_moved_are_known_also_after_a_restart() -> None:
    replica = at_cluster_version_1()
    assert replica.run_one([LOCATED, ["c:1", "c:2"], [[2, ["b:1"]], [3, ["b:3"]]]]) == [OK]
    again = KvMachine(1)
    again.load(replica.engine)
    for machine in (replica.machine, again):
        assert machine.shards.addresses.controllers == ("c:1", "c:2")
        assert machine.groups == {1: tuple(addresses_of(1)), 2: ("b:1",)}
        assert [machine.shards.addresses_of(replica.engine, gid) for gid in (1, 2, 3, 4)] == [
            tuple(addresses_of(1)), ("b:1",), ("b:3",), (),
        ]  # fmt: skip
    assert replica.run_one([LOCATED, ["c:1"], []]) == [OK]
    assert replica.machine.groups[2] == tuple(addresses_of(2)), "it is back where it joined"
    assert replica.machine.shards.addresses_of(replica.engine, 3) == tuple(addresses_of(3))


def test_coordinators_remember_the_controllers() -> None:
    replica = Replica(CoordinatorMachine())
    replica.machine.set_cluster_version(1)
    assert replica.run_one([LOCATED, ADDRESSES, []]) == [OK]
    again = CoordinatorMachine()
    again.load(replica.engine)
    assert again.addresses.controllers == tuple(ADDRESSES)


@pytest.mark.parametrize(
    "fields",
    [["c:1", []], [[1], []], [["c:1"], None], [["c:1"], [[1]]], [["c:1"], [["1", []]]], [["c:1"], [[1, "b:1"]]]],
)
def test_malformed(fields: list[Any]) -> None:
    for replica in (at_cluster_version_1(), Replica(CoordinatorMachine())):
        assert replica.run_one([LOCATED, *fields])[0] == BAD_REQUEST
