"""What the planner decides, and what it waits for. The simulator's `nodes` scenario tests it with real daemons."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest

from raftkv.machines.nodes import operations
from raftkv.machines.nodes.facts import FREE_BYTES_MIN
from raftkv.machines.nodes.observer import Observer
from raftkv.machines.nodes.overview import overview
from raftkv.machines.nodes.planner import plan
from raftkv.protocol.node_records import CONTROLLERS, SHARDKV, AssignmentState, Change, GroupId, NodeState
from raftkv.protocol.replies.nodes import Fault, Repair
from raftkv.raft.membership import FIRST_GIVEN, Seat
from tests.machines.nodes.model import DELAY_S, Model
from tests.virtual import count_calls

GROUP_1 = GroupId(SHARDKV, 1)


def copies(reasons):
    return [reason for reason in reasons if reason.startswith(("move", "rebuild"))]


def is_redundant(model):
    facts = model.facts()
    return all(group.is_repaired(facts.policy) for group in facts.groups)


def says(model, text):
    return any(text in wait for wait in model.waits)


def check_convergence(seed):
    rng = random.Random(seed)
    replicas = rng.choice((1, 3, 3, 3, 5))
    model = Model(replicas + rng.randrange(3), rng.randint(1, 5), replicas, seed=seed).settle()
    for _ in range(rng.randrange(5)):
        model.add()
    model.run(10)
    model.scale(model.table.policy.groups % 7 + rng.randint(1, 3) if rng.random() < 0.7 else 6)
    assert max(model.settle().spreads()) <= 1, model.reasons
    assert is_redundant(model) and not model.waits


@pytest.mark.long
@pytest.mark.parametrize("seed", range(6))
def test_replica_and_leader_counts_end_within_one(seed):
    check_convergence(seed)


@pytest.mark.long
def test_a_new_cluster_needs_no_moves_and_one_configuration():
    model = Model(5, 4).settle()
    assert not copies(model.reasons)
    assert (model.controllers.latest.num, list(model.controllers.latest.groups)) == (1, [1, 2, 3, 4])
    assert overview(model.facts(), (), 0).is_scaled


@pytest.mark.long
def test_a_reboot_shorter_than_the_delay_moves_nothing():
    model = Model(5, 2).settle()
    model.machines[1].is_up = False
    assert not model.run(DELAY_S - 10)
    assert says(model, "it will be replaced in 11 s")
    model.machines[1].is_up = True
    assert not copies(model.run(DELAY_S))


@pytest.mark.long
def test_a_dead_node_is_replaced_then_cleaned_up_and_refilled():
    model = Model(4, 2).settle()
    dead = model.machines[0]
    held = model.rows(dead)
    dead.is_up = False
    assert len(copies(model.run(DELAY_S + 40))) == len(held)
    assert is_redundant(model) and model.table.nodes[dead.node.id].state is NodeState.DEAD
    dead.is_up = True
    assert max(model.settle().spreads()) <= 1
    assert not {row.id for row in held} & model.table.assignments.keys()
    assert dead.node.address in model.table.addresses_of(CONTROLLERS)


@pytest.mark.long
def test_a_replaced_node_does_not_count_as_silent():
    model = Model(5, 2).settle()
    for machine in model.machines[3:]:
        machine.is_up = False
        model.run(DELAY_S + 40)
    assert is_redundant(model)


@pytest.mark.long
def test_a_node_that_is_only_cut_off_from_the_controllers_keeps_its_replicas():
    model = Model(5, 2).settle()
    model.machines[4].reaches_controllers = False
    assert not copies(model.run(2 * DELAY_S))


@pytest.mark.long
def test_repair_pauses_while_over_a_third_is_silent_and_its_delay_restarts():
    model = Model(5, 2).settle()
    model.machines[0].is_up = model.machines[4].is_up = False
    assert not model.run(DELAY_S + 20)
    assert says(model, "over a third of the nodes are silent")
    model.machines[0].is_up = True
    assert not copies(model.run(DELAY_S - 10))
    assert copies(model.run(20))


@pytest.mark.long
def test_an_election_among_the_controllers_restarts_the_delay():
    model = Model(4).settle()
    model.machines[0].is_up = False
    model.run(DELAY_S - 10)
    model.observer = Observer(model.now_s)
    assert not model.run(DELAY_S - 10)


@pytest.mark.long
def test_repair_off_stops_repair_but_not_decommissioning():
    model = Model(4).settle()
    model.commit(operations.set_repair(model.facts(), Repair(False)))
    model.machines[0].is_up = False
    assert not model.run(DELAY_S + 10) and says(model, "repair is off")
    model.decommission(model.machines[0])
    model.run(30)
    assert is_redundant(model) and model.table.nodes[model.machines[0].node.id].state is NodeState.REMOVED


@pytest.mark.long
@pytest.mark.parametrize(
    ("fault", "is_rebuilt"), [(Fault.DAMAGED, True), (Fault.LOST, True), (Fault.MISCONFIGURED, False)]
)
def test_only_a_replica_without_usable_data_is_rebuilt_at_once(fault, is_rebuilt):
    model = Model().settle()
    model.faults[model.table.of_group(GROUP_1)[1].id] = fault
    assert [reason[:22] for reason in copies(model.run(20))] == ["rebuild 1/1 on n1:7000"] * is_rebuilt


@pytest.mark.long
def test_an_empty_directory_at_a_known_address_waits_for_its_predecessor():
    model = Model().settle()
    model.machines[2].is_up = False
    successor = model.add(address="n2:7000")
    assert not copies(model.run(DELAY_S - 10))
    model.run(60)
    assert is_redundant(model) and len(model.rows(successor)) == 3 and len(model.table.nodes) == 3


@pytest.mark.long
def test_a_zone_outage_does_not_crowd_the_other_zones():
    model = Model(5, 2, zones="abcab").settle()
    model.machines[2].is_up = False
    assert not copies(model.run(DELAY_S + 20))
    assert says(model, "would hold too many replicas")
    model.add("c")
    model.run(60)
    assert is_redundant(model)


@pytest.mark.long
def test_a_third_zone_gets_a_replica_of_every_group():
    model = Model(4, 3, zones="abab").settle()
    third = model.add("c")
    assert {row.group for row in model.settle().rows(third)} == model.table.groups.keys()


@pytest.mark.long
def test_a_copy_needs_twice_its_size_in_free_space():
    model = Model().settle()
    model.size_bytes = 1 << 30
    spare = model.add()
    spare.free_bytes = 2 * model.size_bytes + FREE_BYTES_MIN - 1
    model.machines[0].is_up = False
    assert not copies(model.run(DELAY_S + 20)) and says(model, "less than 2304 MiB of free disk space")
    spare.free_bytes += 1
    assert len(copies(model.run(30))) == 3


@pytest.mark.long
def test_a_node_receives_one_copy_at_a_time_and_a_stalled_one_is_retried():
    model = Model().settle()
    model.add()
    model.admits = False
    model.run(2)
    model.decommission(model.machines[0])
    assert len(copies(model.run(25))) == 1 and says(model, "queued behind another copy")
    assert any(reason.startswith("cancel the new") for reason in model.run(15))
    assert says(model, "a replica has recently failed there")
    model.admits = True
    assert not model.settle().rows(model.machines[0]) and is_redundant(model)


def test_a_retired_directory_is_kept_until_its_group_is_fully_repaired():
    model = Model(4).settle()
    old, other, _ = model.table.of_group(GROUP_1)
    model.faults[old.id] = Fault.DAMAGED
    while model.table.assignments[old.id].is_live:
        model.run(1)
    model.faults[other.id] = Fault.CRASHED
    model.run(20)
    assert model.table.assignments[old.id].state is AssignmentState.RETIRED
    del model.faults[other.id]
    model.run(5)
    assert old.id not in model.table.assignments


@pytest.mark.long
def test_a_group_whose_member_fails_while_forming_is_abandoned_and_its_gid_is_not_reused():
    model = Model(4).settle()
    model.scale(2)
    model.run(1)
    model.faults[model.table.of_group(GroupId(SHARDKV, 2))[0].id] = Fault.CRASHED
    assert list(model.settle().controllers.latest.groups) == [1, 3]
    assert GroupId(SHARDKV, 2) not in model.table.groups


def forming(model):
    model.scale(2)
    model.run(1)
    return model.table.of_group(GroupId(SHARDKV, 2))[0]


@pytest.mark.long
@pytest.mark.parametrize(("seconds", "gids"), [(110, [1, 2]), (130, [1, 3])])
def test_a_process_may_take_two_minutes_to_start(seconds, gids):
    model = Model(4).settle()
    model.starting.add(forming(model).id)
    model.run(seconds)
    model.starting.clear()
    assert list(model.settle().controllers.latest.groups) == gids


@pytest.mark.long
def test_a_forming_group_does_not_block_decommissioning():
    model = Model(4).settle()
    row = forming(model)
    model.starting.add(row.id)
    leaving = next(each for each in model.machines if each.node.id == row.node)
    model.decommission(leaving)
    model.run(60)
    assert model.table.nodes[row.node].state is NodeState.REMOVED


def test_a_cancelled_copy_is_resumed_if_its_group_needs_its_vote():
    model = Model().settle()
    model.admits = False
    dead = model.table.of_group(GROUP_1)[1]
    model.faults[dead.id] = Fault.DAMAGED
    model.run(5)
    target, before = model.table.of_group(GROUP_1)[-1], model.memberships[GROUP_1]
    model.commit(Change("cancel", assignments=(target._replace(state=AssignmentState.RETIRED),)))
    model.numbers[target.id] = FIRST_GIVEN
    model.memberships[GROUP_1] = replace(
        before,
        voters=(*before.voters, FIRST_GIVEN),
        stores=(*before.stores, (FIRST_GIVEN, target.store)),
        seats=(*before.seats, Seat(FIRST_GIVEN, target.replica, target.address)),
        given=FIRST_GIVEN,
    )
    model.run(3)
    assert model.table.assignments[target.id].state is AssignmentState.ACTIVE


def test_a_cancelled_copy_is_deleted_although_its_group_is_degraded():
    model = Model().settle()
    model.admits = False
    model.faults[model.table.of_group(GROUP_1)[1].id] = Fault.DAMAGED
    model.run(5)
    target = model.table.of_group(GROUP_1)[-1]
    model.numbers[target.id] = FIRST_GIVEN  # it was a learner, and has been removed
    model.memberships[GROUP_1] = replace(model.memberships[GROUP_1], given=FIRST_GIVEN)
    model.run(40)
    assert target.id not in model.table.assignments and not is_redundant(model)


@pytest.mark.long
def test_with_two_zones_each_group_has_a_replica_in_both():
    model = Model(6, 2, zones="aaabbb").settle()
    for group in model.table.groups:
        assert {model.table.nodes[row.node].zone for row in model.table.of_group(group)} == {"a", "b"}


@pytest.mark.long
def test_a_full_node_does_not_make_planning_quadratic():
    model = Model(12, 12).settle()
    _, calls = count_calls(lambda: plan(model.facts()))
    model.add().free_bytes = 0
    model.run(5)
    assert count_calls(lambda: plan(model.facts()))[1] < 1.5 * calls


@pytest.mark.long
def test_a_leader_on_a_hung_node_does_not_block_repair():
    model = Model(5).settle()
    leader, follower, _ = model.table.of_group(GROUP_1)
    model.leaders[GROUP_1] = leader.number
    next(each for each in model.machines if each.node.id == leader.node).reaches_controllers = False
    model.faults[follower.id] = Fault.DAMAGED
    model.run(30)
    assert follower.id not in model.table.assignments and leader.id in model.table.assignments


def test_damage_is_recorded_in_the_table_before_the_rebuild_starts():
    model = Model().settle()
    damaged = model.table.of_group(GROUP_1)[1].id
    model.faults[damaged] = Fault.DAMAGED
    assert not copies(model.run(1)) and model.table.assignments[damaged].was_damaged


def test_a_rejected_replica_that_the_leader_still_hears_was_only_replaced():
    model = Model().settle()
    voter = next(group for group in model.facts().groups if group.id == GROUP_1).leader.voters[1]
    child = voter.replica.child._replace(status=None, fault=Fault.REJECTED)
    rejected = replace(voter, replica=replace(voter.replica, child=child))
    assert (rejected.damage, replace(rejected, unheard_s=0.0).damage) == (None, "has lost data")


@pytest.mark.long
@pytest.mark.parametrize("spelling", ["EU-A", "eu_a", "Eu.a"])
def test_another_spelling_of_a_zone_is_the_same_zone(spelling):
    model = Model(3, 2, zones=["eu-a", "eu-b", "eu-c"]).settle()
    added = model.add(spelling)
    assert model.settle().rows(added)
    for machine in model.machines[1:3]:
        assert {row.group for row in model.rows(machine)} == model.table.groups.keys()
