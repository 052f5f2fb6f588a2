"""The planner adds coordinator groups as the cluster grows, and replicas when an operator raises their number."""

from __future__ import annotations

from collections import Counter

import pytest

from raftkv.machines.nodes import operations, permits
from raftkv.machines.nodes.overview import overview
from raftkv.protocol.errors import BadRequest
from raftkv.protocol.node_records import COORDINATOR, SHARDKV, AssignmentState, GroupId
from raftkv.protocol.replies.nodes import Repair
from tests.machines.nodes.model import DELAY_S, Model


def coordinators(model):
    return list(model.controllers.machine.coordinators)


def sizes(model):
    return Counter(len(membership.voters) for membership in model.memberships.values())


def zones_of(model, group):
    return Counter(model.table.nodes[row.node].zone for row in model.table.of_group(group) if row.is_live)


# ---- coordinator groups


@pytest.mark.parametrize(
    ("nodes", "groups", "expected"),
    [
        (3, 3, 1),
        (3, 4, 2),
        (5, 9, 3),
        pytest.param(5, 16, 7, marks=pytest.mark.long),
        pytest.param(10, 36, 16, marks=pytest.mark.release),
    ],
)
def test_coordinator_groups_grow_with_the_groups(nodes, groups, expected):
    model = Model(nodes, groups).settle()
    assert coordinators(model) == list(range(1, expected + 1))
    assert max(model.spreads()) <= 1


def test_a_single_node_gets_more_coordinator_groups_and_keeps_them():
    model = Model(1, 4, replicas=1).settle()
    model.scale(1)
    assert coordinators(model.settle()) == [1, 2]


@pytest.mark.parametrize(("replicas_max", "expected"), [(5, [1]), (6, [1]), (7, [1, 2])])
@pytest.mark.long
def test_coordinator_groups_leave_room_for_a_repair(replicas_max, expected):
    model = Model(4, 4)
    for machine in model.machines:
        machine.replicas_max = replicas_max
    model.settle()
    assert coordinators(model) == expected
    assert model.waits == () and overview(model.facts(), (), 0).is_scaled


@pytest.mark.long
@pytest.mark.parametrize(
    ("zones", "replicas_max", "groups"),
    [("aabbcc", 8, 6), pytest.param("aabbcc", 0, 28, marks=pytest.mark.release), ("abc" * 3, 7, 12)],
)
def test_coordinator_groups_leave_that_room_in_each_zone(zones, replicas_max, groups):
    model = Model(len(zones), groups, zones=zones)
    for machine in model.machines:
        machine.replicas_max = replicas_max
    model.settle().machines[-1].is_up = False
    model.run(DELAY_S + 5)
    assert {group.healthy for group in model.settle().facts().groups} == {3}


def test_each_coordinator_group_has_its_own_name():
    groups = [GroupId(COORDINATOR, 1), GroupId(COORDINATOR, 2), GroupId(SHARDKV, 2)]
    assert [each.label for each in groups] == ["coordinator", "coordinator-2", "2"]
    assert [str(each) for each in groups] == ["the coordinator group", "coordinator group 2", "group 2"]


# ---- replicas


def test_groups_grow_from_one_replica_to_three_and_to_five():
    model = Model(1, 2, replicas=1, zones="a").settle()
    for replicas, zones in ((3, "bc"), (5, "ab")):
        for zone in zones:
            model.add(zone)
        model.settle().raise_replicas(replicas)
        assert sizes(model.settle()) == {replicas: 4} and model.waits == ()
        assert all(max(zones_of(model, group).values()) == replicas // 2 for group in model.memberships)


@pytest.mark.long
def test_few_groups_have_an_even_size_at_a_time():
    model = Model(5, 12).settle()
    model.raise_replicas(5)
    most_even = 0
    for _ in range(400):
        model.run(1)
        most_even = max(most_even, sizes(model)[4])
    assert sizes(model) == {5: 18} and most_even <= 5


@pytest.mark.long
def test_no_group_leaves_an_odd_size_unless_it_can_reach_the_next():
    model = Model(1, 6, replicas=1).settle()
    *_, lost = model.add(), model.add()
    model.commit(operations.set_repair(model.facts(), Repair(False)))
    model.run(3)
    model.commit(operations.set_repair(model.facts(), Repair(True)))
    model.raise_replicas(3)
    lost.is_up = False
    model.run(DELAY_S)
    assert sizes(model)[2] <= 2, "only those that began before the node was known to be silent"
    assert any(
        "it needs two more, and no other node can take a replica (n2:7000: it is" in each for each in model.waits
    )
    lost.is_up = True
    assert sizes(model.settle()) == {3: 9}


@pytest.mark.long
def test_a_repair_goes_before_growth_and_keeps_the_zone_limit_of_three_voters():
    model = Model(9, 6, zones="aaabbbccc").settle()
    lost = model.machines[-1]
    degraded = {row.group for row in model.rows(lost)}
    lost.is_up, model.admits = False, False
    model.run(DELAY_S - 2)
    model.raise_replicas(5)
    model.admits = True
    for _ in range(600):
        model.run(1)
        for group in degraded:
            voters = [row for row in model.table.of_group(group) if row.state is AssignmentState.ACTIVE]
            in_zones = Counter(model.table.nodes[row.node].zone for row in voters)
            assert max(in_zones.values()) <= len(voters) // 2
            assert len(voters) == 3 or lost.node.id not in {row.node for row in voters}
    assert sizes(model) == {5: 9}


@pytest.mark.parametrize(
    ("nodes", "zones", "replicas", "message"),
    [
        (4, "", 5, "no room for 5 replicas per group: the controller group needs another replica, but there are too"),
        (6, "aaaabc", 5, "zone a would hold too many"),
        (5, "", 4, "must be one of 1, 3, 5, 7, not 4"),
        (5, "", 1, "the number of replicas, 3, can't be lowered"),
    ],
)
def test_an_impossible_number_is_refused(nodes, zones, replicas, message):
    with pytest.raises(BadRequest, match=message):
        Model(nodes, zones=zones).settle().raise_replicas(replicas)


def test_the_copies_must_fit_together():
    model = Model(3, 4).settle()
    model.size_bytes = 1 << 30
    for _ in range(2):
        model.add().free_bytes = 5 << 30
    model.run(3)
    with pytest.raises(BadRequest, match="free disk space"):
        model.raise_replicas(5)


def test_the_number_is_not_raised_while_repair_is_off_or_paused_or_a_group_forms():
    model = Model(9).settle()
    assert operations.raise_replicas(model.facts(), 3) is None
    model.scale(2)
    model.run(1)
    with pytest.raises(BadRequest, match="group 2 is forming"):
        model.raise_replicas(5)
    for machine in model.settle().machines[5:]:
        machine.reaches_controllers = False
    model.run(6)
    with pytest.raises(BadRequest, match="repair is paused"):
        model.raise_replicas(5)
    model.commit(operations.set_repair(model.facts(), Repair(False)))
    with pytest.raises(BadRequest, match="repair is off"):
        model.raise_replicas(5)


def test_other_commands_leave_room_for_the_growth():
    model = Model(5, 2).settle()
    for machine in model.machines:
        machine.replicas_max = 5
    model.run(1)
    model.raise_replicas(5)
    with pytest.raises(BadRequest, match="only 3 groups can be placed, not 4"):
        model.scale(4)
    with pytest.raises(BadRequest, match="can't be decommissioned"):
        model.decommission(model.machines[-1])


@pytest.mark.long
def test_nodes_stay_ready_and_can_be_drained_while_groups_grow():
    model = Model(6, 4).settle()
    model.raise_replicas(5)
    assert permits.why_needed(overview(model.facts(), (), 0), [model.machines[0].node.id]) is None
    for _ in range(300):
        model.run(1)
        assert sum(bool(permits.why_unready(model.table, each.node)) for each in model.machines) <= 1
    assert sizes(model) == {5: 7}
