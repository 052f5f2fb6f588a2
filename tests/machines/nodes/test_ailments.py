"""The planner and the operators' commands on a cluster with sick machines, new disks and permits."""

from __future__ import annotations

import pytest

from raftkv.machines.nodes import operations, permits
from raftkv.machines.nodes.overview import overview
from raftkv.protocol.errors import BadRequest
from raftkv.protocol.node_records import SHARDKV, Node, NodeState
from raftkv.protocol.replies.nodes import Departure, Fault
from tests.machines.nodes.model import DELAY_S, Model

GIB = 1 << 30


def shardkv_rows(model):
    return [row for row in model.rows() if row.group.role == SHARDKV]


def crash_for(model, rows, seconds):
    reasons = []
    for _ in range(seconds // 5):
        model.restarts.update(row.id for row in rows)
        reasons += model.run(5)
    return reasons


def summary(model, machine):
    return next(each for each in overview(model.facts(), (), 0).nodes if each.node.id == machine.node.id)


def ask(model, machine):
    """Return why the machine must wait; None once it has a permit."""
    facts = model.facts()
    granted = permits.grant(facts, overview(facts, (), 0), [machine.node.id])
    if granted is None or isinstance(granted, str):
        return granted
    return model.commit(granted)


# ---- crash loops


def test_replica_in_a_crash_loop_is_replaced_after_the_delay():
    model = Model(4).settle()
    row = shardkv_rows(model)[0]
    assert crash_for(model, [row], DELAY_S) == []
    assert any("it keeps restarting (it was killed); it will be replaced if" in wait for wait in model.waits)
    assert "because it keeps restarting" in crash_for(model, [row], 10)[0]


def test_replica_that_recovers_from_a_few_crashes_stays():
    model = Model(4).settle()
    assert crash_for(model, shardkv_rows(model)[:1], 20) + model.run(3 * DELAY_S) == []
    assert all(group.healthy == 3 for group in model.facts().groups)


def test_crash_loop_of_a_majority_moves_nothing():
    model = Model(4).settle()
    assert crash_for(model, shardkv_rows(model)[:2], 3 * DELAY_S) == []
    assert any("most replicas of group 1 are failing" in wait for wait in model.waits)


# ---- disks


def test_disk_warning_grows_with_the_data():
    model = Model().settle()
    machine = model.machines[0]
    machine.free_bytes = 2 * GIB
    model.run(1)
    assert summary(model, machine).warnings == ()
    model.size_bytes = GIB // 2
    model.run(1)
    assert "only 2048 MiB free" in summary(model, machine).warnings[0]


def test_decommission_adds_up_the_room_for_all_replicas():
    model = Model().settle()
    model.size_bytes, spare = GIB, model.add()
    spare.free_bytes = 4 * GIB
    model.run(3)
    with pytest.raises(BadRequest, match="n3:7000: it has less than 4352 MiB"):
        model.decommission(model.machines[0])
    spare.free_bytes = 5 * GIB
    model.run(1)
    model.decommission(model.machines[0])


def test_several_nodes_are_decommissioned_together_or_not_at_all():
    model = Model(5).settle()
    with pytest.raises(BadRequest, match="n0:7000, n1:7000, n2:7000 can't be decommissioned"):
        operations.decommission(model.facts(), Departure("n0:7000", others=("n1:7000", "n2:7000")))
    model.commit(operations.decommission(model.facts(), Departure("N0.:07000", others=("n1:7000",))))
    assert [node.state for node in model.settle().table.nodes.values()].count(NodeState.REMOVED) == 2


def replace_disk(model, **options):
    previous, successor = model.machines[2], model.add(address="n2:7000")
    previous.is_up = False
    vars(successor).update(options)
    model.run(3)
    assert summary(model, successor).problem == summary(model, previous).problem == ""
    assert "previous node at its address has not been rebuilt" in permits.why_unready(model.table, successor.node)
    model.run(4)
    return previous, successor


@pytest.mark.parametrize("way", ["decommission", "--replace-previous"])
def test_new_disk_among_three_nodes_is_filled_before_the_delay(way):
    model = Model().settle()
    previous, successor = replace_disk(model, replaces_previous=way != "decommission")
    if way == "decommission":
        assert not model.rows(successor)
        model.decommission(previous)
    model.run(DELAY_S // 2)
    assert len(model.rows(successor)) == 3 and permits.why_unready(model.table, successor.node) == ""


# ---- addresses and limits


def test_two_running_nodes_with_one_address_are_named_and_get_nothing():
    model = Model().settle()
    twins = model.add(), model.add(address="n3:7000")
    model.settle()
    assert all("runs with the same address" in summary(model, each).problem and not model.rows(each) for each in twins)


def test_other_spelling_of_a_known_address_is_refused():
    with pytest.raises(BadRequest, match=r"another spelling of the address of node \[::a\]:7000"):
        operations.check_node(Node(bytes(8), "[0::A]:7000", ""), [Node(b"12345678", "[::a]:7000", "")])


def test_node_gets_no_more_replicas_than_its_limit_but_rebuilds_its_own():
    model = Model().settle()
    for machine in model.machines:
        machine.replicas_max = 3
    model.run(1)
    with pytest.raises(BadRequest, match="it has reached its --max-replicas, 3"):
        model.scale(2)
    model.faults[shardkv_rows(model)[0].id] = Fault.LOST
    assert model.run(3)[0].startswith("rebuild 1/")


# ---- permits


def test_only_one_node_of_a_group_has_a_permit_until_it_restarts():
    model = Model().settle()
    first, second, _ = model.machines
    assert ask(model, first) is None and ask(model, first) is None
    assert "n0:7000, which also has a replica of" in ask(model, second)
    first.boot = b"again"
    model.starting.update(row.id for row in model.rows(first))
    assert model.run(2) == ["node n0:7000 has restarted, and returns its permit"]
    assert "would lose its majority" in ask(model, second)


def test_only_a_lastingly_broken_node_may_stop_while_its_groups_lack_a_majority():
    model = Model().settle()
    first, second, _ = model.machines
    rows = model.rows(first)
    model.starting.update(row.id for row in (*rows, *model.rows(second)))
    model.run(2)
    assert "would lose its majority" in ask(model, first)
    model.faults.update({row.id: Fault.MISCONFIGURED for row in rows})
    model.run(2)
    assert ask(model, first) is None


def test_node_may_not_stop_if_a_full_disk_would_then_refuse_writes():
    model = Model().settle()
    first, _, full = model.machines
    full.free_bytes = 200 << 20
    model.run(1)
    assert ask(model, first) == "group 1 would refuse writes, because the disk of n2:7000 is nearly full"
    assert ask(model, full) is None


def test_permit_of_a_silent_node_lasts_until_it_expires():
    model = Model(5, replicas=5).settle()
    first, second, *_ = model.machines
    assert ask(model, first) is None
    first.is_up = False
    model.run(int(permits.PERMIT_S) - 5)
    assert "has a permit" in ask(model, second)
    assert "the permit of node n0:7000 has expired" in model.run(10)
    assert ask(model, second) is None


def test_permits_are_stored_with_the_table():
    model = Model().settle()
    ask(model, model.machines[0])
    before = model.table
    model.controllers.machine.nodes.load(model.controllers.engine)
    assert model.table == before and len(before.permits) == 1
