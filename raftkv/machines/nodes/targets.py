"""Which nodes may take a new replica, and which of them is best.

A group has at most one voter per host. With three or more zones, no zone holds enough voters to cost the group its
quorum. Dead nodes' zones count, or repairs during a zone outage would make the next outage fatal.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from heapq import heapify, heappop
from itertools import islice
from typing import Final

from raftkv.machines.nodes.facts import FREE_BYTES_MIN, Facts, NodeFacts, repair_delay_s
from raftkv.protocol.node_records import CONTROLLER, CONTROLLER_SLOT, SHARDKV, SLOTS_MAX, AssignmentState, NodeState
from raftkv.protocol.runtime.long_work import ITEM_BYTES, note_work

REASONS_SHOWN: Final = 4


class Counts:
    """How many replicas, or leaders, each node has: of shardkv groups, and of the other groups."""

    def __init__(self) -> None:
        self.totals: dict[bytes, int] = defaultdict(int)
        self._kinds: tuple[dict[bytes, int], ...] = defaultdict(int), defaultdict(int)

    def of_kind(self, role: str) -> dict[bytes, int]:
        return self._kinds[role == SHARDKV]

    def add(self, node: NodeFacts, role: str) -> None:
        self.of_kind(role)[node.node.id] += 1
        self.totals[node.node.id] += 1

    def like(self, node: NodeFacts, role: str) -> int:
        return self.of_kind(role)[node.node.id]

    def total(self, node: NodeFacts) -> int:
        return self.totals[node.node.id]


class Targets:
    """`counts` anticipates the moves in progress."""

    def __init__(self, facts: Facts) -> None:
        self._facts = facts
        self.counts = Counts()
        self._slots: dict[str, set[int]] = defaultdict(set)
        """The slots in use at each address, including those of a previous node there, but not the controller's."""
        self._receiving: set[bytes] = set()
        self._reserved_bytes: dict[bytes, int] = defaultdict(int)
        self._holding: dict[str, dict[bytes, NodeFacts]] = defaultdict(dict)
        """The nodes at each address that have replicas."""
        nodes = {each.node.id: each for each in facts.nodes}  # `decommission` changes only these
        for group in facts.groups:
            for replica in group.placed:
                self.counts.add(replica.node, group.id.role)
            for replica in group.replicas:
                row = replica.assignment
                if row.slot != CONTROLLER_SLOT:
                    self._slots[replica.node.key].add(row.slot)
                if row.is_live:
                    self._holding[replica.node.key][row.node] = nodes[row.node]
                if row.state is AssignmentState.JOINING:
                    self._receiving.add(row.node)
        self.zones = len(counted_zones(facts.nodes))
        self._requires_both_zones = False
        self._active = facts.active_nodes
        self._unfit = {each.node.id: reason for each in self._active if (reason := self._why_unfit(each))}
        self._fit = [(each.node.id, each.zone, each) for each in self._active if each.node.id not in self._unfit]

    def require_both_zones(self) -> None:
        """With two zones, keep a replica of each group in both, for a salvage. A repair must not insist on that."""
        self._requires_both_zones = self.zones == 2

    def zone_limit(self, voters: int) -> int:
        """Return how many of a group's voters one zone may hold. An even number gets the limit of the next odd one."""
        if self.zones >= 3:
            return max(1, voters // 2)
        return max(1, voters - 1) if self._requires_both_zones else voters

    def is_busy(self, node: NodeFacts) -> bool:
        """A node receives one copy at a time."""
        return node.node.id in self._receiving

    def conflict(self, node: NodeFacts, others: Sequence[NodeFacts]) -> str | None:
        """Return why a voter must not be on `node`, if the group's other voters are on `others`."""
        if node.host in [other.host for other in others]:
            return "its host has another replica of the group"
        zone = node.zone
        if zone and [other.zone for other in others].count(zone) >= self.zone_limit(len(others) + 1):
            return f"zone {node.node.zone} would hold too many replicas of the group"
        return None

    def obstacle(self, node: NodeFacts, role: str, size_bytes: int, source: NodeFacts | None = None) -> str | None:
        """Return why an active node can't take a replica of this size now. `source` has the one that it replaces."""
        report = node.report
        if report is None or node.node.id in self._unfit:
            return self._why_unfit(node)
        if role != CONTROLLER and len(self._slots[node.key]) >= SLOTS_MAX:
            return f"it has {SLOTS_MAX} replicas, which is the limit"
        if 0 < report.replicas_max <= self.counts.total(node) - (node is source):
            return f"it has reached its --max-replicas, {report.replicas_max}"
        needed_bytes = self._reserved_bytes[node.node.id] + 2 * size_bytes + FREE_BYTES_MIN
        if report.free_bytes < needed_bytes:
            return f"it has less than {needed_bytes >> 20} MiB of free disk space"
        return None

    def _why_unfit(self, node: NodeFacts) -> str | None:
        """Return why a node can't take any replica now."""
        report = node.report
        if report is None:
            return "it is silent"
        if node.problem:
            return node.problem
        if self._facts.table.has_permit(node.node.id):
            return "it is about to stop"
        if report.highest < self._facts.cluster.cluster_version:
            return f"it runs release {report.release}, which is too old"
        if self.has_predecessor(node):
            return "the previous node at its address may still come back"
        return "a replica has recently failed there" if node.is_shunned else None

    def has_predecessor(self, node: NodeFacts) -> bool:
        """An empty directory at a known address may be an unmounted disk, so it waits as long as a repair would."""
        return any(
            other.node.id != node.node.id
            and other.node.state is NodeState.ACTIVE
            and other.silent_s < repair_delay_s(self._facts.policy)
            and not other.is_superseded
            for other in self._holding[node.key].values()
        )

    def has_spare_node(self) -> bool:
        """Whether as many slots are free as the largest node has, or at least half of all slots.

        That must hold in each zone if there are three or more, because a replica may have to stay in its zone.
        """
        free: Counter[str] = Counter()
        capacities: dict[str, list[int]] = defaultdict(list)
        for node_id, zone, node in self._fit:
            assert node.report is not None
            used, slots = self.counts.totals[node_id], SLOTS_MAX - len(self._slots[node.key])
            room = min(slots, max(0, node.report.replicas_max - used)) if node.report.replicas_max else slots
            domain = zone if self.zones >= 3 else ""
            free[domain] += room
            capacities[domain].append(used + room)
        return all(free[domain] >= min(max(each), sum(each) / 2) for domain, each in capacities.items())

    def ranked(
        self,
        role: str,
        others: Sequence[NodeFacts],
        size_bytes: int = 0,
        source: NodeFacts | None = None,
        *,
        is_idle: bool = False,
    ) -> Iterator[NodeFacts]:
        """Yield the nodes that can take a replica, best first. `source` has the replica that it replaces.

        One plan or command may call this for every replica of the cluster, so it checks only the nodes that it reaches.
        """
        note_work(len(self._fit) * ITEM_BYTES)
        like, total, limit = self.counts.of_kind(role), self.counts.totals, self.zone_limit(len(others) + 1)
        in_zone = defaultdict(int, Counter(other.zone for other in others if other.zone))
        is_controller = role == CONTROLLER
        ranks = [
            (
                is_controller and not is_seed(node),
                like[node_id] - (leaves := node is source),
                total[node_id] - leaves,
                in_zone[zone],
                leaves,
                position,
            )
            for position, (node_id, zone, node) in enumerate(self._fit)
            if in_zone[zone] < limit and not (is_idle and self.is_busy(node))
        ]
        heapify(ranks)
        while ranks:
            _, _, node = self._fit[heappop(ranks)[-1]]
            if self.conflict(node, others) is None and self.obstacle(node, role, size_bytes, source) is None:
                yield node

    def explain(self, role: str, others: Sequence[NodeFacts], size_bytes: int, source: NodeFacts | None = None) -> str:
        """Return why no node, other than the `source`, can take a replica."""
        taken = {each.node.id for each in (*others, source) if each is not None}
        found = (
            f"{node}: {reason}"
            for node in self._active
            if node.node.id not in taken
            and (reason := self.conflict(node, others) or self.obstacle(node, role, size_bytes))
        )
        reasons = list(islice(found, REASONS_SHOWN + 1))
        listed = "; ".join(reasons[:REASONS_SHOWN]) + ("; …" if len(reasons) > REASONS_SHOWN else "")
        return f"no other node can take a replica ({listed})" if reasons else "there are too few nodes; add one"

    def free_slot(self, node: NodeFacts, role: str, assignment_id: int) -> int:
        """Slots rotate, so a retry avoids a busy port."""
        used = self._slots[node.key]
        rotation = ((assignment_id + step) % SLOTS_MAX + 1 for step in range(SLOTS_MAX))
        return CONTROLLER_SLOT if role == CONTROLLER else next(slot for slot in rotation if slot not in used)

    def choose(self, role: str, others: Sequence[NodeFacts], voters: int, size_bytes: int) -> list[NodeFacts] | str:
        """Return the nodes with which a group would have so many `voters`, or the obstacle."""
        chosen = list(others)
        while len(chosen) < voters:
            node = next(self.ranked(role, chosen, size_bytes), None)
            if node is None:
                return self.explain(role, chosen, size_bytes)
            chosen.append(node)
        return chosen[len(others) :]

    def reserve(
        self, role: str, others: Sequence[NodeFacts], voters: int, first_id: int = 0, size_bytes: int = 0
    ) -> list[tuple[NodeFacts, int]] | str:
        """Like `choose`, but count the new replicas, and return (node, slot) for each."""
        if isinstance(chosen := self.choose(role, others, voters, size_bytes), str):
            return chosen
        slots = [(node, self.free_slot(node, role, first_id)) for node in chosen]
        for node, slot in slots:
            self.counts.add(node, role)
            self._reserved_bytes[node.node.id] += size_bytes
            if slot != CONTROLLER_SLOT:
                self._slots[node.key].add(slot)
        return slots


def counted_zones(nodes: Sequence[NodeFacts]) -> set[str]:
    """Return the cluster's zones. One that has no live node counts until an operator decommissions a dead one."""
    leaving = {each.zone for each in nodes if each.node.state is NodeState.LEAVING and each.is_silent}
    staying = (each for each in nodes if each.node.state is not NodeState.LEAVING)
    return {each.zone for each in staying if not (each.is_silent and each.zone in leaving)} - {""}


def is_seed(node: NodeFacts) -> bool:
    return node.report is not None and node.report.is_seed
