"""A settled cluster of any size within the limits, for the cost of planning and of operators' commands."""

from __future__ import annotations

import random
from collections import Counter, defaultdict

from raftkv.machines.nodes.facts import ClusterFacts
from raftkv.machines.nodes.observer import Observer
from raftkv.machines.nodes.scaling import coordinators_for
from raftkv.machines.nodes.table import Table
from raftkv.machines.nodes.targets import Targets
from raftkv.protocol.cluster_versions import PRESENT
from raftkv.protocol.node_records import (
    CONTROLLERS,
    COORDINATOR,
    SHARDKV,
    Change,
    Group,
    GroupId,
    GroupState,
    Node,
    Policy,
    initial_assignments,
)
from raftkv.protocol.replies.nodes import ChildReport, LeaderView, ReplicaStatus, Report
from raftkv.raft.membership import Membership, Seat
from tests.machines.nodes.model import store_of

CLUSTER_VERSION = PRESENT.highest
SHARDS = 4096


class LargeCluster:
    """The planner's own placement, with nearly even leaders. With `rng`, both are random, but obey the zones."""

    def __init__(self, nodes, groups, replicas=3, zones="", rng: random.Random | None = None):
        self.nodes = [
            Node(number.to_bytes(8, "big"), f"n{number}:7000", zones and zones[number % len(zones)])
            for number in range(nodes)
        ]
        coordinators = range(1, coordinators_for(groups) + 1)
        self.cluster = ClusterFacts(1, SHARDS, CLUSTER_VERSION, coordinators=frozenset(coordinators))
        self.observer, self.now_s, self.down, self.leaders = Observer(0.0), 0.0, set(), {}
        policy = Policy(replicas, groups, next_gid=groups + 1, next_assignment=1_000_000)
        self.table = Table().after(Change("", policy, tuple(self.nodes)))
        ids = [CONTROLLERS, *(GroupId(SHARDKV, gid + 1) for gid in range(groups))]
        ids += [GroupId(COORDINATOR, gid) for gid in coordinators]
        targets, rows, leading = Targets(self.facts()), [], Counter()
        for group in ids:
            chosen = []
            while rng is not None and len(chosen) < replicas:
                chosen.append(rng.choice(list(targets.ranked(group.role, chosen))))
            slots = [(node, 1) for node in chosen] or targets.reserve(group.role, (), replicas, len(rows))
            own = initial_assignments(group, len(rows), [(node.node, slot) for node, slot in slots])
            leader = min(own, key=lambda row: leading[row.node]) if rng is None else rng.choice(own)
            leading[leader.node] += 1
            self.leaders[group] = leader.replica
            rows += own
        self.apply(Change("", groups=tuple(Group(each, GroupState.ACTIVE) for each in ids), assignments=tuple(rows)))
        self.run(60)

    def apply(self, change):
        self.table = self.table.after(change)

    def run(self, seconds):
        """Let this time pass, in steps that keep the observer's timers running."""
        for _ in range(0, seconds, 10):
            self.now_s += 10
            facts = self.facts()
        return facts

    def facts(self):
        for report in self.reports():
            self.observer.heard(report, self.now_s)
        return self.observer.observe(self.table, self.cluster, self.now_s)

    def reports(self):
        children = defaultdict(list)
        for group in self.table.groups:
            rows = [row for row in self.table.of_group(group) if row.is_initial]
            stores = tuple((row.number, store_of(row)) for row in rows)
            seats = tuple(Seat(row.number, row.replica, row.address) for row in rows)
            membership = Membership(tuple(row.number for row in rows), (), stores, seats).encode()
            unheard = tuple(row.number for row in rows if row.node in self.down)
            leader = next(each for each in (self.leaders[group], *range(len(rows))) if each not in unheard)
            for row in rows:
                view = LeaderView(membership, 1, unheard, "", 1) if row.replica == leader else None
                status = ReplicaStatus(1, CLUSTER_VERSION, None, False, view, leader)
                children[row.node].append(ChildReport(row.id, row.revision, store_of(row), status))
        return [
            Report(
                node, b"", self.table.revision, PRESENT.name, CLUSTER_VERSION, True, 1 << 40, tuple(children[node.id])
            )
            for node in self.nodes
            if node.id not in self.down
        ]
