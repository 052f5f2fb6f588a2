"""Which nodes may take a new replica, and which of them is best.

A group has at most one voter per host. With three or more zones, no zone holds enough voters to cost the group its
quorum. Dead nodes' zones count, or repairs during a zone outage would make the next outage fatal.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Sequence

from raftkv.machines.nodes.facts import FREE_BYTES_MIN, Facts, NodeFacts, repair_delay_s
from raftkv.machines.placement import failures_tolerated
from raftkv.protocol.node_records import CONTROLLER, CONTROLLER_SLOT, SHARDKV, SLOTS_MAX, AssignmentState, NodeState


class Counts:
    """How many replicas, or leaders, each node has: of shardkv groups, and of the other groups."""

    def __init__(self) -> None:
        self._counts: Counter[tuple[bytes, bool]] = Counter()

    def add(self, node: NodeFacts, role: str, number: int = 1) -> None:
        self._counts[node.node.id, role == SHARDKV] += number

    def like(self, node: NodeFacts, role: str) -> int:
        return self._counts[node.node.id, role == SHARDKV]

    def total(self, node: NodeFacts) -> int:
        return self._counts[node.node.id, True] + self._counts[node.node.id, False]


class Targets:
    """`counts` anticipates the moves in progress."""

    def __init__(self, facts: Facts) -> None:
        self._facts = facts
        self.counts = Counts()
        self._slots: dict[str, set[int]] = defaultdict(set)
        """The slots in use at each address, including those of a previous node there."""
        self._receiving: set[bytes] = set()
        self._reserved_bytes: Counter[bytes] = Counter()
        self._holding: dict[str, dict[bytes, NodeFacts]] = defaultdict(dict)
        """The nodes at each address that have replicas."""
        nodes = {each.node.id: each for each in facts.nodes}  # `decommission` changes only these
        for group in facts.groups:
            for replica in group.placed:
                self.counts.add(replica.node, group.id.role)
            for replica in group.replicas:
                row = replica.assignment
                self._slots[replica.node.key].add(row.slot)
                if row.is_live:
                    self._holding[replica.node.key][row.node] = nodes[row.node]
                if row.state is AssignmentState.JOINING:
                    self._receiving.add(row.node)
        zones = counted_zones(facts.nodes)
        replicas = facts.policy.replicas
        self.voters_per_zone = failures_tolerated(replicas) if len(zones) >= 3 and replicas >= 3 else replicas

    def require_both_zones(self) -> None:
        """With two zones, keep a replica of each group in both, for a salvage. A repair must not insist on that."""
        if len(counted_zones(self._facts.nodes)) == 2:
            self.voters_per_zone = max(1, self._facts.policy.replicas - 1)

    def is_busy(self, node: NodeFacts) -> bool:
        """A node receives one copy at a time."""
        return node.node.id in self._receiving

    def conflict(self, node: NodeFacts, others: Sequence[NodeFacts]) -> str | None:
        """Return why a voter must not be on `node`, if the group's other voters are on `others`."""
        if any(other.host == node.host for other in others):
            return "its host has another replica of the group"
        if node.node.zone and _in_zone(node, others) >= self.voters_per_zone:
            return f"zone {node.node.zone} would hold too many replicas of the group"
        return None

    def obstacle(self, node: NodeFacts, role: str, size_bytes: int, source: NodeFacts | None = None) -> str | None:
        """Return why an active node can't take a replica of this size now. `source` has the one that it replaces."""
        report = node.report
        if report is None:
            return "it is silent"
        if node.problem:
            return node.problem
        if self._facts.table.has_permit(node.node.id):
            return "it is about to stop"
        if report.highest < self._facts.cluster.level:
            return f"it runs release {report.release}, which is too old"
        if self.has_predecessor(node):
            return "the previous node at its address may still come back"
        if node.is_shunned:
            return "a replica has recently failed there"
        if role != CONTROLLER and len(self._slots[node.key] - {CONTROLLER_SLOT}) >= SLOTS_MAX:
            return f"it has {SLOTS_MAX} replicas, which is the limit"
        if 0 < report.replicas_max <= self.counts.total(node) - (node is source):
            return f"it has reached its --max-replicas, {report.replicas_max}"
        needed_bytes = self._reserved_bytes[node.node.id] + 2 * size_bytes + FREE_BYTES_MIN
        if report.free_bytes < needed_bytes:
            return f"it has less than {needed_bytes >> 20} MiB of free disk space"
        return None

    def has_predecessor(self, node: NodeFacts) -> bool:
        """An empty directory at a known address may be an unmounted disk, so it waits as long as a repair would."""
        return any(
            other.node.id != node.node.id
            and other.node.state is NodeState.ACTIVE
            and other.silent_s < repair_delay_s(self._facts.policy)
            and not other.is_superseded
            for other in self._holding[node.key].values()
        )

    def ranked(
        self, role: str, others: Sequence[NodeFacts], size_bytes: int = 0, source: NodeFacts | None = None
    ) -> list[NodeFacts]:
        """Return the nodes that can take a replica, best first. `source` has the replica that it replaces."""

        def rank(node: NodeFacts) -> tuple[int, ...]:
            leaves = node is source
            is_misplaced = role == CONTROLLER and not is_seed(node)
            counts = self.counts.like(node, role) - leaves, self.counts.total(node) - leaves
            return is_misplaced, *counts, _in_zone(node, others), leaves

        able = (
            node
            for node in self._facts.active_nodes
            if self.conflict(node, others) is None and self.obstacle(node, role, size_bytes, source) is None
        )
        return sorted(able, key=rank)

    def explain(self, role: str, others: Sequence[NodeFacts], size_bytes: int = 0) -> str:
        """Return why no node can take a replica."""
        reasons = [
            f"{node}: {reason}"
            for node in self._facts.active_nodes
            if node.node.id not in {other.node.id for other in others}
            and (reason := self.conflict(node, others) or self.obstacle(node, role, size_bytes))
        ]
        listed = "; ".join(reasons[:4]) + ("; …" if len(reasons) > 4 else "")
        return f"no other node can take a replica ({listed})" if reasons else "there are too few nodes; add one"

    def reserve(self, node: NodeFacts, role: str, assignment_id: int, size_bytes: int = 0) -> int:
        """Count a new replica on the node, and return its slot. Slots rotate, so a retry avoids a busy port."""
        self.counts.add(node, role)
        self._reserved_bytes[node.node.id] += size_bytes
        used = self._slots[node.key]
        rotation = ((assignment_id + step) % SLOTS_MAX + 1 for step in range(SLOTS_MAX))
        slot = CONTROLLER_SLOT if role == CONTROLLER else next(slot for slot in rotation if slot not in used)
        used.add(slot)
        return slot

    def reserve_group(self, role: str, first_id: int) -> list[tuple[NodeFacts, int]] | str:
        """Return (node, slot) for each replica of a new group, or why it can't be placed."""
        chosen: list[NodeFacts] = []
        for _ in range(self._facts.policy.replicas):
            ranked = self.ranked(role, chosen)
            if not ranked:
                return self.explain(role, chosen)
            chosen.append(ranked[0])
        return [(node, self.reserve(node, role, first_id)) for node in chosen]


def counted_zones(nodes: Sequence[NodeFacts]) -> set[str]:
    """Return the cluster's zones. One that has no live node counts until an operator decommissions a dead one."""
    leaving = {each.node.zone for each in nodes if each.node.state is NodeState.LEAVING and each.is_silent}
    staying = (each for each in nodes if each.node.state is not NodeState.LEAVING)
    return {each.node.zone for each in staying if not (each.is_silent and each.node.zone in leaving)} - {""}


def is_seed(node: NodeFacts) -> bool:
    return node.report is not None and node.report.is_seed


def _in_zone(node: NodeFacts, others: Sequence[NodeFacts]) -> int:
    return sum(other.node.zone == node.node.zone for other in others) if node.node.zone else 0
