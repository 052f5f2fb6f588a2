"""The node table as an immutable value. Each change makes the next revision."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import Final, TypeVar

from raftkv.machines.placement import canonical
from raftkv.protocol.node_records import (
    CONTROLLERS,
    Assignment,
    AssignmentState,
    Change,
    Decision,
    Group,
    GroupId,
    Node,
    NodeState,
    Permit,
    Policy,
)
from raftkv.protocol.replies.nodes import Duties

DECISIONS_MAX: Final = 20
"""How many of the latest decisions the table keeps."""
NO_POLICY: Final = Policy(replicas=0, groups=0)

Key = TypeVar("Key")
Row = TypeVar("Row")


@dataclass(frozen=True)
class Table:
    """Rows are ordered by their IDs. Revision 0 is the table of a cluster that `init` has not created."""

    revision: int = 0
    policy: Policy = NO_POLICY
    decisions: tuple[Decision, ...] = ()
    nodes: Mapping[bytes, Node] = field(default_factory=dict)
    groups: Mapping[GroupId, Group] = field(default_factory=dict)
    assignments: Mapping[int, Assignment] = field(default_factory=dict)
    permits: tuple[Permit, ...] = ()

    def after(self, change: Change, time_ms: int = 0) -> Table:
        revision = self.revision + 1
        assignments = {each.id: each._replace(revision=revision) for each in change.assignments}
        return Table(
            revision,
            change.policy or self.policy,
            (*self.decisions, Decision(revision, time_ms, change.reason))[-DECISIONS_MAX:],
            _updated(self.nodes, {each.id: each for each in change.nodes}, change.dropped_nodes),
            _updated(self.groups, {each.id: each for each in change.groups}, change.dropped_groups),
            _updated(self.assignments, assignments, change.dropped_assignments),
            self.permits,
        )

    def of_group(self, group: GroupId) -> list[Assignment]:
        return list(self._index.get(group, ()))

    def of_node(self, node: bytes) -> list[Assignment]:
        return list(self._index.get(node, ()))

    @cached_property
    def _index(self) -> Mapping[GroupId | bytes, list[Assignment]]:
        index: dict[GroupId | bytes, list[Assignment]] = defaultdict(list)
        for each in self.assignments.values():
            index[each.group].append(each)
            index[each.node].append(each)
        return index

    def at_address(self, address: str) -> list[Node]:
        """Return the nodes that have, or have had, this address in any spelling."""
        return list(self._by_address.get(canonical(address), ()))

    @cached_property
    def _by_address(self) -> Mapping[str, list[Node]]:
        index: dict[str, list[Node]] = defaultdict(list)
        for each in self.nodes.values():
            index[canonical(each.address)].append(each)
        return index

    @cached_property
    def short_of_voters(self) -> set[GroupId]:
        """The groups that have voters, but fewer than the policy asks for."""
        voters = Counter(each.group for each in self.assignments.values() if each.state is AssignmentState.ACTIVE)
        return {group for group, count in voters.items() if count < self.policy.replicas}

    def has_permit(self, node: bytes) -> bool:
        return any(permit.node == node for permit in self.permits)

    def addresses_of(self, group: GroupId) -> tuple[str, ...]:
        """Return the addresses of the group's daemons that should run."""
        return tuple(dict.fromkeys(each.address for each in self.of_group(group) if each.is_live))

    def duties_of(self, node: Node) -> Duties:
        present = (each.address for each in self.nodes.values() if each.state is NodeState.ACTIVE)
        return Duties(
            self.revision,
            node.state,
            tuple(self.of_node(node.id)),
            self.addresses_of(CONTROLLERS),
            tuple(dict.fromkeys(present)),
        )


def _updated(rows: Mapping[Key, Row], written: Mapping[Key, Row], dropped: Iterable[Key]) -> dict[Key, Row]:
    merged = {**rows, **written}
    for key in dropped:
        merged.pop(key, None)
    return merged if written.keys() <= rows.keys() else dict(sorted(merged.items()))
