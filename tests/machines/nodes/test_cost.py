"""Planning and operators' commands take nearly linear time, and send pulses. Calls stand in for the time."""

from __future__ import annotations

import random
import sys
from collections import Counter, deque
from itertools import pairwise

import pytest

from raftkv.machines.nodes import leaders, operations
from raftkv.machines.nodes.planner import plan
from raftkv.protocol.node_records import SHARDKV, Change, Group, GroupState
from raftkv.protocol.replies.nodes import Departure, Repair
from raftkv.protocol.runtime import long_work
from tests.machines.nodes.large import LargeCluster

GROUPS_PER_NODE = 4
CALLS_PER_PULSE_MAX = 1_000_000
"""About 0.15 s."""


def settled(cluster):
    facts = cluster.facts()
    return lambda: plan(facts)


def observing(cluster):
    return lambda: cluster.observer.observe(cluster.table, cluster.cluster, cluster.now_s)


def zone_outage(cluster):
    cluster.apply(operations.set_repair(cluster.facts(), Repair(True, 1000)))
    cluster.down = {node.id for node in cluster.nodes if node.zone == "c"}
    assert len(plan(cluster.run(30)).waits) >= cluster.table.policy.groups
    return settled(cluster)


def growth(cluster):
    cluster.apply(operations.raise_replicas(cluster.facts(), 5))
    return settled(cluster)


def all_groups_leave(cluster):
    left = (Group(group, GroupState.LEAVING) for group in cluster.table.groups if group.role == SHARDKV)
    cluster.apply(Change("", groups=tuple(left)[1:]))
    return settled(cluster)


def scale(cluster):
    facts = cluster.facts()
    return lambda: operations.scale(facts, 2 * facts.policy.groups)


def raise_replicas(cluster):
    facts = cluster.facts()
    return lambda: operations.raise_replicas(facts, 5)


def decommission(cluster):
    facts, (first, *others) = cluster.facts(), (node.address for node in cluster.nodes[: len(cluster.nodes) // 8])
    return lambda: operations.decommission(facts, Departure(first, False, tuple(others)))


def calls_between_pulses(work):
    """Return the number of calls at each chance for a pulse, and at the end."""
    calls, marks = 0, []

    def count(frame, event, argument):
        nonlocal calls
        calls += event in ("call", "c_call")

    long_work.listen(lambda: marks.append(calls))
    sys.setprofile(count)
    try:
        work()
    finally:
        sys.setprofile(None)
    return [*marks, calls]


@pytest.mark.release
@pytest.mark.parametrize(
    "prepare", [settled, observing, zone_outage, growth, all_groups_leave, scale, raise_replicas, decommission]
)
def test_four_times_the_cluster_takes_about_four_times_the_calls(prepare):
    small, large = (
        calls_between_pulses(prepare(LargeCluster(nodes, GROUPS_PER_NODE * nodes, zones="abc"))) for nodes in (32, 128)
    )
    assert large[-1] < 5.5 * small[-1]
    assert max(later - earlier for earlier, later in pairwise([0, *large])) < CALLS_PER_PULSE_MAX


def exhaustive_chain(nodes, edges, counts):
    """The search of release 0.4.0: breadth-first from every node."""
    for start in nodes:
        queue, seen = deque((edge,) for edge in edges[start.node.id]), set()
        while queue:
            chain = queue.popleft()
            last, change = chain[-1], leaders._cost_change(chain, counts)
            if change < (0, 0):
                return chain
            state = last.target.node.id, chain[0].serves_shards, last.serves_shards, min(change[0], 4)
            if state not in seen:
                seen.add(state)
                used = {edge.transfer.group for edge in chain}
                queue.extend((*chain, edge) for edge in edges[last.target.node.id] if edge.transfer.group not in used)
    return ()


def balance(cluster):
    """Execute transfers until none is left. Return the sums of the squared counts of shardkv leaders, and of all."""
    costs = []
    while True:
        leading = [row for row in cluster.table.assignments.values() if row.replica == cluster.leaders[row.group]]
        kinds = [row for row in leading if row.group.role == SHARDKV], leading
        costs.append([sum(count**2 for count in Counter(row.node for row in rows).values()) for rows in kinds])
        assert costs[-2:] == sorted(costs[-2:], reverse=True) and costs.count(costs[-1]) == 1
        chain = leaders.transfers(cluster.facts()).transfers
        if not chain:
            return costs[-1]
        assert len({each.group for each in chain}) == len(chain)
        cluster.leaders |= {each.group: each.replica for each in chain}


@pytest.mark.release
@pytest.mark.parametrize("zones", ["", "abc", "aabbc"])
def test_leaders_end_as_even_as_with_the_exhaustive_search(zones, monkeypatch):
    for seed in range(40):
        rng = random.Random(seed)
        nodes = rng.randint(5, 20)
        cluster = LargeCluster(nodes, rng.randint(1, 2 * nodes), zones=zones, rng=rng)
        found = balance(cluster)
        with monkeypatch.context() as patch:
            patch.setattr(leaders, "_find_chain", exhaustive_chain)
            assert balance(cluster) == found, seed
