"""The node table in the controllers' state machine: conditional changes, reloading, Join and Leave."""

from __future__ import annotations

import msgpack
import pytest

from raftkv.machines.commands.controller import ControlCommand
from raftkv.machines.results import BAD_REQUEST, BUSY, GROUP_EXISTS
from raftkv.protocol.cluster_versions import DELETED_GROUPS_VERSION
from raftkv.protocol.errors import BadRequest
from raftkv.protocol.node_records import COORDINATOR, SHARDKV, Change, Group, GroupId, GroupState
from tests.machines.nodes.model import Model
from tests.wire import FOUND, JOIN, LOCATE, LOSE, PLACE, REGISTER


def lose(model, role, gid):
    controllers = model.controllers
    return controllers.run_one(controllers.client.command(LOSE, role, [gid], controllers.latest.num, [], [], shard=-1))


@pytest.mark.long
def test_the_table_is_rebuilt_from_its_rows():
    model = Model(4, 2).settle()
    model.decommission(model.machines[0])
    model.scale(1)
    before = model.settle().table
    model.controllers.machine.load(model.controllers.engine)
    assert model.table == before
    assert list(model.table.assignments) == list(before.assignments)


@pytest.mark.long
@pytest.mark.parametrize(("revisions_behind", "configs_behind"), [(1, 0), (0, 1)])
def test_a_stale_decision_has_no_effect(revisions_behind, configs_behind):
    model = Model(3, 2).settle()
    before, leave = model.table, Change("stale", groups=(Group(GroupId(SHARDKV, 2), GroupState.LEAVING),))
    command = [PLACE, before.revision - revisions_behind, 1 - configs_behind, msgpack.packb(leave)]
    assert model.controllers.run_one(command)[0] == BUSY
    assert (model.table, model.controllers.latest.num) == (before, 1)


def test_clients_cannot_send_a_decision_and_a_malformed_one_is_refused():
    controllers = Model().controllers
    with pytest.raises(BadRequest, match="may not be sent"):
        controllers.validate([PLACE, 1, 0, msgpack.packb(Change("forged"))], ControlCommand)
    assert controllers.run_one([PLACE, 1, 0, msgpack.packb([7])])[0] == BAD_REQUEST


@pytest.mark.long
def test_an_operators_leave_is_not_undone():
    model = Model(3, 3).settle()
    model.controllers.leave(1)
    model.settle()
    assert (model.table.policy.groups, list(model.controllers.latest.groups)) == (2, [2, 3])
    assert GroupId(SHARDKV, 1) not in model.table.groups


@pytest.mark.long
def test_a_group_can_join_again_only_until_it_has_ended():
    model = Model(3, 2).settle()
    model.controllers.leave(2)
    model.controllers.join(2)
    assert (model.settle().table.policy.groups, list(model.controllers.latest.groups)) == (2, [1, 2])
    model.scale(1)
    while model.table.groups[GroupId(SHARDKV, 2)].state is not GroupState.ENDED:
        model.run(1)
    assert model.controllers.join(2)[0] == BAD_REQUEST
    controllers = model.settle().controllers
    assert controllers.run_one(controllers.client.command(JOIN, [[2, ["n1:7099"]]], shard=-1))[0] == BAD_REQUEST


@pytest.mark.long
def test_a_hand_started_group_is_left_alone():
    model = Model().settle()
    model.controllers.join(9)
    assert not model.run(60)
    assert (model.table.policy.groups, list(model.controllers.latest.groups)) == (1, [1, 9])


@pytest.mark.long
def test_the_directories_of_a_lost_group_are_released_but_not_deleted():
    model = Model(3, 2).settle()
    assert lose(model, SHARDKV, 2)[0] == 0
    assert not model.table.of_group(GroupId(SHARDKV, 2)) and model.table.policy.groups == 1
    assert not any(reason.startswith(("delete", "create")) for reason in model.run(30))


@pytest.mark.long
def test_lost_coordinators_are_succeeded_and_cannot_register_again():
    model = Model().settle()
    assert lose(model, COORDINATOR, 1)[0] == 0
    controllers = model.settle().controllers
    assert controllers.run_one(controllers.client.command(REGISTER, 1, ["n0:7033"], shard=-1))[0] == BAD_REQUEST
    assert list(controllers.machine.coordinators) == [2]


@pytest.mark.long
@pytest.mark.parametrize(
    ("cluster_version", "published"), [(DELETED_GROUPS_VERSION - 1, [2, 3]), (DELETED_GROUPS_VERSION, [])]
)
def test_the_addresses_of_deleted_groups_are_no_longer_published(cluster_version, published):
    model = Model(3, 3).settle()
    controllers = model.controllers
    controllers.machine.set_cluster_version(cluster_version)

    def send(*fields):
        return controllers.run_one(controllers.client.command(*fields, shard=-1))

    for gid in (2, 3):
        _, *others = controllers.latest.groups[gid]
        send(LOCATE, SHARDKV, gid, 9, [[*seat] for seat in enumerate(["elsewhere:7003", *others])])
    model.scale(1)
    while not controllers.machine.moved_away:  # while a group leaves, others still fetch its shards
        model.run(1)
    model.settle()
    assert sorted(controllers.machine.moved_away) == published
    controllers.machine.load(controllers.engine)
    assert sorted(controllers.machine.moved_away) == published
    assert send(FOUND, SHARDKV, 2, [[0, b"s" * 16]])[0] == GROUP_EXISTS
