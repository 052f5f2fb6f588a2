"""Operators' commands that a cluster of nodes refuses."""

from __future__ import annotations

import pytest

from raftkv.machines.nodes import operations
from raftkv.protocol.errors import BadRequest
from raftkv.protocol.node_records import Node, NodeState
from raftkv.protocol.replies.nodes import Creation, Departure, Repair
from tests.machines.nodes.large import LargeCluster
from tests.machines.nodes.model import Model


def nodes(*addresses):
    return tuple(Node(bytes([number]) * 8, address, "") for number, address in enumerate(addresses))


THREE = nodes("a:7000", "b:7000", "c:7000")


@pytest.mark.parametrize(
    ("creation", "message"),
    [
        (Creation(THREE[:2], 3, 1, 32), "too few nodes: 3 replicas need 3 different hosts, but --join lists 2"),
        (Creation(nodes("a:7000", "A.:8000", "c:7000"), 3, 1, 32), "too few nodes"),
        (Creation(nodes("a:7000", "b:7000", "c:7000", "c:7099"), 3, 1, 32), "ports of c:7099 and c:7000 overlap"),
        (Creation(nodes("a:65437"), 1, 1, 32), "at most 65436"),
        (Creation(nodes("--data-dir=/:7000"), 1, 1, 32), "malformed"),
        (Creation(THREE, 2, 1, 32), "--replicas must be one of 1, 3, 5, 7"),
        (Creation(THREE, 3, 9, 8), "from 1 to the number of shards, 8, not 9"),
        (Creation(THREE, 3, 32, 32), "too few nodes for 32 groups"),
    ],
)
def test_an_impossible_cluster_is_refused(creation, message):
    with pytest.raises(BadRequest, match=message):
        operations.create(creation)


def test_scale_is_refused_unless_all_replicas_fit():
    model = Model().settle()
    assert operations.scale(model.facts(), 31) and operations.scale(model.facts(), 1) is None
    with pytest.raises(BadRequest, match=r"only 31 groups can be placed.*n0:7000: it has 32 replicas"):
        operations.scale(model.facts(), 32)
    model.machines[1].is_up = False
    model.run(10)
    with pytest.raises(BadRequest, match="n1:7000: it is silent"):
        operations.scale(model.facts(), 2)


def test_decommission_is_refused_unless_all_replicas_fit():
    model = Model(4).settle()
    model.decommission(model.machines[0])
    with pytest.raises(BadRequest, match=r"n1:7000 can't be decommissioned.*too few nodes; add one"):
        model.decommission(model.machines[1])
    with pytest.raises(BadRequest, match="there is no node 'n9:7000'"):
        operations.decommission(model.facts(), Departure("n9:7000"))


@pytest.mark.long
def test_decommission_can_be_cancelled_until_it_is_complete():
    model = Model(4).settle()
    leaving = model.machines[0]
    model.decommission(leaving)
    model.decommission(leaving, cancel=True)
    assert not model.run(60)
    model.decommission(leaving)
    assert model.settle().table.nodes[leaving.node.id].state is NodeState.REMOVED
    assert operations.decommission(model.facts(), Departure("n0:7000")) is None
    with pytest.raises(BadRequest, match="already decommissioned"):
        model.decommission(leaving, cancel=True)


def test_the_repair_delay_has_limits():
    with pytest.raises(BadRequest, match="from 1 second to 30 days"):
        operations.set_repair(Model().facts(), Repair(True, 999))


@pytest.mark.long
def test_the_nodes_of_a_lost_zone_can_be_decommissioned_one_by_one():
    model = Model(6, 2, zones="abcabc").settle()
    lost = model.machines[2::3]
    for machine in lost:
        machine.is_up = False
    for machine in lost:
        model.run(10)
        model.decommission(machine)
    assert all(group.healthy == 3 for group in model.settle().facts().groups)


@pytest.mark.long
def test_an_address_with_a_lost_and_a_new_node_is_ambiguous():
    model = Model(4).settle()
    model.machines[2].is_up = False
    model.add(address="n2:7000")
    model.run(10)
    with pytest.raises(BadRequest, match="0000000000000002 is silent, 0000000000000004 is up; specify one by its ID"):
        operations.decommission(model.facts(), Departure("n2:7000"))


def test_more_groups_than_a_shard_map_holds_are_refused():
    with pytest.raises(BadRequest, match="can't have more than 1024 groups"):
        operations.scale(LargeCluster(128, 1, replicas=1).facts(), 1025)


def with_space(model, size_gib, free_gib):
    model.size_bytes = size_gib << 30
    for machine in model.machines:
        machine.free_bytes = free_gib << 30
    model.run(3)
    return model.facts()


@pytest.mark.long
def test_scaling_down_is_refused_unless_the_data_fits():
    model = Model(3, 3, replicas=1).settle()
    assert operations.scale(with_space(model, 10, 22), 1)
    with pytest.raises(BadRequest, match=r"scale of 1: n.:7000 needs 22528 MiB of free disk space, and has 21504 MiB"):
        operations.scale(with_space(model, 10, 21), 1)
    assert operations.scale(with_space(model, 10, 7), 2)
    with pytest.raises(BadRequest, match="scale of 2"):
        operations.scale(with_space(model, 10, 6), 2)


@pytest.mark.long
def test_scaling_down_counts_the_space_that_leaving_replicas_free():
    model = Model(3, 2).settle()
    with pytest.raises(BadRequest, match="the data doesn't fit"):
        operations.scale(with_space(model, 100, 3), 1)
    model.commit(operations.scale(with_space(model, 100, 90), 1))
    assert operations.scale(with_space(model, 100, 0), 1) is None, "repeating the command resumes waiting"
